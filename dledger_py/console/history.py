"""Stores the last 15 minutes of rate and lag samples in bounded memory."""

from array import array
from bisect import bisect_left
from typing import Final

from attrs import define, field

from dledger_py.admin import GroupProgress, QueueLag
from dledger_py.console.summaries import GroupSummary
from dledger_py.console.timeline import Timeline

RETENTION_S: Final = 900
SAMPLE_INTERVAL_S: Final = 5
# Each sample of a consumer group requires four requests to every broker group.
GROUPS_MAX: Final = 8
QUEUES_MAX: Final = 50  # This many queues fit on one page.


class Series:
    """A series of values with monotonic timestamps.

    Stored values are about one sampling interval apart. A new value is normally appended, but it
    replaces the last value if the last two are less than one interval apart.
    """

    def __init__(self) -> None:
        self.times_s = array("d")
        self.values = array("d")

    def add(self, at_s: float, value: float) -> None:
        if len(self.times_s) > 1 and self.times_s[-1] - self.times_s[-2] < SAMPLE_INTERVAL_S - 1:
            del self.times_s[-1], self.values[-1]
        expired_count = bisect_left(self.times_s, at_s - RETENTION_S)
        del self.times_s[:expired_count], self.values[:expired_count]
        self.times_s.append(at_s)
        self.values.append(value)


def largest_first(progress: GroupProgress) -> list[QueueLag]:
    """Return the queues other than empty levels, by descending lag if they exceed one page."""
    listed = (queue for queue in progress.queues if not queue.is_empty_level)
    queues = sorted(listed, key=lambda queue: queue.topic.startswith("%"))
    return queues if len(queues) <= QUEUES_MAX else sorted(queues, key=lambda queue: -queue.lag)


@define(eq=False)
class LagHistory:
    """A consumer group's waiting messages, and the offset lag of its most lagging queues."""

    total: Series = field(factory=Series)
    _queues: dict[tuple[str, str, int], Series] = field(factory=dict)

    def add(self, at_s: float, summary: GroupSummary) -> None:
        self.total.add(at_s, max(0, summary.waiting))
        series_by_queue = {}
        for queue in largest_first(summary.progress)[:QUEUES_MAX]:
            series = series_by_queue[queue.topic, queue.broker_name, queue.queue_id] = self.of(
                queue
            )
            series.add(at_s, max(0, queue.lag))
        self._queues = series_by_queue

    def of(self, queue: QueueLag) -> Series:
        return self._queues.get((queue.topic, queue.broker_name, queue.queue_id)) or Series()


@define(eq=False)
class History:
    """The samples that were collected for one user."""

    stored: Series = field(factory=Series)
    delivered: Series = field(factory=Series)
    lags: dict[str, LagHistory] = field(factory=dict)
    timelines: dict[str, Timeline] = field(factory=dict)
    """The timeline of each broker group."""

    def watch(self, group: str) -> LagHistory:
        """Start sampling this consumer group.

        If there are too many groups, the least recently viewed group is evicted.
        """
        self.lags[group] = self.lags.pop(group, LagHistory())
        if len(self.lags) > GROUPS_MAX:
            del self.lags[next(iter(self.lags))]
        return self.lags[group]
