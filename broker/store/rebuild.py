"""Rebuilds the consume queues from a snapshot and a trimmed log.

The snapshot contains the next offset of each queue, and the log contains the last messages of each
queue. The queues are rebuilt without their gaps, which are added at the end. Subtracting the number
of remaining messages from the next offset therefore gives the queue's first offset. The first pass
counts the messages, and the second pass indexes them. If a topic was deleted, only the messages
after its last deletion are included.

The log is replayed on a temporary state machine, which determines the messages that each entry
stored. Three things cannot be derived from the remaining log. First, the log does not show which
conditional puts were declined, so that information comes from the snapshot (see
`state.declined_puts`). Second, the topic settings at the start of the log are unknown, so every
queue of every topic is assumed to exist. This is safe because a leader checks that a queue exists
before it proposes messages for it. Third, the links to archived lite messages come from the
snapshot too (see `state.lite_topics`).
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from attrs import evolve

from dledger_py.actors import FailStop
from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.codec import COMMANDS, CONDITIONAL_PUT_DECODERS, decode_command
from dledger_py.broker.state.commands.lite import CleanUpLiteTopics
from dledger_py.broker.state.commands.topics_and_groups import PutTopic
from dledger_py.broker.state.commands.transaction_batches import EndTransactions
from dledger_py.broker.state.declined_puts import DeclinedPuts
from dledger_py.broker.state.effects import DropQueues, Effect, IndexLiteMessages, IndexMessages
from dledger_py.broker.state.feature_level import LIFECYCLES
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.put_messages import PutMessages
from dledger_py.broker.state.queue_tables import Queue
from dledger_py.broker.state.topics import QUEUES_MAX, TopicConfig
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.ledger.machine import Committed


def rebuild_queues(
    queues: ConsumeQueues, state: ReplicatedState, commands: Callable[[], Iterable[Committed]]
) -> None:
    """Index the messages of `commands` in the consume queues, which must be empty.

    This function blocks.

    **Raises** `FailStop` if the number of messages in the log contradicts the offsets in `state`.
    """
    next_offsets = {
        (topic, queue_id): state.queues.gaps(topic, queue_id).rank(
            state.queues.next_offset(topic, queue_id)
        )
        for topic, queue_id in state.queues.all()
    }
    counts, deletions = _count(state, commands())
    bases: dict[Queue, int] = {}
    for (topic, queue_id), end in next_offsets.items():
        count = counts[topic, queue_id]
        base = end - count
        may_start_above_zero = topic not in deletions or state.feature_level.has(LIFECYCLES)
        if base < 0 or (base and not may_start_above_zero):
            raise FailStop(
                f"the log has {count} messages for topic {topic!r}, queue {queue_id}, but the "
                f"snapshot records a total of {end}; replace this member"
            )
        bases[topic, queue_id] = base
        queues.begin(topic, queue_id, base)
    for effect in _replay(state, commands()):
        match effect:
            case IndexMessages(topic, queue_id, _first_offset, units):
                if (topic, queue_id) in next_offsets and not deletions[topic]:
                    if topic == LITE_INDEX and topic in state.archive.topics():
                        units = _with_kept_links(state, bases[topic, queue_id], units)
                    queues.index(topic, queue_id, bases[topic, queue_id], units)
                    bases[topic, queue_id] += len(units) // UNIT.size
            case DropQueues(topic):
                deletions[topic] -= 1
    for topic, queue_id in next_offsets:
        queues.set_gaps(topic, queue_id, state.queues.gaps(topic, queue_id))
        queues.trim(topic, queue_id, state.queues.min_offset(topic, queue_id))


def _with_kept_links(state: ReplicatedState, first_offset: int, units: bytes) -> bytes:
    """Add the links to archived lite messages, which the replay has not seen."""
    linked = []
    for offset, (position, size, link) in enumerate(UNIT.iter_unpack(units), first_offset):
        previous = None if link else state.lite_topics.kept_link(offset)
        linked.append(UNIT.pack(position, size, link if previous is None else offset - previous))
    return b"".join(linked)


def _count(
    state: ReplicatedState, commands: Iterable[Committed]
) -> tuple[Counter[Queue], Counter[str]]:
    """Count the surviving messages per queue, and the deletions per topic."""
    counts: Counter[Queue] = Counter()
    deletions: Counter[str] = Counter()
    for effect in _replay(state, commands):
        match effect:
            case IndexMessages(topic, queue_id, _first_offset, units):
                counts[topic, queue_id] += len(units) // UNIT.size
            case DropQueues(topic):
                deletions[topic] += 1
                for queue in [key for key in counts if key[0] == topic]:
                    del counts[queue]
    return counts, deletions


def _replay(
    state: ReplicatedState, commands: Iterable[Committed]
) -> Iterator[IndexMessages | DropQueues]:
    """Replay the commands and yield their queue effects. The effects' offsets are meaningless."""
    machine = ReplicatedState()
    # The entry that raised the level may have been trimmed, and later entries may depend on it.
    machine.feature_level.number = state.feature_level.number
    machine.topics.put(map(_with_all_queues, state.topics), 0)
    for command in commands:
        position = state.log_losses.position_of(command.position)
        for effect in _effects(machine, state, command.payload, position):
            if isinstance(effect, IndexMessages | DropQueues):
                yield effect
            elif isinstance(effect, IndexLiteMessages):
                yield IndexMessages(LITE_INDEX, 0, effect.first_offset, effect.units)


def _with_all_queues(config: TopicConfig) -> TopicConfig:
    return evolve(config, read_queues=QUEUES_MAX, write_queues=QUEUES_MAX, attributes=())


def _effects(
    machine: ReplicatedState, state: ReplicatedState, payload: memoryview, position: int
) -> Iterable[Effect]:
    if COMMANDS.get(payload[0]) is CleanUpLiteTopics:
        # Its index offsets could match the wrong messages here. Without it, a re-created lite topic
        # is linked to its predecessor, but readers never follow the link of offset 0.
        return ()
    if COMMANDS.get(payload[0]) is PutTopic:
        put = decode_command(payload)
        assert isinstance(put, PutTopic)
        if put.attribute_changes and put.name in machine.topics:
            # Whether it was declined depends on the earlier attributes, which are unknown.
            machine.topics.put([_with_all_queues(machine.topics.by_name[put.name])], 0)
            return ()
    if payload[0] not in CONDITIONAL_PUT_DECODERS:
        return machine.apply(Committed(0, 0, position, payload)).effects
    return [
        effect
        for messages, start in _accepted_puts(payload, position, state.declined_puts)
        for effect in machine.queues.put(messages, machine.topics, start).effects
    ]


def _accepted_puts(
    payload: memoryview, position: int, declined: DeclinedPuts
) -> Iterable[tuple[PutMessages, int]]:
    """Return the messages that a conditional put stored, and the positions to apply them at."""
    put = CONDITIONAL_PUT_DECODERS[payload[0]](payload)
    if put.messages is None or position in declined:
        return ()
    if isinstance(put, EndTransactions) and declined.any_between(position, position + len(payload)):
        return put.accepted_puts(position, declined)
    return [(put.messages, position + put.messages_at)]
