"""Tests of which routes get a second, write-only broker name, and which clients see it."""

import json
from types import SimpleNamespace

import pytest
from attrs import evolve, field, frozen

from dledger_py.namesrv.handlers import ConfigEntryHandler, RouteQueryHandler
from dledger_py.namesrv.kv import ORDER_TOPIC_CONFIG, KvTable
from dledger_py.namesrv.records import Registration, RegistrationOrigin
from dledger_py.namesrv.routes import LEADERLESS_SCANS, RouteTable
from dledger_py.remoting.commands.registrations import RegisterBody
from dledger_py.remoting.commands.route_requests import GetClusterInfo, GetRoute
from dledger_py.remoting.commands.routing import GetAllTopicNames
from dledger_py.remoting.commands.topics import TopicConfig

OWN, SECOND = "broker-a", "broker-a~write-only"
INTERNAL = ["%RETRY%shop", "%DLQ%shop", "rmq_sys_wheel_timer", "RMQ_SYS_TRACE_TOPIC", "c", OWN]
PERMS = {"orders": 6, "TBW102": 7, "archive": 4} | dict.fromkeys(INTERNAL, 6)
OURS = RegistrationOrigin(cluster="c", directory_ids=frozenset({"1"}))


@frozen
class Client:
    """The parts of a request context that the handlers use."""

    language: str = "JAVA"
    frame: SimpleNamespace = field(factory=lambda: SimpleNamespace(fields={}))
    connection: SimpleNamespace = field(
        factory=lambda: SimpleNamespace(attributes={}, local=("10.0.0.9", 9876))
    )


def add_group(server, name=OWN, host="a", perms=PERMS, origin=OURS, **more):
    """Register three members; the leader's address is `a:0`."""
    topics = {
        topic: TopicConfig(topic_name=topic, read_queue_nums=4, write_queue_nums=4, perm=perm)
        for topic, perm in perms.items()
    }
    wrapper = evolve(RegisterBody().topic_config_serialize_wrapper, topic_config_table=topics)
    for id_ in range(3):
        registration = Registration(
            cluster="c",
            broker_name=name,
            broker_id=id_,
            address=f"{host}:{id_}",
            origin=origin,
            body=RegisterBody(topic_config_serialize_wrapper=wrapper),
            **more,
        )
        server.table.register(registration, connection=1, now_ms=0)


def remove(server, *addresses):
    for address in addresses:
        server.table.unregister(cluster="c", broker_name=OWN, address=address)


def route(server, topic="orders", client=None):
    return json.loads(server.route(GetRoute(topic=topic), client or Client()).body)


def masters(server, topic="orders", client=None):
    brokers = route(server, topic, client)["brokerDatas"]
    return {broker["brokerName"]: broker["brokerAddrs"].get("0") for broker in brokers}


@pytest.fixture
def empty():
    entries = ConfigEntryHandler(KvTable(), SimpleNamespace())
    return RouteQueryHandler(RouteTable(), entries, lambda: 0, 0, write_only_names=True)


@pytest.fixture
def server(empty):
    add_group(empty)
    return empty


def test_the_second_name_points_to_a_follower_and_has_only_write_queues(server):
    found = route(server)

    assert [(broker["brokerName"], broker["brokerAddrs"]) for broker in found["brokerDatas"]] == [
        (OWN, {"0": "a:0", "1": "a:1", "2": "a:2"}),
        (SECOND, {"0": "a:1"}),
    ]
    assert [
        (queues["brokerName"], queues["perm"], queues["readQueueNums"], queues["writeQueueNums"])
        for queues in found["queueDatas"]
    ] == [(OWN, 6, 4, 4), (SECOND, 2, 0, 4)]


def test_the_template_topic_keeps_its_read_queues_under_the_second_name(server):
    second = route(server, "TBW102")["queueDatas"][1]

    assert (second["perm"], second["readQueueNums"]) == (2, 4)


@pytest.mark.parametrize(
    ("dead", "addresses"),
    [
        (["a:1"], ["a:0", "a:2"]),
        (["a:2"], ["a:0", "a:1"]),
        (["a:0"], ["a:1", "a:2"]),
        (["a:1", "a:2"], ["a:0", "a:0"]),
    ],
)
def test_a_failure_changes_the_addresses_but_not_the_queues(server, dead, addresses):
    before = route(server)["queueDatas"]

    remove(server, *dead)

    assert route(server)["queueDatas"] == before
    assert list(masters(server).values()) == addresses


def test_a_group_that_stays_without_a_leader_is_shown_without_a_master(server):
    remove(server, "a:0")
    for _ in range(LEADERLESS_SCANS):
        server.table.expire(now_ms=0)

    assert masters(server) == {OWN: None}


@pytest.mark.parametrize("topic", ["archive", *INTERNAL])
def test_read_only_and_internal_topics_have_no_second_name(server, topic):
    assert list(masters(server, topic)) == [OWN]


def test_only_a_topic_with_one_writable_group_has_a_second_name(server):
    add_group(server, "broker-b", "b", {"orders": 6, "archive": 6})

    assert list(masters(server, "orders")) == [OWN, "broker-b"]
    assert list(masters(server, "archive")) == [OWN, "broker-b", "broker-b~write-only"]


def test_a_topic_with_an_order_configuration_has_no_second_name(server):
    server.table.policy = evolve(server.table.policy, order_message_enable=True)
    server.entries.table.put(ORDER_TOPIC_CONFIG, "orders", "broker-a:4")

    assert list(masters(server)) == [OWN]


def test_a_real_group_keeps_a_name_that_ends_with_the_suffix(server):
    add_group(server, SECOND, "b", {"other": 6, "another": 6})

    assert list(masters(server)) == [OWN]


@pytest.mark.parametrize("group", [{"stable_address": "lb:1"}, {"origin": None}])
def test_stable_address_groups_and_rocketmq_groups_have_no_second_name(empty, group):
    add_group(empty, **group)

    assert list(masters(empty)) == [OWN]


@pytest.mark.parametrize(("zone", "names"), [("east", [OWN, SECOND]), ("west", [])])
def test_the_second_name_is_in_the_zone_of_its_group(empty, zone, names):
    add_group(empty, zone_name="east")
    client = Client()
    client.frame.fields.update({"__ZONE_MODE": "true", "__ZONE_NAME": zone})

    assert list(masters(empty, client=client)) == names


def test_the_second_name_gets_the_host_of_loopback_brokers(empty):
    add_group(empty, host="127.0.0.1")
    empty.loopback_brokers_as = "laptop"

    assert masters(empty) == {OWN: "laptop:0", SECOND: "laptop:1"}


def test_our_own_programs_get_no_second_name(server):
    assert list(masters(server, client=Client("PYTHON"))) == [OWN]


@pytest.mark.parametrize(
    ("handler", "listing"),
    [
        (RouteQueryHandler.cluster_info, GetClusterInfo()),
        (RouteQueryHandler.all_topics, GetAllTopicNames()),
    ],
)
def test_a_connection_that_has_listed_brokers_or_topics_gets_no_second_name(
    server, handler, listing
):
    tool = Client()

    assert b"write-only" not in handler(server, listing, tool).body
    assert list(masters(server, client=tool)) == [OWN]
    assert list(masters(server, client=Client())) == [OWN, SECOND]


def test_there_is_no_second_name_without_the_setting(server):
    server.write_only_names = False

    assert list(masters(server)) == [OWN]
