"""Counts the messages in a consumer group's retry or dead-letter topic by their original topic."""

from collections import Counter
from collections.abc import Hashable, Sequence

from attrs import define, field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.message_states.summaries import Properties, Stretch, Summaries
from dledger_py.broker.store.units import Units
from dledger_py.remoting.wire import properties as props


@frozen
class Origins:
    """The number of messages from each original topic, and the offset of the first of them."""

    counts: Counter[str] = field(factory=Counter)
    first_offsets: dict[str, int] = field(factory=dict)

    def __add__(self, later: "Origins") -> "Origins":
        return Origins(self.counts + later.counts, later.first_offsets | self.first_offsets)


@define(eq=False)
class CopiedMessages:
    """Finds the original topics of retries and dead letters."""

    broker: BrokerContext
    summaries: Summaries[Origins] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.summaries = Summaries(self.broker, self._summarise)

    async def count(
        self, name: Hashable, stretch: Stretch, deadline: float
    ) -> tuple[Origins, bool]:
        """Return the origins of a stretch, and whether all its messages have been read.

        The origin is empty for a message that has not been read, or whose topic does not exist.
        """
        summaries, end = await self.summaries.of(name, stretch, deadline)
        gaps = self.broker.state.queues.gaps(*stretch[:2])
        unread = sum(gaps.count(*part) for part in stretch._replace(first=end).parts())
        total = Origins(Counter({"": unread}), {"": end}) if unread else Origins()
        for summary in reversed(summaries):
            total.counts.update(summary.counts)
            total.first_offsets.update(summary.first_offsets)
        return total, not unread

    def _summarise(self, units: Units, messages: Sequence[Properties]) -> Origins:
        origins, topics = Origins(), self.broker.state.topics
        for offset, message in zip(units.offsets, messages, strict=False):
            origin = message.get(props.RETRY_TOPIC, "")
            origin = origin if origin in topics else ""
            origins.counts[origin] += 1
            origins.first_offsets.setdefault(origin, offset)
        return origins
