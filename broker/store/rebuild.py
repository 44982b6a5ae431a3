"""Rebuilds the consume queues from a log whose beginning was deleted.

The snapshot has the next offset of each queue, and the log the last messages of each queue. Offsets
are dense, so the first of these messages has the next offset less their number. There are two
passes: count, then index. Of a topic that was deleted, only messages after its last deletion count.

The log is applied to a state machine of its own, which decides what each entry stored. Two facts
are missing there. Whether a conditional put was declined is in the snapshot
(`state.declined_puts`). The topics' settings at the log's start are unknown, so every queue of
every topic counts as existing; this is safe, because a leader checks that a queue exists before it
proposes a put.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from attrs import evolve

from dledger_py.actors import FailStop
from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.codec import CARRIERS, messages_in
from dledger_py.broker.state.effects import DropQueues, Effect, IndexMessages
from dledger_py.broker.state.feature_level import LIFECYCLES
from dledger_py.broker.state.locks import Queue
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.topics import QUEUES_MAX
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.ledger.machine import Committed


def index_again(
    queues: ConsumeQueues, state: ReplicatedState, commands: Callable[[], Iterable[Committed]]
) -> None:
    """Index the messages of `commands` in the queues, which must be empty. **Blocks.**

    **Raises** FailStop if there are more messages than the state has offsets for.
    """
    reached = {
        (topic, queue_id): state.queues.next_offset(topic, queue_id)
        for topic in state.topics.names()
        for queue_id in state.queues.written(topic)
    }
    counts, deletions = _count(state, commands())
    bases: dict[Queue, int] = {}
    for (topic, queue_id), end in reached.items():
        count = counts[topic, queue_id]
        base = end - count
        may_begin_above_0 = topic not in deletions or state.feature_level.has(LIFECYCLES)
        if base < 0 or (base and not may_begin_above_0):
            raise FailStop(
                f"the log has {count} messages of queue {queue_id} of {topic!r}, but its snapshot"
                f" {end} in all: have the member replaced"
            )
        bases[topic, queue_id] = base
        queues.begin(topic, queue_id, base)
    for effect in _replayed(state, commands()):
        match effect:
            case IndexMessages(topic, queue_id, _first_offset, units):
                if (topic, queue_id) in reached and not deletions[topic]:
                    queues.index(topic, queue_id, bases[topic, queue_id], units)
                    bases[topic, queue_id] += len(units) // UNIT.size
            case DropQueues(topic):
                deletions[topic] -= 1
    for topic, queue_id in reached:
        queues.trim(topic, queue_id, state.queues.min_offset(topic, queue_id))


def _count(
    state: ReplicatedState, commands: Iterable[Committed]
) -> tuple[Counter[Queue], Counter[str]]:
    """Count the messages of each queue since its topic was last deleted, and the deletions."""
    counts: Counter[Queue] = Counter()
    deletions: Counter[str] = Counter()
    for effect in _replayed(state, commands):
        match effect:
            case IndexMessages(topic, queue_id, _first_offset, units):
                counts[topic, queue_id] += len(units) // UNIT.size
            case DropQueues(topic):
                deletions[topic] += 1
                for queue in [each for each in counts if each[0] == topic]:
                    del counts[queue]
    return counts, deletions


def _replayed(
    state: ReplicatedState, commands: Iterable[Committed]
) -> Iterator[IndexMessages | DropQueues]:
    """The effects of the commands on the queues. Their offsets are wrong."""
    machine = ReplicatedState()
    all_queues = [
        evolve(config, read_queues=QUEUES_MAX, write_queues=QUEUES_MAX, attributes=())
        for config in state.topics
    ]
    machine.topics.put(all_queues, 0)
    for command in commands:
        for effect in _effects(machine, state, command):
            if isinstance(effect, IndexMessages | DropQueues):
                yield effect


def _effects(
    machine: ReplicatedState, state: ReplicatedState, command: Committed
) -> Iterable[Effect]:
    if command.payload[0] not in CARRIERS:
        return machine.apply(command).effects
    carried = messages_in(command.payload)
    if carried is None or command.position in state.declined_puts:
        return ()
    messages_at, messages = carried
    return machine.queues.put(messages, machine.topics, command.position + messages_at).effects
