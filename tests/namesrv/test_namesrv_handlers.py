"""Tests of every name server request, using encoded frames and a test clock."""

import zlib
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from attrs import define, field
from structlog.testing import capture_logs

from dledger_py import __version__
from dledger_py.namesrv.handlers import (
    SERVICE_WAIT_MS,
    ConfigEntryHandler,
    RouteQueryHandler,
)
from dledger_py.namesrv.kv import KvTable
from dledger_py.namesrv.policy_settings import PolicySettings
from dledger_py.namesrv.registrations import RegistrationHandler
from dledger_py.namesrv.routes import RouteTable
from dledger_py.namesrv.write_permissions import WritePermissionHandler
from dledger_py.remoting.commands import routing
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.router import respond, routes
from dledger_py.remoting.wire import schema
from dledger_py.remoting.wire.frame import Frame, Framer, encode_request

# RocketMQ's Java classes wrote these bodies and computed the checksum of the uncompressed one.
PLAIN = (
    b'{"filterServerList":[],"topicConfigSerializeWrapper":{"dataVersion":{"counter":3,'
    b'"stateVersion":0,"timestamp":1700000000000},"mappingDataVersion":{"counter":0,'
    b'"stateVersion":0,"timestamp":1700000000000},'
    b'"topicConfigTable":{"TopicTest":{"attributes":{},"order":false,"perm":6,"readQueueNums":4,'
    b'"topicFilterType":"SINGLE_TAG","topicName":"TopicTest","topicSysFlag":0,"writeQueueNums":4}},'
    b'"topicQueueMappingDetailMap":{},"topicQueueMappingInfoMap":{}}}'
)
PLAIN_CRC32 = 1_779_474_218
TWO_TOPICS = PLAIN.replace(b'"TopicTest":', b'"TBW102":{"topicName":"TBW102"},"TopicTest":')
INFLATED = (
    b'\x00\x00\x00\x38{"counter":3,"stateVersion":0,"timestamp":1700000000000}'
    b"\x00\x00\x00\x01\x00\x00\x00\x1dTopicTest 4 4 6 SINGLE_TAG {}"
    b"\x00\x00\x00\x02[]\x00\x00\x00\x00"
)
OLD = (
    b'{"dataVersion":{"counter":3,"timestamp":1700000000000},"topicConfigTable":{"TopicTest":{'
    b'"order":false,"perm":6,"readQueueNums":4,"topicName":"TopicTest","writeQueueNums":4}}}'
)
ROUTE = (
    b'{"brokerDatas":[{"brokerAddrs":{"0":"10.0.0.1:10911","1":"10.0.0.2:10911"},'
    b'"brokerName":"broker-a","cluster":"DefaultCluster","enableActingMaster":false}],'
    b'"filterServerTable":{},"queueDatas":[{"brokerName":"broker-a","perm":6,"readQueueNums":4,'
    b'"topicSysFlag":0,"writeQueueNums":4}]}'
)


@define(eq=False)
class FakePort:
    """A connection that records what it sends."""

    id: int = 1
    remote: tuple[str, int] = ("10.9.9.9", 5)
    local: tuple[str, int] = ("10.0.0.9", 9876)
    packed_remote: bytes = b""
    closed: bool = False
    attributes: dict[str, Any] = field(factory=dict)
    sent: list[Frame] = field(factory=list)
    callbacks: list[Callable[[], None]] = field(factory=list)

    def request(self, request: object, body: bytes = b"", *, on_reply: object = None) -> None:
        raise AssertionError("a name server sends no requests")

    def on_close(self, callback: Callable[[], None]) -> None:
        self.callbacks.append(callback)

    def respond(self, request_size: int, head: bytes, body: bytes) -> None:
        self.sent += Framer().feed(head + body)

    def close(self) -> None:
        self.closed = True
        for callback in self.callbacks:
            callback()


