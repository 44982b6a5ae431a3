"""Counts this member's traffic, as totals and as rates over the last 10, 60 and 600 seconds.

The meters for individual topics and consumer groups cover only ten seconds, and are dropped after
being idle for that long. Their memory use therefore depends on the number of active topics and
groups rather than on the total number. These meters also feed the counts for the last minute, hour
and day (see `histories`).
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.statistics.histories import (
    HISTORY_UPDATE_S,
    TrafficHistories,
    TrafficWindows,
)
from dledger_py.broker.statistics.totals import Totals
from dledger_py.limits import ReachedLimits
from dledger_py.runtime.histogram import Histogram

WINDOWS_S = (10, 60, 600)
# The bucket bounds of the metric rocketmq_message_size.
SIZE_BUCKETS_BYTES = (1 << 10, 4 << 10, 512 << 10, 1 << 20, 2 << 20, 4 << 20)


@define(eq=False)
class Meter:
    """A counter that keeps one sample per second for the length of its longest window."""

    total: int = 0
    window_s: int = WINDOWS_S[-1]
    added_to_history: int = 0
    """The part of the total that has been added to a `TrafficHistory`."""
    added_to_totals: int = 0
    """The part of the total that has been added to the `Totals`."""
    _samples: deque[tuple[int, int]] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._samples = deque(maxlen=self.window_s + 1)

    @property
    def idle(self) -> bool:
        """Whether the total was unchanged during the entire window."""
        samples = self._samples
        return len(samples) == samples.maxlen and samples[0][1] == self.total

    def sample(self, now_s: int) -> None:
        """Record the current total. Call this about once per second."""
        self._samples.append((now_s, self.total))

    def per_second(self, window_s: int) -> float:
        """Return the mean rate over the last `window_s` seconds, or 0.0 until two samples exist."""
        if len(self._samples) < 2:
            return 0.0
        end_s, end = self._samples[-1]
        old_enough = (sample for sample in reversed(self._samples) if end_s - sample[0] >= window_s)
        start_s, start = next(old_enough, self._samples[0])
        return (end - start) / (end_s - start_s) if end_s > start_s else 0.0

    def text(self) -> str:
        """Format the three rates as RocketMQ's tools print them, as in `12.3 11.9 10.0`."""
        return " ".join(f"{self.per_second(window):.1f}" for window in WINDOWS_S)


class _Meters[KeyT](IndexedDict[KeyT, Meter]):
    """A dictionary that creates the meter for a key on first use."""

    def __missing__(self, key: KeyT) -> Meter:
        meter = self[key] = Meter(window_s=WINDOWS_S[0])
        return meter


@define(eq=False)
class Tally[KeyT]:
    """Counts traffic per key, with meters for active keys, one-day histories, and totals."""

    meters: _Meters[KeyT] = field(factory=_Meters)
    totals: Totals[KeyT] = field(factory=Totals)
    """The totals since startup. Call `update_totals` to bring them up to date."""
    histories: TrafficHistories[KeyT] = field(factory=TrafficHistories)
    _now_s: int = 0

    def of(self, key: KeyT) -> Meter:
        """Return the meter for a key, creating it if necessary."""
        return self.meters[key]

    def recent(self, key: KeyT) -> TrafficWindows | None:
        """Return the recent traffic of a key, or None if it has been idle for a day."""
        return self.histories.recent(key, self._now_s)

    def update_totals(self, keys: Iterable[KeyT]) -> None:
        """Add the new traffic of these keys to the totals."""
        for key in keys:
            meter = self.meters.get(key)
            if meter is not None and meter.total != meter.added_to_totals:
                self.totals.add(key, meter.total - meter.added_to_totals)
                meter.added_to_totals = meter.total

    def sample_steps(self, now_s: int) -> Iterator[None]:
        """Sample the meters, yielding after each one. Update the histories once per slot."""
        new_slot = now_s // HISTORY_UPDATE_S != self._now_s // HISTORY_UPDATE_S
        self._now_s = now_s
        for key in tuple(self.meters):
            if (meter := self.meters.get(key)) is None:
                continue  # The key was deleted between two steps.
            if new_slot:
                _update_history(self.histories, key, meter, now_s)
                self.update_totals((key,))
            meter.sample(now_s)
            if meter.idle:  # The history already includes all of this meter's traffic.
                del self.meters[key]
            yield
        yield from self.histories.sweep_steps(now_s)

    def forget(self, position: int, name: str) -> None:
        """Remove all counts whose key contains `name` at index `position`."""
        self.meters.remove_with(position, name)
        self.histories.forget(position, name)
        self.totals.forget(position, name)


@define
class DailyBaselines:
    """A meter's total at the start of today and at the start of yesterday."""

    yesterday: int = 0
    today: int = 0


