"""Tests that a broker group learns from the others which consumer groups are not new."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from attrs import define, field

from dledger_py.broker.clients.new_group_checks import PATIENCE_S, NewGroupChecks
from dledger_py.broker.state.feature_level import ARCHIVE
from dledger_py.broker.state.peers import Peer, PeerTopic
from dledger_py.client.errors import Unreachable
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.offsets import QueryConsumerOffset
from dledger_py.remoting.commands.pop import FROM_LAST
from dledger_py.remoting.commands.route_requests import GetClusterInfo
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo, QueueData, TopicRoute
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.message import decode_records
from tests.broker.archive.archive_harness import ArchiveHarness
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import pop

GROUP, TOPIC, OTHER = "workers", "jobs", "broker-b"
STEP_S = 0.5


@define(eq=False)
class Cluster:
    """The broker group under test, and a fake name server and network that lead to another."""

    here: ArchiveHarness
    other: OrderingHarness
    faults: set[str] = field(factory=set)

    async def query_name_servers(self, request) -> bytes:
        if "no name server" in self.faults:
            raise Unreachable("name servers", "down")
        if not isinstance(request, GetClusterInfo):
            queues = QueueData(broker_name=OTHER, read_queue_nums=1, write_queue_nums=1, perm=6)
            return encode_body(
                TopicRoute(queue_datas=() if "unrelated" in self.faults else (queues,))
            )
        addresses = {1 if "no leader" in self.faults else 0: "10.0.0.2:10911"}
        table = {OTHER: BrokerData(broker_name=OTHER, broker_addrs=addresses)}
        if "lost" in self.faults:
            return encode_body(ClusterInfo(lost_groups=table))
        return encode_body(ClusterInfo(broker_addr_table=table))

    @asynccontextmanager
    async def open_as_server(self, address, name):
        if "unreachable" in self.faults:
            raise Unreachable(address, "down")
        yield self

    async def call(self, request, timeout_s):
        return self.other.answer(request)

    async def advance(self, seconds: float) -> None:
        for _ in range(int(seconds / STEP_S)):
            await trio.sleep(STEP_S)
            for harness in (self.here, self.other):
                harness.now_ms += int(1000 * STEP_S)
                harness.end_iteration()

    def fill(self) -> None:
        """Archive five messages in the broker group under test."""
        first = self.here.machine.queues.next_offset(TOPIC, 0)
        for _ in range(5):
            self.here.send_with(TOPIC, b"x", {})
        self.here.archive(range(first, first + 5), log_offset=first + 5, topic=TOPIC)

    async def ask(self, request):
        """Connect a consumer that starts at the end, and return the response to its request."""
        self.here.beat(GROUP, TOPIC)
        self.here.put(request, by=(connection := self.here.connect()))
        await self.advance(2)
        (frame,) = connection.answers
        return frame

    async def start(self) -> int | None:
        """Return where the group starts, or None if its consumer must try again."""
        frame = await self.ask(QueryConsumerOffset(consumer_group=GROUP, topic=TOPIC, queue_id=0))
        assert frame.code in (ResponseCode.SUCCESS, ResponseCode.SERVICE_NOT_AVAILABLE)
        return None if frame.code else int(frame.fields["offset"])


@pytest.fixture
async def cluster(tmp_path, nursery, monkeypatch):
    cluster = Cluster(ArchiveHarness(tmp_path / "a"), OrderingHarness(tmp_path / "b"))
    cluster.other.now_ms += 3_600_000  # The clocks of broker groups are independent.
    context = cluster.here.context
    monkeypatch.setattr(context, "dialer", cluster)
    registrar = SimpleNamespace(
        query_name_servers=cluster.query_name_servers,
        changed=context.registrar.changed,
        when_registered=context.registrar.when_registered,
    )
    monkeypatch.setattr(context, "registrar", registrar)
    context.new_subscriptions._has_name_servers = True
    cluster.other.create_topic(TOPIC, "")
    nursery.start_soon(NewGroupChecks(context).work)
    await cluster.advance(2.5)
    cluster.here.create_topic(TOPIC, "")
    cluster.here.beat("earlier", TOPIC)  # A topic's first reader skips nothing in any case.
    await cluster.advance(2)
    return cluster


async def test_a_group_that_only_another_broker_group_knows_starts_where_it_subscribed(
    cluster, autojump_clock
):
    cluster.fill()
    await cluster.advance(2)
    cluster.other.beat(GROUP, TOPIC)
    await cluster.advance(2)
    cluster.fill()

    assert 5 == await cluster.start()


async def test_a_pop_waits_for_the_other_broker_groups(cluster, autojump_clock):
    await cluster.advance(2)
    cluster.other.beat(GROUP, TOPIC)
    cluster.fill()
    frame = await cluster.ask(pop(consumer_group=GROUP, topic=TOPIC, init_mode=FROM_LAST))

    assert 5 == len(decode_records(frame.body))


@pytest.mark.parametrize("faults", [set(), {"unreachable", "unrelated"}])
async def test_a_new_group_skips_the_history(cluster, autojump_clock, faults):
    cluster.faults = faults
    cluster.fill()

    assert 5 == await cluster.start()


@pytest.mark.parametrize("fault", ["no name server", "no leader", "unreachable", "lost"])
@pytest.mark.parametrize("recovers", [True, False])
async def test_a_group_skips_nothing_unless_it_is_known_to_be_new(
    cluster, autojump_clock, fault, recovers
):
    cluster.faults = {fault}
    cluster.fill()
    assert await cluster.start() is None
    if recovers:
        cluster.faults = set()
    await cluster.advance(PATIENCE_S)

    assert (5 if recovers else 0) == await cluster.start()


@pytest.mark.parametrize("fault", ["no leader", "lost"])
@pytest.mark.parametrize(
    ("topics", "start"),
    [({}, 5), ({TOPIC: PeerTopic(1, True)}, 5), ({TOPIC: PeerTopic(1, False)}, None)],
    ids=["never had the topic", "reported its subscribers", "did not report them"],
)
async def test_an_absent_peer_raises_doubt_only_if_it_may_know_the_group(
    cluster, autojump_clock, fault, topics, start
):
    cluster.here.machine.peers.by_name[OTHER] = Peer(OTHER, "DefaultCluster")
    cluster.here.machine.peers.topics[OTHER] = topics
    cluster.faults = {fault}
    cluster.fill()

    assert start == await cluster.start()


async def test_a_group_that_a_peer_lists_without_a_time_skips_nothing(cluster, autojump_clock):
    cluster.other.machine.feature_level.number = ARCHIVE  # Like Apache's, it records no times.
    cluster.other.beat(GROUP, TOPIC)
    cluster.fill()

    assert 0 == await cluster.start()