class NameServer:
    """All name server handlers, with one connection unless a test opens more."""

    def __init__(self) -> None:
        self.now_ms = 1000
        self.table = RouteTable()
        self.saved: list[str] = []
        self.entries = ConfigEntryHandler(KvTable(), SimpleNamespace(save=self.saved.append))
        handlers = [
            RegistrationHandler(self.table, self.entries, lambda: self.now_ms),
            RouteQueryHandler(self.table, self.entries, lambda: self.now_ms, self.now_ms),
            self.entries,
            WritePermissionHandler(self.table, lambda _id: None),
            PolicySettings(self.table, SimpleNamespace(load=dict, save=lambda changed: None)),
        ]
        self.routes = routes(handlers)
        self.port = FakePort()

    def ask(
        self,
        request: schema.Request[Any],
        body: bytes = b"",
        *,
        port: FakePort | None = None,
        **loose: str,
    ) -> Frame:
        fields = schema.encode(request) | loose
        (frame,) = Framer().feed(encode_request(request.code, 7, fields, body))
        port = port or self.port
        if (pending := self.routes.respond(port, frame)) is not None:
            respond(port, frame, trio.run(lambda: pending))
        answer = port.sent.pop()
        assert answer.opaque == 7
        return answer

    def register(
        self,
        address: str = "10.0.0.1:10911",
        broker_id: int = 0,
        body: bytes = TWO_TOPICS,
        *,
        port: FakePort | None = None,
        **more: Any,
    ) -> Frame:
        request = routing.RegisterBroker(
            broker_name="broker-a",
            broker_addr=address,
            cluster_name="DefaultCluster",
            broker_id=broker_id,
            ha_server_addr="10.0.0.1:10912",
            **more,
        )
        return self.ask(request, body, port=port)

    def register_master(self, body: bytes) -> Frame:
        """Register with a known id, so that later registrations may have a single topic."""
        self.register(body=b"")
        return self.register(body=body)

    def topics(self) -> tuple[str, ...]:
        return self.table.topics()


@pytest.fixture
def server() -> NameServer:
    return NameServer()


# -- registering ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "body",
    [PLAIN, zlib.compress(INFLATED), zlib.compress(INFLATED[:-4]), OLD],
    ids=["plain", "compressed", "compressed, before 5.0", "before 3.0.11"],
)
def test_a_registration_is_accepted_in_every_encoding(server: NameServer, body: bytes) -> None:
    answer = server.register_master(body)

    assert answer.code == 0
    assert server.topics() == ("TopicTest",)
    known = server.table.data_version(cluster="DefaultCluster", address="10.0.0.1:10911")
    assert known is not None
    assert (known.counter, known.timestamp) == (3, 1_700_000_000_000)


def test_compression_is_detected_from_the_body(server: NameServer) -> None:
    server.register(body=b"")

    answer = server.register(body=zlib.compress(INFLATED), compressed=False)

    assert (answer.code, server.topics()) == (0, ("TopicTest",))


@pytest.mark.parametrize(
    "crc32, code, remark",
    [(PLAIN_CRC32, 0, None), (0, 0, None), (1, 1, "crc32 not match")],
)
def test_the_checksum_is_verified_unless_it_is_zero(
    server: NameServer, crc32: int, code: int, remark: str | None
) -> None:
    server.register(body=b"")

    answer = server.register(body=PLAIN, body_crc32=crc32)

    assert (answer.code, answer.remark) == (code, remark)


@pytest.mark.parametrize(
    "body",
    [
        b"[]",
        b"{",
        b"\xff",
        b"[" * 100_000,
        b'{"topicConfigSerializeWrapper":3}',
        b'{"topicConfigSerializeWrapper":{"topicConfigTable":{"T":1}}}',
        b"\x78\x9cgarbage",
        zlib.compress(INFLATED)[:-1],
        zlib.compress(INFLATED[:50]),
        zlib.compress(INFLATED[:60] + b"\x7f\xff\xff\xff"),
        zlib.compress(INFLATED.replace(b"4 4 6", b"4 4 x")),
        zlib.compress(bytes(17 << 20)),
    ],
    ids=lambda body: repr(body[:24]),
)
def test_a_malformed_registration_is_rejected_and_changes_nothing(
    server: NameServer, body: bytes
) -> None:
    answer = server.register(body=body)

    assert answer.code == 1
    assert answer.remark
    assert server.table == RouteTable()


def test_one_topic_from_an_unknown_broker_is_rejected(server: NameServer) -> None:
    answer = server.register(body=PLAIN)

    assert (answer.code, answer.remark) == (1, "register broker failed")


def test_a_broker_from_another_group_is_rejected_with_one_log_line(
    server: NameServer,
) -> None:
    server.register(ledger_cluster="c", ledger_folders="a0,a1")
    stray = {"port": FakePort(id=2), "ledger_cluster": "c", "ledger_folders": "b0"}

    with capture_logs() as lines:
        first, again = (server.register("10.0.0.2:10911", **stray) for _ in range(2))

    assert (1, first.remark) == (again.code, again.remark)
    assert (first.remark or "").startswith("broker name 'broker-a' is taken by 10.0.0.1:10911")
    assert ["broker.refused"] == [line["event"] for line in lines]