@define(eq=False)
class Rates:
    """The meters of one member."""

    names_max: int = 0
    """The maximum number of keys that get separate totals."""
    limits: ReachedLimits = field(factory=ReachedLimits)
    put: Meter = field(factory=Meter)  # messages stored for this member's clients
    put_bytes: Meter = field(factory=Meter)
    put_refused: Meter = field(factory=Meter)
    put_duplicates: Meter = field(factory=Meter)  # resent messages that were not stored again
    delivered: Meter = field(factory=Meter)  # messages delivered
    delivered_bytes: Meter = field(factory=Meter)
    logged_bytes: Meter = field(factory=Meter)  # growth of this member's log
    pulls_found: Meter = field(factory=Meter)
    pulls_missed: Meter = field(factory=Meter)
    transactions_committed: Meter = field(factory=Meter)  # while this member was the leader
    transactions_rolled_back: Meter = field(factory=Meter)
    transactions_expired: Meter = field(factory=Meter)
    transaction_checks: Meter = field(factory=Meter)
    put_by_topic: Tally[str] = field(factory=Tally)
    put_bytes_by_topic: Tally[str] = field(factory=Tally)
    delivered_by_group: Tally[tuple[str, str]] = field(factory=Tally)  # (topic, group)
    delivered_bytes_by_group: Tally[tuple[str, str]] = field(factory=Tally)
    sent_back_by_group: Tally[tuple[str, str]] = field(factory=Tally)
    dead_letters_by_group: Tally[tuple[str, str]] = field(factory=Tally)
    committed_by_topic: Tally[str] = field(factory=Tally)
    rolled_back_by_topic: Tally[str] = field(factory=Tally)
    sizes: Histogram = field(factory=lambda: Histogram(SIZE_BUCKETS_BYTES))
    """A histogram of body sizes. Each message in a batch counts as the batch's mean size."""
    stored_baselines: DailyBaselines = field(factory=DailyBaselines)
    delivered_baselines: DailyBaselines = field(factory=DailyBaselines)
    expired_unread_by_group: Tally[tuple[str, str]] = field(factory=Tally)
    """Messages that retention deleted before the group had consumed them."""
    longest_read_ms: int = 0
    """The duration of the slowest disk read for a pull. Cached reads take under a millisecond."""
    _histories: TrafficHistories[str] = field(factory=TrafficHistories)
    _now_s: int = 0
    _day: tuple[int, ...] = ()

    def __attrs_post_init__(self) -> None:
        for tally in self._tallies():
            tally.totals.names_max = self.names_max
            tally.histories.limits = self.limits

    def stored(self, topic: str, messages: int, size: int) -> None:
        """Count messages that were stored in a topic. `size` is the total size of their bodies."""
        self.stored_all(((topic, messages, size),))

    def stored_all(self, runs: Iterable[tuple[str, int, int]]) -> None:
        """Like `stored`, for several rows of (topic, message count, total body size)."""
        counts, sizes = self.put_by_topic.meters, self.put_bytes_by_topic.meters
        add_size = self.sizes.add
        for topic, messages, size in runs:
            counts[topic].total += messages
            sizes[topic].total += size
            # A transactional message is counted when it is committed.
            if messages and topic != HALF_TOPIC:
                add_size(size / messages, messages)

    def count_delivered(self, topic: str, group: str, messages: int, size: int) -> None:
        """Count messages that were delivered to a group. `size` is the size of the response."""
        self.delivered.total += messages
        self.delivered_bytes.total += size
        self.delivered_by_group.of((topic, group)).total += messages
        self.delivered_bytes_by_group.of((topic, group)).total += size

    def sample_steps(self, now_s: int) -> Iterator[None]:
        """Sample the meters. Run this generator about once per second.

        It yields after each topic or group, so that other tasks can run between the steps.
        """
        # Only the totals of the other meters are read, so they need no samples.
        for meter in (
            self.put,
            self.delivered,
            self.logged_bytes,
            self.pulls_found,
            self.pulls_missed,
        ):
            meter.sample(now_s)
        if now_s // HISTORY_UPDATE_S != self._now_s // HISTORY_UPDATE_S:
            for name, meter in (("put", self.put), ("got", self.delivered)):
                _update_history(self._histories, name, meter, now_s)
        self._now_s = now_s
        for tally in self._tallies():
            yield from tally.sample_steps(now_s)

    def set_date(self, day: tuple[int, ...]) -> None:
        """Set the broker's local date, and record the current totals if the date has changed.

        Tools use these baselines to show today's and yesterday's traffic.
        """
        if self._day and day != self._day:
            for baselines, meter in (
                (self.stored_baselines, self.put),
                (self.delivered_baselines, self.delivered),
            ):
                baselines.yesterday, baselines.today = baselines.today, meter.total
        self._day = day

    def recent_stored(self) -> TrafficWindows:
        """Return the messages stored for this member's clients in the last minute, hour and day."""
        return self._histories.recent("put", self._now_s) or TrafficWindows()

    def recent_delivered(self) -> TrafficWindows:
        """Return the messages delivered in the last minute, hour and day."""
        return self._histories.recent("got", self._now_s) or TrafficWindows()

    def forget_topic(self, name: str) -> None:
        """Remove the counts of a deleted topic."""
        for tally in self._tallies():
            tally.forget(0, name)

    def forget_group(self, name: str) -> None:
        """Remove the counts of a deleted consumer group."""
        for by_group in self._by_group():
            by_group.forget(1, name)

    def _by_topic(self) -> tuple[Tally[str], ...]:
        return (
            self.put_by_topic,
            self.put_bytes_by_topic,
            self.committed_by_topic,
            self.rolled_back_by_topic,
        )

    def _by_group(self) -> tuple[Tally[tuple[str, str]], ...]:
        return (
            self.delivered_by_group,
            self.delivered_bytes_by_group,
            self.sent_back_by_group,
            self.dead_letters_by_group,
            self.expired_unread_by_group,
        )

    def _tallies(self) -> tuple[Tally[Any], ...]:
        return *self._by_topic(), *self._by_group()


def _update_history[KeyT](
    histories: TrafficHistories[KeyT], key: KeyT, meter: Meter, now_s: int
) -> None:
    if meter.total != meter.added_to_history:
        histories.add(key, meter.total - meter.added_to_history, now_s)
        meter.added_to_history = meter.total
