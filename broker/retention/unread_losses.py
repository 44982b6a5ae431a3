"""Reports the messages that retention deletes before a consumer group has consumed them.

The leader counts these messages before it proposes a trim, because applying the trim advances the
offsets of pop consumers. The losses are reported once the trim is committed. A message that moves
to the archive is not lost until it expires there.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import structlog
from attrs import define

from dledger_py.broker.clients.current_readers import current_groups, current_topics
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.retention.lite_messages import count_losses
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.state.commands.trims import QueueTrim
from dledger_py.broker.state.names import LITE_INDEX, dead_letter_topic_name
from dledger_py.broker.state.needs import Range, count_within
from dledger_py.monitoring.samples import Yielder
from dledger_py.remoting.commands.offset_ranges import joined, outside

log = structlog.get_logger()

Readers = Mapping[str, Sequence[str]]
"""The consumer groups of each topic."""

Losses = Counter[tuple[str, str]]
"""The number of lost messages for each topic and consumer group."""


class Unread(NamedTuple):
    """The stored messages within a range of a queue that a consumer group has not consumed."""

    group: str
    topic: str
    queue_id: int
    offsets: Range
    messages: int
    deletion_position: int
    """The position at which the topic was last deleted."""


@define(eq=False)
class UnreadLosses:
    """Counts the unread messages that a trim deletes, and reports them as events and metrics."""

    broker: BrokerContext
    events: Events

    async def find_readers(self) -> Readers:
        """Find the consumer groups of each topic's queues, yielding to other tasks regularly."""
        readers, yielder = defaultdict(list), Yielder()
        for group in current_groups(self.broker):
            topics = current_topics(self.broker, group)
            for topic in topics:
                if topic != self.broker.state.groups.options(group).lite_parent:
                    readers[topic].append(group)
            if self._awaits(group, topic := dead_letter_topic_name(group)) and topic not in topics:
                readers[topic].append(group)
            await yielder.step(1 + len(topics))
        return readers

    def _awaits(self, group: str, topic: str) -> bool:
        """Check whether a topic keeps this group's dead letters as unfinished work."""
        state = self.broker.state
        is_own = topic == dead_letter_topic_name(group) and topic in state.topics
        is_kept = self.broker.keeps_unfinished or bool(state.archive.of_topic(topic))
        return is_own and is_kept and state.retention_rule(topic) is None

    def count_trimmed(self, readers: Readers, queues: Iterable[QueueTrim]) -> Losses:
        """Count the unread messages that would leave the log without being archived."""
        losses = Losses()
        for topic, queue_id, first, end, archived in queues:
            gaps = self.broker.state.queues.gaps(topic, queue_id)
            for group in readers.get(topic, ()):
                for unread in self._unread_ranges(group, topic, queue_id, (first, end)):
                    losses[topic, group] += gaps.count(*unread) - count_within(archived, unread)
        return +losses

    def find_unread(self, readers: Readers, ends: Mapping[tuple[str, int], int]) -> list[Unread]:
        """Find the unread messages below an offset in each queue, in the log and in the archive."""
        state = self.broker.state
        return [
            Unread(
                group,
                topic,
                queue_id,
                offsets,
                stored_messages(self.broker, topic, queue_id, offsets),
                state.deletions.position(topic),
            )
            for (topic, queue_id), end in ends.items()
            for group in readers.get(topic, ())
            for offsets in self._unread_ranges(group, topic, queue_id, (0, end))
        ]

    def count_deleted(self, unread: Iterable[Unread]) -> Losses:
        """Count how many of these messages have expired since `find_unread` returned them."""
        state, losses = self.broker.state, Losses()
        for group, topic, queue_id, offsets, messages, deletion_position in unread:
            if state.deletions.position(topic) == deletion_position:
                losses[topic, group] += messages - stored_messages(
                    self.broker, topic, queue_id, offsets
                )
        return +losses

    def _unread_ranges(self, group: str, topic: str, queue_id: int, within: Range) -> list[Range]:
        """Return the offsets that a group has not received, or is yet to acknowledge in order.

        The other messages in flight are never deleted.
        """
        state, (start, end) = self.broker.state, within
        if self._awaits(group, topic):
            return list(outside(state.dead_letter_marks.get(topic, queue_id).handled, within))
        popped = state.pops.get((group, topic, queue_id))
        if popped is None:
            return list(joined([(max(start, state.offsets.get(group, topic, queue_id) or 0), end)]))
        held = ((offset, offset + 1) for offset in popped.order.held if start <= offset < end)
        # Only the records show which of the passed messages belong to deferred keys.
        unread = min(popped.order.deferred.values(), default=popped.next_offset)
        return list(joined([*held, (max(start, unread), end)]))

    async def count_lite(self, position: int) -> Losses:
        """Count the messages that lite groups would lose if the log started at `position`."""
        broker = self.broker
        if not broker.state.lite_topics.count:
            return Losses()
        position = broker.state.log_losses.position_of(position)
        return await count_losses(broker, broker.queues.first_at(LITE_INDEX, 0, position))

    def announce(self, losses: Losses, unread: Iterable[Unread]) -> None:
        """Log what a command may delete, because a leader that fails cannot report the outcome."""
        counts = Losses(losses)
        for item in unread:
            counts[item.topic, item.group] += item.messages
        for (topic, group), count in (+counts).items():
            log.info("retention.deleting_unread", topic=topic, group=group, count_max=count)

    def report(self, losses: Losses) -> None:
        """Report one event for each topic and consumer group."""
        for (topic, group), count in losses.items():
            self.broker.rates.expired_unread_by_group.of((topic, group)).total += count
            messages = "1 message" if count == 1 else f"{count} messages"
            text = f"retention deleted {messages} of {topic} that {group} had not consumed"
            self.events.report("retention.deleted_unread", group, text, topic=topic, count=count)