def test_a_slave_receives_the_address_of_its_master(server: NameServer) -> None:
    server.register()

    answer = server.register("10.0.0.2:10911", 1)

    assert answer.fields == {"haServerAddr": "10.0.0.1:10912", "masterAddr": "10.0.0.1:10911"}
    assert answer.body == b""


def test_a_fenced_registration_gets_a_response_without_fields(server: NameServer) -> None:
    newer = PLAIN.replace(b'"stateVersion":0', b'"stateVersion":9')
    server.register(body=b"")
    server.register(body=newer)

    answer = server.register("10.0.0.2:10911", 0)

    assert (answer.code, answer.fields) == (0, {})
    assert b"10.0.0.2" not in server.ask(GetClusterInfo()).body


def test_a_registration_response_includes_the_order_topic_config(server: NameServer) -> None:
    server.ask(routing.PutSetting(namespace="ORDER_TOPIC_CONFIG", key="T", value="broker-a:4"))

    assert server.register().body == b'{"table":{"T":"broker-a:4"}}'


def test_a_closed_connection_removes_its_broker(server: NameServer) -> None:
    port = FakePort(id=2)
    server.register(port=port)
    server.register(port=port)

    port.close()

    assert len(port.callbacks) == 1
    assert server.table == RouteTable()


def test_unregistering_removes_the_broker(server: NameServer) -> None:
    server.register()
    request = routing.UnregisterBroker(
        broker_name="broker-a",
        broker_addr="10.0.0.1:10911",
        cluster_name="DefaultCluster",
        broker_id=0,
    )

    assert server.ask(request).code == 0
    assert server.table == RouteTable()
    assert server.ask(request).code == 0


@pytest.mark.parametrize(
    "data_version, changed",
    [
        (b'{"counter":3,"stateVersion":0,"timestamp":1700000000000}', "false"),
        (b'{"counter":4,"stateVersion":0,"timestamp":1700000000000}', "true"),
        (b"{}", "true"),
    ],
)
def test_a_broker_can_query_whether_its_data_version_is_known(
    server: NameServer, data_version: bytes, changed: str
) -> None:
    server.register()
    request = routing.QueryDataVersion(
        broker_name="broker-a",
        broker_addr="10.0.0.1:10911",
        cluster_name="DefaultCluster",
        broker_id=0,
    )

    answer = server.ask(request, data_version)

    assert answer.fields == {"changed": changed}
    assert answer.body == b'{"counter":3,"stateVersion":0,"timestamp":1700000000000}'


def test_the_data_version_of_an_unknown_broker_is_reported_as_changed(server: NameServer) -> None:
    request = routing.QueryDataVersion(
        broker_name="b", broker_addr="10.0.0.1:1", cluster_name="c", broker_id=0
    )

    answer = server.ask(request, b"{}")

    assert (answer.fields, answer.body) == ({"changed": "true"}, b"")


@pytest.mark.parametrize("sign", ["heartbeat", "query"])
def test_a_heartbeat_postpones_expiry(server: NameServer, sign: str) -> None:
    server.register()
    server.now_ms += 100_000
    identity = {
        "broker_name": "broker-a",
        "broker_addr": "10.0.0.1:10911",
        "cluster_name": "DefaultCluster",
        "broker_id": 0,
    }

    if sign == "heartbeat":
        answer = server.ask(routing.BrokerHeartbeat(**identity))  # type: ignore[arg-type]
    else:
        answer = server.ask(routing.QueryDataVersion(**identity), b"{}")  # type: ignore[arg-type]

    assert answer.code == 0
    assert server.table.expire(now_ms=server.now_ms + 100_000) == ()


# -- routing -------------------------------------------------------------------------------------


def test_every_client_can_read_the_route(server: NameServer) -> None:
    server.register()
    server.register("10.0.0.2:10911", 1)

    answer = server.ask(GetRoute(topic="TopicTest"))

    assert (answer.code, answer.body) == (0, ROUTE)


def test_a_group_without_leader_is_still_in_the_route(server: NameServer) -> None:
    leader = FakePort(id=2)
    server.register(port=leader)
    server.register("10.0.0.2:10911", 1)
    leader.close()

    answer = server.ask(GetRoute(topic="TopicTest"))

    assert b'"brokerAddrs":{"1":"10.0.0.2:10911"}' in answer.body


