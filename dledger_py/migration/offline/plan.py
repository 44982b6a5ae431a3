"""Builds the replicated state of the imported group, apart from its messages.

Applying the imported entries to this state gives the state of the group's first snapshot.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from attrs import evolve, frozen

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state import feature_level, names
from dledger_py.broker.state.commands.pops import PopMessages
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.put_messages import MESSAGE
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.broker.state.topics import QUEUES_MAX, TopicConfig, standard_topics
from dledger_py.migration.metadata import Metadata
from dledger_py.migration.offline.queue_history import SIZE_BYTES
from dledger_py.migration.offline.selection import Selection
from dledger_py.migration.pending import PendingSummary
from dledger_py.remoting.commands.lite import split_lite_queue_name

OffsetKey = tuple[str, str, int]
"""(consumer group, topic, queue id)."""

QUEUE_OVERHEAD_BYTES: Final = 3 * 4096  # A queue needs a file and up to two directories.
ENTRY_OVERHEAD_DIVISOR: Final = 32
"""Entry headers, queue tables and the key index add up to about this fraction of the records."""
FIXED_OVERHEAD_BYTES: Final = 1 << 20


@frozen(kw_only=True)
class Plan:
    """Everything that the copy needs to know."""

    selection: Selection
    metadata: Metadata
    pending: PendingSummary
    topics: Mapping[str, TopicConfig]
    offsets: Mapping[OffsetKey, int]
    moved_offsets: Mapping[OffsetKey, int]
    """Apache's value of each consumer offset that had to be changed."""
    now_ms: int

    @property
    def messages(self) -> int:
        return sum(map(len, self.selection.ranges.values()))

    @property
    def message_bytes(self) -> int:
        return sum(history.counters[SIZE_BYTES] for history in self.selection.histories.values())

    @property
    def member_bytes(self) -> int:
        """An estimate of the size of one member's data directory."""
        record_bytes = self.message_bytes + self.pending.record_bytes
        return (
            record_bytes
            + record_bytes // ENTRY_OVERHEAD_DIVISOR
            + self.messages * (MESSAGE.size + UNIT.size)
            + len(self.selection.histories) * QUEUE_OVERHEAD_BYTES
            + FIXED_OVERHEAD_BYTES
        )

    def pop_commands(self) -> Iterator[PopMessages]:
        """Yield the commands that put the unacknowledged messages in flight.

        A renumbered queue gets none, so its consumers resume at the first unacknowledged message.
        """
        for command in self.pending.commands:
            pops = tuple(
                pop
                for pop in command.pops
                if not any(
                    self.selection.is_renumbered((c.topic, c.queue_id)) for c in pop.lease_requests
                )
            )
            if pops:
                yield evolve(command, pops=pops)

    def initial_state(self) -> ReplicatedState:
        """Return the state before the first entry.

        A topic that has messages beyond its queue count is enlarged until `finish_state`.
        """
        state = ReplicatedState()
        state.feature_level.number = feature_level.HIGHEST
        topics = dict(self.topics)
        for topic, queue_id in self.selection.histories:
            if queue_id >= topics[topic].queues:
                topics[topic] = evolve(topics[topic], read_queues=queue_id + 1)
        state.topics.put(topics.values(), self.now_ms)
        state.groups.put(self.metadata.groups.values(), self.now_ms)
        state.queues.begin_at({queue: run.start for queue, run in self.selection.ranges.items()})
        for key, offset in self.offsets.items():
            state.offsets.put(*key, offset)
        for (topic, group), mode in self.metadata.request_modes.items():
            state.request_modes.put(topic, group, mode)
        for user in self.metadata.users:
            state.users.put(user)
        return state

    def finish_state(self, state: ReplicatedState) -> None:
        """Make the changes that must follow the messages."""
        state.topics.put(self.topics.values(), self.now_ms)
        for (group, topic, _queue_id), offset in self.metadata.offsets.items():
            parent, name = split_lite_queue_name(topic) or ("", "")
            row = state.lite_topics.get(parent, name)
            history = self.selection.lite_topics.get((parent, name))
            if row is not None and history is not None:
                consumed = history.consumed_count(offset)
                state.lite_topics.put_offset(group, parent, name, min(consumed, row.next_offset))


def importable_topics(metadata: Metadata, cluster: str, broker: str) -> dict[str, TopicConfig]:
    """Return the store's topics, and the standard topics to which applications can send."""
    standard = {
        topic.name: topic
        for topic in standard_topics(cluster, broker, auto_create=False, trace=False)
        if names.producers_may_send(topic.name)
        and not topic.name.startswith(names.SYSTEM_TOPIC_PREFIX)
    }
    return standard | dict(metadata.topics)


def make_plan(
    selection: Selection,
    metadata: Metadata,
    pending: PendingSummary,
    *,
    cluster: str,
    broker: str,
    now_ms: int,
) -> Plan:
    """Combine the results of the survey."""
    topics = {topic.name: topic for topic in pending.topics}
    topics |= importable_topics(metadata, cluster, broker)
    offsets, moved_offsets = {}, {}
    for key, offset in {**metadata.offsets, **pending.offsets}.items():
        _group, topic, queue_id = key
        if topic in topics and queue_id < QUEUES_MAX:
            offsets[key] = selection.new_offset((topic, queue_id), offset)
            if offsets[key] != offset:
                moved_offsets[key] = offset
    for config in standard_topics(cluster, broker):
        if config.name in DELAY_TOPICS or config.name == names.HALF_TOPIC:
            topics[config.name] = config
    return Plan(
        selection=selection,
        metadata=metadata,
        pending=pending,
        topics=topics,
        offsets=offsets,
        moved_offsets=moved_offsets,
        now_ms=now_ms,
    )
