"""Tests of rebuilding consume queues from a trimmed log."""

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from dledger_py.actors import FailStop
from dledger_py.broker.formats import UNIT
from dledger_py.broker.state import names
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.delays import encode_move
from dledger_py.broker.state.commands.log import RaiseFeatureLevel, TrimLog
from dledger_py.broker.state.commands.pops import DueMessages, Pop, PopMessages, encode_redelivery
from dledger_py.broker.state.commands.topics_and_groups import (
    DeleteTopic,
    EnsureGroups,
    EnsureTopics,
    PutTopic,
)
from dledger_py.broker.state.commands.transactions import EndTransaction, Verdict
from dledger_py.broker.state.effects import BeginQueues, DropQueues, IndexMessages
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.lease_requests import LeaseRequest
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.snapshot import capture, restore_snapshot
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.rebuild import rebuild_queues
from dledger_py.ledger.machine import AppliedPoint
from dledger_py.raft.membership import Configuration, encode
from dledger_py.storage import Identity, RealFiles, recover
from tests.broker.running_brokers import brokers, dial, pull, send
from tests.broker.state.example_commands import Entry, log_of
from tests.broker.store.queue_builders import empty_queues
from tests.broker.supervised_brokers import DialTarget, Nodes
from tests.polling import wait_until

TOPICS = ("a", "b")
HALF_TOPIC = TopicConfig(name=names.HALF_TOPIC)
_topic = st.sampled_from(TOPICS)
_put = st.lists(st.tuples(_topic, st.integers(0, 3), st.integers(-9, 9), st.binary(max_size=5)))
_settings = st.builds(
    PutTopic,
    stamped_ms=st.just(5),
    name=_topic,
    read_queues=st.integers(1, 4),
    write_queues=st.integers(1, 4),
)
_ensured = st.builds(
    EnsureTopics,
    stamped_ms=st.just(5),
    topics=st.lists(
        st.builds(
            TopicConfig, name=_topic, read_queues=st.integers(1, 4), write_queues=st.integers(1, 4)
        ),
        max_size=2,
    ).map(tuple),
)
_deleted = st.builds(DeleteTopic, stamped_ms=st.just(5), name=_topic)


def perform(queues: ConsumeQueues, effects) -> None:
    for effect in effects:
        match effect:
            case IndexMessages(topic, queue_id, first_offset, units):
                queues.index(topic, queue_id, first_offset, units)
            case DropQueues(topic):
                queues.drop(topic)
            case BeginQueues(topic, begun):
                for queue_id, first_offset in begun:
                    queues.begin(topic, queue_id, first_offset)


def proposable(machine: ReplicatedState, messages) -> list:
    """Return the messages that a leader would propose, which are those for existing queues."""
    found = []
    for message in messages:
        config = machine.topics.get(message[0])
        if config is not None and message[1] < config.queues:
            found.append(message)
    return found


def units_of(queues: ConsumeQueues, topic: str, queue_id: int, first: int) -> bytes:
    return queues.range(topic, queue_id, first, 10_000).data


def end_of(machine: ReplicatedState, topic: str, queue_id: int) -> EndTransaction | None:
    """Return the command that commits the oldest pending half message to this queue."""
    oldest = min(dict(machine.transactions.newest_first()), default=None)
    if oldest is None:
        return None
    put = proposable(machine, [(topic, queue_id, 0, b"final")])
    return EndTransaction(
        stamped_ms=5,
        half_position=oldest,
        verdict=Verdict.COMMITTED if put else Verdict.ROLLED_BACK,
        put=encode_put_messages(5, put) if put else b"",
    )


_raised = st.just(RaiseFeatureLevel(stamped_ms=5, level=HIGHEST))
_half = st.just("half")
_end = st.tuples(_topic, st.integers(0, 3))


