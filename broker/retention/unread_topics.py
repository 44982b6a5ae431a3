"""Finds the topics whose messages wait for a first reader, so that `dledger health` can name them.

Such a topic is usually misspelt, or its consumer has not been deployed yet. However, a producer may
also have declared that its messages are broadcasts. The survey looks for that declaration in the
topic's newest message, so that the send path needs no check.

See also: `unfinished` keeps the messages, and `state.unread_topics` has the exceptions.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from math import inf
from typing import Final

import trio
from attrs import define, field

from dledger_py.broker.clients.current_readers import awaited_offsets
from dledger_py.broker.clients.group_use import record_broadcasts
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.state.names import is_retry_topic
from dledger_py.broker.state.needs import Range
from dledger_py.broker.store.queue_scans import read_records
from dledger_py.monitoring.samples import Yielder
from dledger_py.monitoring.unread_topics import UnreadTopic, UnreadTopicsReport
from dledger_py.remoting.router import Refused
from dledger_py.remoting.wire import properties as props
from dledger_py.values.similar_names import similar_names

SURVEY_INTERVAL_MS: Final = 30_000  # A survey visits every topic that has messages.

PATIENCE_MS: Final = 60_000
"""How long messages wait before their topic is named. Applications start in any order."""

NAMED_MAX: Final = 10  # A longer list would hide the other findings of `dledger health`.
CANDIDATES_MAX: Final = 1000
"""How many topics are searched for a similar name. The search runs on the event loop."""


@define(eq=False)
class UnreadTopicSurvey:
    """Keeps `BrokerContext.unread_topics` up to date on the leader."""

    broker: BrokerContext
    _surveyed_ms: float = field(default=-inf, init=False)
    _counts: Counter[str] = field(factory=Counter, init=False)
    """The number of waiting messages that the last survey found in each unread topic."""

    async def run_if_due(self) -> None:
        """Survey the topics, unless that was done recently."""
        broker = self.broker
        if abs(broker.now_ms() - self._surveyed_ms) < SURVEY_INTERVAL_MS:
            return
        self._surveyed_ms = broker.now_ms()
        self._counts = await self._count_messages() if broker.keeps_unfinished else Counter()
        overdue: list[str] = []
        for topic, _count in self._counts.most_common():
            if len(overdue) > NAMED_MAX:
                break
            if await self._has_waited(topic):
                overdue.append(topic)
        subscribed = self._subscribed_topics() if overdue else []
        topics = [await self._describe(topic, subscribed) for topic in overdue[:NAMED_MAX]]
        broker.unread_topics = UnreadTopicsReport(
            topics=tuple(topics), has_more=len(overdue) > NAMED_MAX
        )

    async def _count_messages(self) -> Counter[str]:
        """Count the waiting messages of each topic, and record the topics that are broadcasts."""
        counts, broadcasts, yielder = Counter[str](), [], Yielder()
        for topic in list(self.broker.state.queues.by_topic):
            await yielder.step(10)
            ranges = self._waiting_ranges(topic)
            count = sum(stored_messages(self.broker, topic, *item) for item in ranges.items())
            if not count:
                continue
            with suppress(Refused):  # The next survey tries to read the message again.
                if count != self._counts[topic] and await self._is_broadcast(topic, ranges):
                    broadcasts.append(topic)
                else:
                    counts[topic] = count
        record_broadcasts(self.broker, broadcasts)
        return counts

    def _waiting_ranges(self, topic: str) -> dict[int, Range]:
        """Return the offsets that wait for a first reader, in each queue that has any."""
        state, offsets = self.broker.state, awaited_offsets(self.broker, topic)
        if offsets is None or state.retention_rule(topic) is not None:
            return {}
        ranges = {}
        for queue_id, end in state.queues.ends(topic).items():
            first = max(offsets[queue_id], state.first_readable_offset(topic, queue_id))
            if first < end:
                ranges[queue_id] = first, end
        return ranges

    async def _is_broadcast(self, topic: str, ranges: Mapping[int, Range]) -> bool:
        queue_id, (_first, end) = min(ranges.items())
        records, _next_offset = await read_records(self.broker, topic, queue_id, end - 1, end)
        return any(record.property(props.BROADCAST) == "true" for record in records)

    async def _has_waited(self, topic: str) -> bool:
        """Check whether a topic's first waiting message is older than `PATIENCE_MS`."""
        for queue_id, (first, _end) in self._waiting_ranges(topic).items():
            await trio.lowlevel.checkpoint()
            with suppress(Refused):
                stored_ms = await self.broker.stored_times.of(topic, queue_id, first)
                if stored_ms is not None and stored_ms <= self.broker.now_ms() - PATIENCE_MS:
                    return True
        return False

    async def _describe(self, topic: str, subscribed: Sequence[str]) -> UnreadTopic:
        await trio.lowlevel.checkpoint()
        # A misspelt name is close to the right one in alphabetical order, unless it starts wrong.
        start = max(0, bisect_left(subscribed, topic) - CANDIDATES_MAX // 2)
        similar = similar_names(topic, subscribed[start : start + CANDIDATES_MAX])
        return UnreadTopic(topic=topic, messages=self._counts[topic], similar=tuple(similar))

    def _subscribed_topics(self) -> list[str]:
        """Return the topics that have a reader, or would have one if they existed, sorted."""
        state = self.broker.state
        topics = {topic for _group, topic in state.subscribers.by_pair}
        for group in state.groups.names():
            topics.update(state.offsets.topics_of(group))
        return sorted(topic for topic in topics if not is_retry_topic(topic))