def test_an_unknown_topic_is_rejected_with_its_name(server: NameServer) -> None:
    answer = server.ask(GetRoute(topic="Nobody"))

    assert answer.code == 17
    assert answer.remark == "No topic route info in name server for the topic: Nobody"
    assert answer.body == b""


def test_routes_wait_for_brokers_if_the_policy_is_enabled(server: NameServer) -> None:
    server.register()
    server.ask(routing.UpdateNamesrvConfig(), b"needWaitForService=true\n")

    early = server.ask(GetRoute(topic="TopicTest"))
    server.now_ms += SERVICE_WAIT_MS

    assert (early.code, early.remark) == (1, "name server not ready")
    assert server.ask(GetRoute(topic="TopicTest")).code == 0


def test_a_route_includes_the_order_config_if_the_policy_is_enabled(server: NameServer) -> None:
    server.register()
    server.ask(
        routing.PutSetting(namespace="ORDER_TOPIC_CONFIG", key="TopicTest", value="broker-a:4")
    )

    without = server.ask(GetRoute(topic="TopicTest"))
    server.ask(routing.UpdateNamesrvConfig(), b"orderMessageEnable=true")
    with_order = server.ask(GetRoute(topic="TopicTest"))

    assert b"orderTopicConf" not in without.body
    assert b'"orderTopicConf":"broker-a:4"' in with_order.body
    assert b"orderTopicConf" not in server.ask(GetRoute(topic="TBW102")).body


def test_a_client_does_not_see_brokers_in_another_zone(server: NameServer) -> None:
    server.register(zone_name="z1")

    near = server.ask(GetRoute(topic="TopicTest"), __ZONE_MODE="true", __ZONE_NAME="Z1")
    far = server.ask(GetRoute(topic="TopicTest"), __ZONE_MODE="true", __ZONE_NAME="z2")

    assert b'"zoneName":"z1"' in near.body
    assert far.body == b'{"brokerDatas":[],"filterServerTable":{},"queueDatas":[]}'


def test_cluster_info_lists_the_registered_brokers(server: NameServer) -> None:
    server.register()

    assert server.ask(GetClusterInfo()).body == (
        b'{"brokerAddrTable":{"broker-a":{"brokerAddrs":{"0":"10.0.0.1:10911"},'
        b'"brokerName":"broker-a","cluster":"DefaultCluster","enableActingMaster":false}},'
        b'"clusterAddrTable":{"DefaultCluster":["broker-a"]}}'
    )


def test_the_members_of_a_broker_group_are_listed(server: NameServer) -> None:
    server.register()

    def members(name: str) -> bytes:
        request = routing.GetBrokerMembers(cluster_name="DefaultCluster", broker_name=name)
        return server.ask(request).body

    assert members("broker-a") == (
        b'{"brokerMemberGroup":{"brokerAddrs":{"0":"10.0.0.1:10911"},"brokerName":"broker-a",'
        b'"cluster":"DefaultCluster"}}'
    )
    assert b'"brokerAddrs":{}' in members("unknown")


def test_topic_lists_are_returned(server: NameServer) -> None:
    server.register()

    lists = [
        server.ask(request).body
        for request in (
            routing.GetAllTopicNames(),
            routing.GetTopicsOfCluster(cluster="DefaultCluster"),
            routing.GetTopicsOfCluster(cluster="Other"),
            routing.GetSystemTopicNames(),
        )
    ]

    assert lists == [
        b'{"topicList":["TBW102","TopicTest"]}',
        b'{"topicList":["TBW102","TopicTest"]}',
        b'{"topicList":[]}',
        b'{"brokerAddr":"10.0.0.1:10911","topicList":["DefaultCluster","broker-a"]}',
    ]


def test_unit_topics_are_listed_by_their_flags(server: NameServer) -> None:
    flagged = b",".join(
        b'"%s":{"topicName":"%s","topicSysFlag":%d}' % (name, name, flags)
        for name, flags in ((b"plain", 0), (b"unit", 1), (b"read", 2), (b"both", 3))
    )
    server.register(
        body=PLAIN.replace(b'"topicConfigTable":{', b'"topicConfigTable":{' + flagged + b",")
    )

    assert [
        server.ask(request).body
        for request in (
            routing.GetUnitTopics(),
            routing.GetUnitSubscribedTopics(),
            routing.GetForeignUnitSubscribedTopics(),
        )
    ] == [
        b'{"topicList":["unit","both"]}',
        b'{"topicList":["read","both"]}',
        b'{"topicList":["read"]}',
    ]


