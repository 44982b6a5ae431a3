"""Tests that equal logs produce equal states, and that invariants hold after any log."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.effects import BeginQueues, DropQueues, IndexMessages
from dledger_py.broker.state.errors import MalformedCommand
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.put_messages import HEAD, MESSAGE, QUEUE, encode_put_messages
from dledger_py.broker.state.topics import TopicConfig
from tests.broker.state.contents import contents_of, state_digest
from tests.broker.state.example_commands import EXAMPLES, Entry, log_of, payloads

logs = st.lists(payloads, max_size=25)


@given(logs)
def test_equal_logs_give_equal_states(log: list[bytes]) -> None:
    first, other = ReplicatedState(), ReplicatedState()
    for entry in log_of(log):
        assert first.apply(entry) == other.apply(Entry(entry.position, memoryview(entry.payload)))

    assert state_digest(first) == state_digest(other)
    assert contents_of(first) == contents_of(other)


@given(logs)
def test_queues_can_be_rebuilt_from_state_machine_output(log: list[bytes]) -> None:
    """A member's consume queues contain every offset that the state has assigned."""
    machine = ReplicatedState()
    index: dict[str, dict[int, bytes]] = {}
    starts: dict[tuple[str, int], int] = {}
    for entry in log_of(log):
        for effect in machine.apply(entry).effects:
            if isinstance(effect, DropQueues):
                index.pop(effect.topic, None)
            elif isinstance(effect, BeginQueues):
                for queue_id, first in effect.queues:
                    starts[effect.topic, queue_id] = first
                    index.setdefault(effect.topic, {})[queue_id] = b""
            elif isinstance(effect, IndexMessages):
                queues = index.setdefault(effect.topic, {})
                units = queues.get(effect.queue_id, b"")
                first = starts.get((effect.topic, effect.queue_id), 0)
                assert effect.first_offset == first + len(units) // UNIT.size
                queues[effect.queue_id] = units + effect.units

    for topic, queues in index.items():
        assert tuple(sorted(queues)) == machine.queues.queue_ids(topic)
        for queue_id, units in queues.items():
            reached = starts.get((topic, queue_id), 0) + len(units) // UNIT.size
            assert reached == machine.queues.next_offset(topic, queue_id)


@given(logs)
def test_no_offset_outlives_its_topic(log: list[bytes]) -> None:
    machine = ReplicatedState()
    for entry in log_of(log):
        machine.apply(entry)

    for group in machine.offsets.groups():
        assert set(machine.offsets.topics_of(group)) <= set(machine.topics.names())
        assert all(machine.offsets.of_topic(group, t) for t in machine.offsets.topics_of(group))


def test_the_digest_covers_every_table() -> None:
    """Each example changes the state, so each digest must be different."""
    machine = ReplicatedState()
    digests = {state_digest(machine)}
    names = ("02-initialise", "09-commit-offsets", "08-delete-group")
    log = [encode_command(EXAMPLES[name]) for name in names]
    log.insert(1, encode_put_messages(1, [("orders", 0, 0, b"x")]))
    for payload in log:
        machine.apply(Entry(0, payload))
        digests.add(state_digest(machine))

    assert 5 == len(digests)


def test_the_digest_does_not_depend_on_the_order_of_creation() -> None:
    first, other = ReplicatedState(), ReplicatedState()
    names = ("a", "b")
    for machine, order in ((first, names), (other, names[::-1])):
        topics = tuple(TopicConfig(name=name) for name in order)
        machine.apply(Entry(0, encode_command(EnsureTopics(stamped_ms=1, topics=topics))))

    assert state_digest(first) == state_digest(other)


@pytest.mark.parametrize(
    "payload",
    [
        encode_put_messages(1, [("orders", 0, 0, b"record")])[:-1],
        encode_put_messages(1, [("orders", 0, 0, b"record")]) + b"x",
        HEAD.pack(1, 1, 1, 1, 1) + QUEUE.pack(0, 6) + b"orders" + MESSAGE.pack(1, 0, 0),
    ],
    ids=["short", "long", "no such queue"],
)
def test_a_malformed_entry_changes_nothing(payload: bytes) -> None:
    machine = ReplicatedState()
    topics = (TopicConfig(name="orders"),)
    machine.apply(Entry(0, encode_command(EnsureTopics(stamped_ms=1, topics=topics))))
    before = state_digest(machine)

    with pytest.raises(MalformedCommand):
        machine.apply(Entry(0, payload))

    assert before == state_digest(machine)
