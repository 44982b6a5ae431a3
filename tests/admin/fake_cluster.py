"""A real name server and a fake broker group, for tests of `Admin` and its commands."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import trio
from attrs import define, evolve, field

from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.ports import PortReservations
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.capabilities import GetBrokerConfig, GetBrokerConfigReply
from dledger_py.remoting.commands.groups import (
    CreateGroup,
    DeleteGroup,
    GetAllGroups,
    GetGroup,
    GroupConfig,
    GroupTable,
    GroupTableReply,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.operations import (
    ChangeMembers,
    GetAllProducers,
    GetBrokerRuntime,
    GetConsumerConnections,
    GetConsumeStats,
    GetProducerConnections,
    GetTopicStats,
    QueryTopicGroups,
    TransferLeadership,
    UpdateBrokerConfig,
)
from dledger_py.remoting.commands.progress import QueryGroupTopics
from dledger_py.remoting.commands.queries import QueryMessage, QueryReply, ViewMessage
from dledger_py.remoting.commands.registrations import RegisterBody, encode_registration
from dledger_py.remoting.commands.relays import GetConsumerRunningInfo
from dledger_py.remoting.commands.resets import CloneOffsets, OffsetsByQueue, ResetOffsets
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.routing import RegisterBroker
from dledger_py.remoting.commands.send import SendMessage, SendReply
from dledger_py.remoting.commands.statistics import (
    ClientConnection,
    ConsumerConnections,
    ConsumeStats,
    GroupList,
    KeyValueTable,
    MessageQueue,
    ProducerConnections,
    ProducerInfo,
    ProducerTable,
    QueueOffsets,
    QueueProgress,
    TopicStats,
)
from dledger_py.remoting.commands.topics import (
    CreateTopic,
    DeleteTopic,
    GetAllTopics,
    GetTopic,
    TopicConfig,
    TopicTable,
    TopicTableReply,
)
from dledger_py.remoting.commands.transactions import ResumeCheck
from dledger_py.remoting.router import Refused, RequestContext, Response, handles, routes
from dledger_py.remoting.server import Server
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import (
    RECORD_OVERHEAD,
    decode_record,
    encode_record,
    offset_message_id,
    pack_host,
    patch_offsets,
)
from dledger_py.remoting.wire.properties import encode as encode_properties
from dledger_py.remoting.wire.properties import find as find_property

_PORTS = PortReservations()
DOWN_1, DOWN_2, DOWN_3 = (f"127.0.0.1:{_PORTS.reserve_any()}" for _ in range(3))
"""Addresses that these tests reserve, and on which nothing listens."""

TOPICS = ("Orders", "RMQ_SYS_TRACE_TOPIC", "TBW102", "%RETRY%billing", "%RETRY%left-over")
POP_TOPICS = ("%RETRY%popping_Orders", "%RETRY%my_Orders", "%RETRY%gone_Orders")
"""The retry topics of the pop consumer group `popping`, of the group `my_Orders`, and of a deleted
group.
"""


@define(eq=False)
class FakeBroker:
    """A fake broker with one topic and one consumer group."""

    changes: list[object] = field(factory=list)
    stored: dict[tuple[str, str], list[bytes]] = field(factory=dict)
    """The stored records, keyed by topic and message key."""
    read_queues: int = 3
    behind_in: tuple[int, ...] = (0,)
    """The queues in which the consumer group has unconsumed messages."""
    differences: dict[str, dict[str, tuple[str, ...]]] | None = None
    """The topic, the filter expression and the clients of the consumer group."""
    page_max: int = 64
    """The maximum number of messages in one response to a query by key."""
    knows_pages: bool = True
    """Whether the broker honours `before_offset`. RocketMQ's brokers do not."""
    none_found: Refused = Refused("nothing", code=ResponseCode.QUERY_NOT_FOUND)
    refuse: Refused | None = None
    answers: bool = True
    figures: dict[str, str] = field(factory=dict)
    """Values that override the defaults in the broker's runtime table."""
    when_asked: Callable[[], None] = lambda: None
    """Called for each request for the runtime table, after the response has been built."""
    group_names: tuple[str, ...] = ("billing", "popping", "my", "my_Orders")
    port: int = 0

    @handles(GetBrokerRuntime)
    async def runtime(self, request: GetBrokerRuntime, context: RequestContext) -> Response[None]:
        while not self.answers:
            await trio.sleep_forever()
        table = {
            "brokerVersionDesc": "V5_3_3",
            "dledgerVersion": "1.2.3",
            "raftRole": "leader",
            "raftTerm": "7",
            "raftNode": "n0",
            "raftLastIndex": "120",
            "raftDurableIndex": "119",
            "raftCommittedIndex": "118",
            "raftAppliedIndex": "117",
            "raftSnapshotIndex": "90",
            "raftMembership": "n0:voter,n3:learner",
            "raftAddresses": "n0=10.0.0.1:1,n3=10.0.0.4:1",
            "raftClientAddresses": f"n0=127.0.0.1:{self.port},n3={DOWN_1}",
            "putTps": "12.5 11.0 10.0",
            "getTransferredTps": "3.0 2.0 1.0",
            "msgPutTotalTodayNow": "41",
            "msgGetTotalTodayNow": "40",
        }
        answer = encode_body(KeyValueTable(table=table | self.figures))
        self.when_asked()
        return Response(body=answer)

    @handles(GetTopicStats)
    def topic_stats(self, request: GetTopicStats, context: RequestContext) -> Response[None]:
        table = {
            _queue(number): QueueOffsets(
                min_offset=0, max_offset=10 + number, last_update_timestamp=1_700_000_000_123
            )
            for number in (1, 0)
        }
        return Response(body=encode_body(TopicStats(offset_table=table)))

    @handles(GetConsumeStats)
    def consume_stats(self, request: GetConsumeStats, context: RequestContext) -> Response[None]:
        if request.consumer_group != "billing" or request.topic not in (None, "Orders"):
            return Response(body=encode_body(ConsumeStats()))
        table = {
            _queue(number): QueueProgress(
                broker_offset=10, consumer_offset=7, pull_offset=9, last_timestamp=1
            )
            for number in self.behind_in
        }
        return Response(body=encode_body(ConsumeStats(offset_table=table, consume_tps=1.5)))

    @handles(GetConsumerConnections)
    def consumers(self, request: GetConsumerConnections, context: RequestContext) -> Response[None]:
        if request.consumer_group != "billing":
            raise Refused("not online", code=ResponseCode.CONSUMER_NOT_ONLINE)
        client = ClientConnection(
            client_id="c-1", client_addr="10.0.0.9:1", language="JAVA", version=479
        )
        connections = ConsumerConnections(
            connection_set=(client,), subscription_differences=self.differences
        )
        return Response(body=encode_body(connections))

    @handles(QueryTopicGroups)
    def groups(self, request: QueryTopicGroups, context: RequestContext) -> Response[None]:
        names = ("billing",) if request.topic == "Orders" else ()
        return Response(body=encode_body(GroupList(group_list=names)))

    @handles(QueryMessage)
    def query(self, request: QueryMessage, context: RequestContext) -> Response[QueryReply]:
        found = []
        for raw in self.stored.get((request.topic, request.key), ()):
            if len(raw) < RECORD_OVERHEAD:
                return Response(QueryReply(), body=raw)  # For tests of malformed records.
            record = decode_record(raw)
            before = request.before_offset if self.knows_pages else None
            if record.store_timestamp_ms <= request.end_timestamp and (
                before is None or record.physical_offset < before
            ):
                found.append((record.physical_offset, raw))
        if not found:
            raise self.none_found
        newest = sorted(found, reverse=True)[: min(request.max_num, self.page_max)]
        return Response(QueryReply(), body=b"".join(raw for _, raw in newest))

    @handles(ViewMessage)
    def view(self, request: ViewMessage, context: RequestContext) -> Response[None]:
        for records in self.stored.values():
            for record in records:
                if decode_record(record).physical_offset == request.offset:
                    return Response(body=record)
        raise Refused("can not find message by the offset")

    @handles(CreateTopic)
    def create(self, request: CreateTopic, context: RequestContext) -> Response[None]:
        return self._change(request)

    @handles(TransferLeadership)
    def transfer(self, request: TransferLeadership, context: RequestContext) -> Response[None]:
        return self._change(request)

    @handles(ChangeMembers)
    def change_members(self, request: ChangeMembers, context: RequestContext) -> Response[None]:
        return self._change(request)

    @handles(DeleteTopic)
    def delete(self, request: DeleteTopic, context: RequestContext) -> Response[None]:
        return self._change(request)

    @handles(SendMessage)
    def send(self, request: SendMessage, context: RequestContext) -> Response[SendReply]:
        self._change((request.topic, request.queue_id, context.frame.body))
        unique_id = find_property(request.properties, "UNIQ_KEY")
        reply = SendReply(
            msg_id=offset_message_id(pack_host("127.0.0.1", self.port), 9),
            queue_id=request.queue_id,
            queue_offset=17,
            transaction_id=unique_id,
        )
        return Response(reply)

    @handles(GetAllTopics)
    def topics(self, request: GetAllTopics, context: RequestContext) -> Response[TopicTableReply]:
        table = {name: TopicConfig(topic_name=name) for name in TOPICS}
        return Response(TopicTableReply(), encode_body(TopicTable(topic_config_table=table)))

    @handles(GetTopic)
    def topic(self, request: GetTopic, context: RequestContext) -> Response[None]:
        if request.topic in ("New", "%RETRY%nobody", "%DLQ%nobody"):
            raise Refused("no such topic", code=ResponseCode.TOPIC_NOT_EXIST)
        config = TopicConfig(
            topic_name=request.topic, read_queue_nums=self.read_queues, write_queue_nums=2
        )
        return Response(body=encode_body(config))

    @handles(GetGroup)
    def group(self, request: GetGroup, context: RequestContext) -> Response[None]:
        if request.group != "billing":
            raise Refused("no group", code=ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
        return Response(body=encode_body(GroupConfig(group_name="billing", retry_queue_nums=7)))

    @handles(QueryGroupTopics)
    def topics_of_group(self, request: QueryGroupTopics, context: RequestContext) -> Response[None]:
        names = ("Orders",) if request.group == "deleted" else ()
        return Response(body=encode_body(TopicList(topic_list=names)))

    @handles(GetAllGroups)
    def all_groups(
        self, request: GetAllGroups, context: RequestContext
    ) -> Response[GroupTableReply]:
        table = {name: GroupConfig(group_name=name) for name in self.group_names}
        return Response(
            GroupTableReply(), body=encode_body(GroupTable(subscription_group_table=table))
        )

    @handles(CreateGroup)
    def create_group(self, request: CreateGroup, context: RequestContext) -> Response[None]:
        return self._change(decode_body(GroupConfig, context.frame.body))

    @handles(DeleteGroup)
    def delete_group(self, request: DeleteGroup, context: RequestContext) -> Response[None]:
        return self._change(request)

    @handles(CloneOffsets)
    def clone(self, request: CloneOffsets, context: RequestContext) -> Response[None]:
        return self._change(request)

    @handles(ResumeCheck)
    def resume(self, request: ResumeCheck, context: RequestContext) -> Response[None]:
        return self._change(request)

    @handles(ResetOffsets)
    def reset(self, request: ResetOffsets, context: RequestContext) -> Response[None]:
        self._change(request)
        return Response(body=encode_body(OffsetsByQueue(offset_table={_queue(0): 4, _queue(1): 5})))

    @handles(GetConsumerRunningInfo)
    def running(self, request: GetConsumerRunningInfo, context: RequestContext) -> Response[None]:
        if request.client_id != "c-1":
            raise Refused("no such client")
        return Response(body=b'{"mqTable":{{"queueId":0,"topic":"Orders"}:{"locked":false}}}')

    @handles(GetProducerConnections)
    def producers(self, request: GetProducerConnections, context: RequestContext) -> Response[None]:
        if request.producer_group != "pg":
            raise Refused("no producer")
        client = ClientConnection(
            client_id="p-1", client_addr="10.0.0.8:1", language="GO", version=431
        )
        return Response(body=encode_body(ProducerConnections(connection_set=(client,))))

    @handles(GetAllProducers)
    def all_producers(self, request: GetAllProducers, context: RequestContext) -> Response[None]:
        producer = ProducerInfo(
            client_id="p-1",
            remote_address="10.0.0.8:1",
            language="GO",
            version=431,
            last_update_timestamp=1,
        )
        return Response(body=encode_body(ProducerTable(data={"pg": (producer,)})))

    @handles(GetBrokerConfig)
    def config(
        self, request: GetBrokerConfig, context: RequestContext
    ) -> Response[GetBrokerConfigReply]:
        return Response(GetBrokerConfigReply(version="{}"), body=b"maxMessageSize=4\n")

    @handles(UpdateBrokerConfig)
    def update_config(self, request: UpdateBrokerConfig, context: RequestContext) -> Response[None]:
        return self._change(context.frame.body)

    def _change(self, request: object) -> Response[None]:
        if self.refuse is not None:
            raise self.refuse
        if hasattr(request, "ledger_version"):  # Ignore it, as Apache's brokers do.
            request = evolve(request, ledger_version=None)
        if hasattr(request, "ledger_base"):
            request = evolve(request, ledger_base=None)
        self.changes.append(request)
        return Response()

    def put(
        self,
        topic: str,
        key: str,
        body: bytes,
        *,
        properties: dict[str, str] | None = None,
        position: int = 1000,
        queue_offset: int = 5,
        stored_ms: int = 1_700_000_000_500,
    ) -> None:
        """Store a message that a query for this key finds."""
        host = pack_host("127.0.0.1", self.port)
        record = bytearray(
            encode_record(
                queue_id=0,
                flag=0,
                sys_flag=0,
                born_timestamp_ms=1_700_000_000_000,
                born_host=pack_host("10.0.0.9", 4711),
                store_timestamp_ms=stored_ms,
                store_host=host,
                reconsume_times=0,
                body=body,
                topic=topic,
                properties=encode_properties(properties or {}).encode(),
            )
        )
        patch_offsets(record, 0, queue_offset, position)
        self.stored.setdefault((topic, key), []).append(bytes(record))


@define(eq=False)
class FakeCluster:
    """The cluster's addresses, and the fake broker for the test to inspect."""

    name_server: str
    broker_address: str
    broker: FakeBroker
    table: NameServer


@asynccontextmanager
async def fake_cluster(
    directory: Path, topics: tuple[str, ...] = TOPICS, *, lost: tuple[str, ...] = ()
) -> AsyncIterator[FakeCluster]:
    """Run a name server, a leader, and a member that is registered but dead.

    The broker groups in *lost* have lost their last connection to the name server.
    """
    broker = FakeBroker()
    name_server = NameServer(NamesrvConfig(listen="127.0.0.1:0", data_dir=directory))
    server = Server(routes([broker]), [("127.0.0.1", 0)])
    async with trio.open_nursery() as nursery:
        ((_, name_server_port),) = await nursery.start(name_server.run)
        ((_, port),) = await nursery.start(server.run)
        broker.port = port
        async with open_connection("127.0.0.1", name_server_port) as connection:
            for broker_id, address in ((0, f"127.0.0.1:{port}"), (2, DOWN_1)):
                request = RegisterBroker(
                    broker_name="broker-a",
                    broker_addr=address,
                    cluster_name="DefaultCluster",
                    broker_id=broker_id,
                )
                await connection.call(request, _topics(topics))
            for name in lost:
                async with open_connection("127.0.0.1", name_server_port) as killed:
                    request = evolve(request, broker_name=name, broker_addr=DOWN_2)
                    await killed.call(request, _topics(topics))
            while len(name_server.table.lost_groups()) < len(lost):
                await trio.lowlevel.checkpoint()
            yield FakeCluster(
                f"127.0.0.1:{name_server_port}", f"127.0.0.1:{port}", broker, name_server
            )
        nursery.cancel_scope.cancel()


def _queue(number: int) -> MessageQueue:
    return MessageQueue(topic="Orders", broker_name="broker-a", queue_id=number)


def _topics(names: tuple[str, ...]) -> bytes:
    table = {name: TopicConfig(topic_name=name, read_queue_nums=4) for name in names}
    return encode_registration(
        RegisterBody(topic_config_serialize_wrapper=TopicTable(topic_config_table=table))
    )