def test_topic_lists_are_rejected_if_the_policy_disables_them(server: NameServer) -> None:
    server.ask(routing.UpdateNamesrvConfig(), b"enableTopicList=false\nenableAllTopicList=false")

    for request in (
        routing.GetAllTopicNames(),
        routing.GetTopicsOfCluster(cluster="c"),
        routing.GetSystemTopicNames(),
        routing.GetUnitTopics(),
    ):
        answer = server.ask(request)
        assert (answer.code, answer.remark) == (1, "disable")


# --- admin requests -------------------------------------------------------------------------------


def test_write_permission_can_be_wiped_and_restored(server: NameServer) -> None:
    server.register()

    wiped = server.ask(routing.WipeWritePerm(broker_name="broker-a"))
    route = server.ask(GetRoute(topic="TopicTest")).body
    added = server.ask(routing.AddWritePerm(broker_name="broker-a"))

    assert wiped.fields == {"wipeTopicCount": "2"}
    assert b'"perm":4' in route
    assert added.fields == {"addTopicCount": "2"}


def test_topics_are_added_and_deleted(server: NameServer) -> None:
    server.register()

    server.ask(routing.RegisterTopicRoute(topic="New"), ROUTE)
    added = server.topics()
    server.ask(routing.DeleteTopicRoute(topic="New", cluster_name="Other"))
    server.ask(routing.DeleteTopicRoute(topic="TopicTest", cluster_name="DefaultCluster"))
    server.ask(routing.DeleteTopicRoute(topic="TBW102"))

    assert added == ("TBW102", "TopicTest", "New")
    assert server.topics() == ("New",)


def test_the_policy_is_shown_and_changed_as_properties(server: NameServer) -> None:
    server.ask(routing.UpdateNamesrvConfig(), b"# a comment\n\nsupportActingMaster = TRUE\n")

    shown = server.ask(routing.GetNamesrvConfig()).body.decode().splitlines()

    assert "supportActingMaster=true" in shown
    assert "needWaitForService=false" in shown
    assert f"dledgerVersion={__version__}" in shown


def test_an_invalid_boolean_setting_changes_nothing(server: NameServer) -> None:
    answer = server.ask(
        routing.UpdateNamesrvConfig(), b"orderMessageEnable=true\nenableTopicList=no"
    )

    assert (answer.code, answer.remark) == (29, "enableTopicList = 'no': expected true or false")
    assert not server.table.policy.order_message_enable


def test_other_settings_cannot_be_changed_while_running(server: NameServer) -> None:
    answer = server.ask(
        routing.UpdateNamesrvConfig(), b"supportActingMaster=true\nkvConfigPath=/etc/x"
    )

    assert answer.code == 16
    assert "kvConfigPath" in str(answer.remark)
    assert not server.table.policy.support_acting_master


# --- key-value entries ----------------------------------------------------------------------------


def test_kv_entries_are_stored_read_and_deleted(server: NameServer) -> None:
    server.ask(routing.PutSetting(namespace="ns", key="k", value="v"))

    single = server.ask(routing.GetSetting(namespace="ns", key="k"))
    listing = server.ask(routing.GetSettings(namespace="ns"))
    server.ask(routing.DeleteSetting(namespace="ns", key="k"))

    assert single.fields == {"value": "v"}
    assert listing.body == b'{"table":{"k":"v"}}'
    assert server.ask(routing.GetSetting(namespace="ns", key="k")).code == 22
    assert server.ask(routing.GetSettings(namespace="ns")).code == 22
    assert server.saved == ['{"configTable":{"ns":{"k":"v"}}}', '{"configTable":{}}']


def test_an_entry_that_cannot_be_saved_is_not_kept(server: NameServer) -> None:
    def fail(text: str) -> None:
        raise OSError(28, "No space left on device")

    server.entries.file.save = fail

    answer = server.ask(routing.PutSetting(namespace="ns", key="k", value="v"))

    assert answer.code == 1
    assert "No space left on device" in str(answer.remark)
    assert server.ask(routing.GetSetting(namespace="ns", key="k")).code == 22


def test_an_unknown_code_is_not_supported(server: NameServer) -> None:
    (frame,) = Framer().feed(encode_request(10, 7, {}))

    server.routes.respond(server.port, frame)

    (answer,) = server.port.sent
    assert (answer.code, answer.remark) == (3, " request type 10 not supported")
