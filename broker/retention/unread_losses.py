"""Reports the messages that retention deletes before a consumer group has consumed them.

The leader counts these messages before it proposes a trim, because applying the trim advances the
offsets of pop consumers. The losses are reported once the trim is committed.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.monitoring import lite_progress
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.monitoring.lag import consumed_topics, consumer_groups
from dledger_py.broker.state.commands.log import QueueStart
from dledger_py.broker.state.lite_topics import LiteTopic
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.monitoring.samples import Pacer

Readers = Mapping[str, Sequence[str]]
"""The consumer groups of each topic."""

Losses = Counter[tuple[str, str]]
"""The number of lost messages for each topic and consumer group."""


@define(eq=False)
class UnreadLosses:
    """Counts the unread messages that a trim deletes, and reports them as events and metrics."""

    broker: BrokerContext
    events: Events

    async def find_readers(self) -> Readers:
        """Find the consumer groups of each topic's queues, yielding to other tasks regularly."""
        readers, pacer = defaultdict(list), Pacer()
        for group in consumer_groups(self.broker):
            topics = consumed_topics(self.broker, group)
            for topic in topics:
                if topic != self.broker.state.groups.options(group).lite_parent:
                    readers[topic].append(group)
            await pacer.step(1 + len(topics))
        return readers

    def count(self, readers: Readers, starts: Iterable[QueueStart]) -> Losses:
        """Count the messages that consumer groups would lose if the queues started at `starts`."""
        state, losses = self.broker.state, Losses()
        for topic, queue_id, first_kept in starts:
            first_stored = state.queues.min_offset(topic, queue_id)
            for group in readers.get(topic, ()):
                first_unread = max(state.offsets.get(group, topic, queue_id) or 0, first_stored)
                if first_unread < first_kept:
                    losses[topic, group] += first_kept - first_unread
        return losses

    async def count_lite(self, position: int) -> Losses:
        """Count the messages that lite groups would lose if the log started at `position`."""
        broker, state, losses = self.broker, self.broker.state, Losses()
        first_stored = state.queues.min_offset(LITE_INDEX, 0)
        if not state.lite_topics.count:
            return losses
        first_kept = broker.queues.first_at(LITE_INDEX, 0, position)

        def visit(parent: str, groups: Sequence[str], _name: str, row: LiteTopic) -> int:
            if row.queue_id >= first_kept or row.last_index_offset < first_stored:
                return 0
            start = broker.lite_index.offset_at(row, first_stored)
            end = broker.lite_index.offset_at(row, first_kept)
            for group in groups:
                unread = end - max(start, lite_progress.offset_in(state, group, parent, row))
                if unread > 0:
                    losses[parent, group] += unread
            is_whole = row.queue_id >= first_stored and row.last_index_offset < first_kept
            return len(groups) if is_whole else lite_progress.LOOKUP_STEPS

        for parent, groups in lite_progress.lite_groups(state).items():
            lagging = [group for group in groups if state.lite_topics.lag(group, parent)]
            if lagging and first_kept > first_stored:
                await lite_progress.scan_lite_topics(state, parent, partial(visit, parent, lagging))
        return losses

    def report(self, losses: Losses) -> None:
        """Report one event for each topic and consumer group."""
        for (topic, group), count in losses.items():
            self.broker.rates.expired_unread_by_group.of((topic, group)).total += count
            messages = "1 message" if count == 1 else f"{count} messages"
            text = f"retention deleted {messages} of {topic} that {group} had not consumed"
            self.events.report("retention.deleted_unread", group, text, topic=topic, count=count)
