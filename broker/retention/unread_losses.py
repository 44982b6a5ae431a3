"""Reports the messages that retention deletes before a consumer group has consumed them.

The leader counts these messages before it proposes a trim, because applying the trim advances the
offsets of pop consumers. The losses are reported once the trim is committed.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence

from attrs import define

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.monitoring.events import Events
from dledger_py.broker.monitoring.lag import consumed_topics, consumer_groups
from dledger_py.broker.state.commands.log import QueueStart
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
        """Find the consumer groups of each topic, yielding to other tasks regularly."""
        readers, pacer = defaultdict(list), Pacer()
        for group in consumer_groups(self.broker):
            topics = consumed_topics(self.broker, group)
            for topic in topics:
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

    def report(self, losses: Losses) -> None:
        """Report one event for each topic and consumer group."""
        for (topic, group), count in losses.items():
            self.broker.rates.expired_unread_by_group.of((topic, group)).total += count
            messages = "1 message" if count == 1 else f"{count} messages"
            text = f"retention deleted {messages} of {topic} that {group} had not consumed"
            self.events.report("retention.deleted_unread", group, text, topic=topic, count=count)