@settings(deadline=None)
@given(
    steps=st.lists(_put | _settings | _ensured | _deleted | _raised | _half | _end, max_size=30),
    kept=st.integers(0, 30),
)
def test_rebuilt_queues_have_the_same_offsets(tmp_path_factory, steps, kept) -> None:
    folder: Path = tmp_path_factory.mktemp("queues")
    machine, queues = ReplicatedState(), empty_queues(folder / "whole")
    half_topic = EnsureTopics(stamped_ms=1, topics=(HALF_TOPIC,))
    payloads = [encode_command(half_topic)]
    machine.apply(log_of(payloads)[0])
    firsts: dict[tuple[str, int], int] = {}  # The first retained offset of each queue.
    for step in steps:
        if isinstance(step, list):
            payload = encode_put_messages(5, proposable(machine, step))
        elif step == "half":
            payload = encode_put_messages(5, [(HALF_TOPIC.name, 0, 0, b"half")])
        elif isinstance(step, tuple):
            end = end_of(machine, *step)
            if end is None:
                continue
            payload = encode_command(end)
        else:
            payload = encode_command(step)
        payloads.append(payload)
        effects = machine.apply(log_of(payloads)[-1]).effects
        perform(queues, effects)
        for effect in effects:
            if isinstance(effect, DropQueues):
                firsts = {key: first for key, first in firsts.items() if key[0] != effect.topic}
            elif isinstance(effect, IndexMessages) and len(payloads) > kept:
                firsts.setdefault((effect.topic, effect.queue_id), effect.first_offset)
    log = log_of(payloads)
    again = empty_queues(folder / "again")
    rebuild_queues(again, machine, lambda: log[kept:])

    for topic in machine.topics.names():
        for queue_id in machine.queues.queue_ids(topic):
            first = firsts.get((topic, queue_id))
            reached = machine.queues.next_offset(topic, queue_id)
            first = reached if first is None else first
            assert first == again.min_offset(topic, queue_id)
            assert reached == again.next_offset(topic, queue_id)
            units = units_of(again, topic, queue_id, first)
            assert reached - first == len(units) // UNIT.size
            assert units == units_of(queues, topic, queue_id, first)
    queues.close()
    again.close()


@settings(deadline=None)
@given(
    moved=st.lists(st.tuples(st.integers(0, 4), st.integers(1, 2), st.booleans()), max_size=12),
    kept=st.integers(0, 20),
)
def test_a_rebuild_indexes_moved_messages_and_skips_declined_ones(
    tmp_path_factory, moved, kept
) -> None:
    folder: Path = tmp_path_factory.mktemp("queues")
    machine, queues = ReplicatedState(), empty_queues(folder / "whole")
    topics = tuple(TopicConfig(name=name) for name in ("later", *TOPICS))
    waiting = [("later", 0, 5, b"waits")] * 6
    payloads = [encode_command(EnsureTopics(stamped_ms=1, topics=topics))]
    payloads.append(encode_put_messages(2, waiting))
    for first, count, empty in moved:  # Most of these moves are too late or too early.
        move = Move(
            stamped_ms=3,
            topic="later",
            queue_id=0,
            first_offset=first,
            next_offset=first + count,
            soonest_ms=0,
            latest_ms=0,
            recalls_seen=0,
        )
        payloads.append(encode_move(move, [] if empty else [("a", first % 3, 7, b"moved")]))
    log = log_of(payloads)
    for entry in log:
        perform(queues, machine.apply(entry).effects)
    body = b"".join(capture(machine, AppliedPoint(index=9, term=1, position=9)).chunks())
    restored, _at = restore_snapshot(body)
    again = empty_queues(folder / "again")
    rebuild_queues(again, restored, lambda: log[kept:])

    for queue_id in machine.queues.queue_ids("a"):
        reached = machine.queues.next_offset("a", queue_id)
        first = again.min_offset("a", queue_id)
        assert reached == again.next_offset("a", queue_id)
        assert units_of(queues, "a", queue_id, first) == units_of(again, "a", queue_id, first)
        assert first == 0 or kept > 2
    queues.close()
    again.close()


@settings(deadline=None)
@given(
    redelivered=st.lists(st.tuples(st.integers(0, 3), st.booleans()), max_size=10),
    kept=st.integers(0, 15),
)
def test_a_rebuild_indexes_redelivered_messages_and_skips_declined_ones(
    tmp_path_factory, redelivered, kept
) -> None:
    folder: Path = tmp_path_factory.mktemp("queues")
    machine, queues = ReplicatedState(), empty_queues(folder / "whole")
    topics = tuple(TopicConfig(name=name) for name in TOPICS)
    lease_requests = tuple(
        LeaseRequest(topic="b", queue_id=0, first_offset=at, next_offset=at + 1, runs=((at, 1),))
        for at in range(4)
    )
    pops = tuple(
        Pop(
            group="g", invisible_ms=1, ordered=False, attempt_id="", lease_requests=(lease_request,)
        )
        for lease_request in lease_requests
    )
    payloads = [
        encode_command(EnsureTopics(stamped_ms=1, topics=topics)),
        encode_command(EnsureGroups(stamped_ms=1, groups=(GroupConfig(name="g"),))),
        encode_put_messages(2, [("b", 0, 5, b"popped")] * 4),
        encode_command(PopMessages(stamped_ms=3, pops=pops)),
    ]
    for offset, empty in redelivered:  # The second time, the message is not in flight.
        redelivery = DueMessages(
            stamped_ms=9, group="g", topic="b", queue_id=0, checkpoints=((offset, 3, 1),)
        )
        payloads.append(
            encode_redelivery(redelivery, [] if empty else [("a", offset % 3, 7, b"again")])
        )
    log = log_of(payloads)
    for entry in log:
        perform(queues, machine.apply(entry).effects)
    body = b"".join(capture(machine, AppliedPoint(index=9, term=1, position=9)).chunks())
    restored, _at = restore_snapshot(body)
    again = empty_queues(folder / "again")
    rebuild_queues(again, restored, lambda: log[kept:])

    for queue_id in machine.queues.queue_ids("a"):
        reached = machine.queues.next_offset("a", queue_id)
        first = again.min_offset("a", queue_id)
        assert reached == again.next_offset("a", queue_id)
        assert units_of(queues, "a", queue_id, first) == units_of(again, "a", queue_id, first)
        assert first == 0 or kept > 4
    queues.close()
    again.close()


def test_a_log_with_more_messages_than_the_snapshot_is_rejected(tmp_path) -> None:
    machine = ReplicatedState()
    topic = encode_command(EnsureTopics(stamped_ms=1, topics=(TopicConfig(name="a"),)))
    put = encode_put_messages(2, [("a", 0, 0, b"x")])
    log = log_of([topic, put, put])
    for entry in log[:2]:
        machine.apply(entry)

    with pytest.raises(FailStop, match=r"2 messages for topic 'a', queue 0, .* a total of 1;"):
        rebuild_queues(empty_queues(tmp_path), machine, lambda: log[1:])


def test_a_committed_message_is_indexed_once_if_its_half_message_was_trimmed(tmp_path) -> None:
    machine = ReplicatedState()
    topics = EnsureTopics(stamped_ms=1, topics=(HALF_TOPIC, TopicConfig(name="a")))
    put = encode_put_messages(2, [("a", 0, 0, b"x")])
    payloads = [
        encode_command(topics),
        encode_put_messages(2, [(HALF_TOPIC.name, 0, 0, b"half")]),
        put,
        put,
    ]
    for entry in log_of(payloads):
        machine.apply(entry)
    end = end_of(machine, "a", 0)
    assert end is not None
    log = log_of([*payloads, encode_command(end), encode_command(end), put])
    for entry in log[4:]:
        machine.apply(entry)
    queues = empty_queues(tmp_path)
    rebuild_queues(queues, machine, lambda: log[3:])

    assert (1, 4) == (queues.min_offset("a", 0), queues.next_offset("a", 0))
    position, size, _code = UNIT.unpack(units_of(queues, "a", 0, 2)[: UNIT.size])
    assert log[4].position + len(log[4].payload) == position + size


def test_queues_can_be_rebuilt_with_a_restored_state(tmp_path) -> None:
    machine = ReplicatedState()
    topic = encode_command(EnsureTopics(stamped_ms=1, topics=(TopicConfig(name="a"),)))
    log: list[Entry] = log_of(
        [topic, *(encode_put_messages(2, [("a", 3, 0, b"x")]) for _ in "12345")]
    )
    for entry in log:
        machine.apply(entry)
    body = b"".join(capture(machine, AppliedPoint(index=6, term=1, position=999)).chunks())
    restored, _at = restore_snapshot(body)
    queues = empty_queues(tmp_path)
    rebuild_queues(queues, restored, lambda: log[4:])

    assert (3, 5) == (queues.min_offset("a", 3), queues.next_offset("a", 3))


def test_trimmed_queues_start_at_the_offsets_in_the_state(tmp_path) -> None:
    machine = ReplicatedState()
    topic = encode_command(EnsureTopics(stamped_ms=1, topics=(TopicConfig(name="a"),)))
    puts = [encode_put_messages(2, [("a", 3, 0, b"x"), ("a", 4, 0, b"y")]) for _ in range(5)]
    trim = TrimLog(stamped_ms=3, index=4, position=9, queues=(("a", 3, 3), ("a", 4, 5)))
    log = log_of([topic, *puts, encode_command(trim)])
    for entry in log:
        machine.apply(entry)
    queues = empty_queues(tmp_path)
    rebuild_queues(queues, machine, lambda: log[3:])

    assert (3, 5) == (queues.min_offset("a", 3), queues.next_offset("a", 3))
    assert (5, 5) == (queues.min_offset("a", 4), queues.next_offset("a", 4))


async def test_a_member_that_fell_behind_serves_the_same_messages_as_the_others(tmp_path) -> None:
    """The member stops, copies the log and state from a peer, and rebuilds its queues."""
    ledger = {"election_timeout_ms": 10_000, "heartbeat_ms": 40, "segment_size_bytes": 2000}
    async with brokers(tmp_path, 3) as group:
        group.ledger_settings = ledger
        nodes = Nodes(group)
        for name in ("n0", "n1"):
            nodes.start(name)
        await wait_until(lambda: len(nodes.ready) == 2)
        leader = await nodes.wait_leader("n0", "n1")
        async with dial(DialTarget(nodes.broker(leader))) as client:
            for number in range(30):
                await send(client, "orders", b"message %d!" % number)
        for name in ("n0", "n1"):
            await nodes.stop(name)
            trim_log(tmp_path / name, name, 20)
        for name in ("n0", "n1"):
            nodes.start(name)
        await nodes.wait_leader("n0", "n1")
        with capture_logs() as logs:
            nodes.start("n2")
            await wait_until(lambda: "n2" in nodes.ready)
        leader = await nodes.wait_leader("n0", "n1")
        index = nodes.broker(leader).context.ledger.applied_index
        await wait_until(lambda: nodes.broker("n2").context.ledger.applied_index >= index)
        first = nodes.broker("n2").context.queues.min_offset("orders", 0)
        bodies = []
        for name in (leader, "n2"):
            async with dial(DialTarget(nodes.broker(name))) as client:
                bodies.append((await pull(client, "orders", first)).body)
        events = [record["event"] for record in logs]

        assert 0 < first < 30
        assert bodies[0] == bodies[1]
        assert b"message 29!" in bodies[1]
        expected = ["raft.fell_behind", "broker.reopened", "log.installed", "broker.queues_rebuilt"]
        assert expected == [event for event in events if event in expected]
        group.nursery.cancel_scope.cancel()


def trim_log(folder: Path, name: str, index: int) -> None:
    identity = Identity(cluster="dledger", group="broker-a", member=name)
    opened = recover(RealFiles(), str(folder), identity, 2000)
    founders = (0, encode(Configuration(voters=("n0", "n1", "n2"))))
    known = [
        configuration
        for configuration in (founders, *opened.configurations)
        if configuration[0] < index
    ]
    assert opened.log.trim_before(index, known[-1]) > 1
    opened.close()


def test_a_rebuild_does_not_depend_on_attributes_that_were_set_before_the_trim(tmp_path) -> None:
    """The last update is valid only because the first one has set an upper bound."""
    updates = [(1, (("reserve.time", "1"),)), (2, ()), (4, (("reserve.mode", "consumed"),))]
    payloads = [encode_command(RaiseFeatureLevel(stamped_ms=1, level=HIGHEST))]
    for count, changes in updates:
        put = PutTopic(
            stamped_ms=1, name="a", read_queues=count, write_queues=count, attribute_changes=changes
        )
        payloads.append(encode_command(put))
    log = log_of([*payloads, encode_put_messages(2, [("a", 3, 0, b"kept")])])
    machine, queues = ReplicatedState(), empty_queues(tmp_path / "queues")
    for entry in log:
        machine.apply(entry)

    rebuild_queues(queues, machine, lambda: log[2:])

    assert (0, 1) == queues.bounds("a", 3)
    queues.close()
