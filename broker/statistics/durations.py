"""Measures the latency of an operation: its maximum, and its distribution over one minute.

The ranges match those of RocketMQ's `putMessageDistributeTime`, which tools parse.

Source: StoreStatsService.java.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from math import inf
from operator import itemgetter
from typing import Final

from attrs import define, field

from dledger_py.runtime.histogram import Histogram

RANGES: Final = (
    ("<=0ms", 1),
    ("0~10ms", 10),
    ("10~50ms", 50),
    ("50~100ms", 100),
    ("100~200ms", 200),
    ("200~500ms", 500),
    ("500ms~1s", 1_000),
    ("1~2s", 2_000),
    ("2~3s", 3_000),
    ("3~4s", 4_000),
    ("4~5s", 5_000),
    ("5~10s", 10_000),
    ("10s~", inf),
)
"""The name and the exclusive upper bound, in ms, of each range."""

BUCKETS_MS: Final = (1, 3, 5, 7, 10, 100, 1_000, 2_000, 3_000)  # buckets of rocketmq_rpc_latency

WINDOW_MS: Final = 60_000
DURATION_MAX_MS: Final = 20_000
"""Durations are capped at this value, to bound the memory used per minute."""


@define(eq=False)
class Durations:
    """Counts durations, in milliseconds, for the current minute and the previous minute."""

    monotonic_ms: Callable[[], int]
    longest_ms: int = 0
    since_start: Histogram = field(factory=lambda: Histogram(BUCKETS_MS))
    _since_ms: int = 0
    _current: dict[int, int] = field(factory=partial(defaultdict, int))
    """The number of operations with each duration."""
    _previous: dict[int, int] = field(factory=dict)

    def add(self, started_ms: int, count: int = 1) -> None:
        """Record the completion of `count` operations that started at `started_ms`."""
        now_ms = self.monotonic_ms()
        duration_ms = now_ms - started_ms
        self.since_start.add(duration_ms, count)
        if duration_ms > self.longest_ms:
            self.longest_ms = duration_ms
        if duration_ms > DURATION_MAX_MS:
            duration_ms = DURATION_MAX_MS
        if now_ms - self._since_ms >= WINDOW_MS:
            self._rotate(now_ms)
        self._current[duration_ms] += count

    def text(self) -> str:
        """Format the distribution for RocketMQ's tools, as in `[<=0ms]:3 [0~10ms]:12 …`."""
        counts = [0] * len(RANGES)
        for duration_ms, count in self._recent_counts().items():
            counts[bisect_right(RANGES, duration_ms, key=itemgetter(1))] += count
        return " ".join(
            f"[{name}]:{count}" for (name, _end), count in zip(RANGES, counts, strict=True)
        )

    def percentile(self, fraction: float) -> int:
        """Return the time in ms within which this fraction of the operations completed.

        Return 0 if there were no operations.
        """
        counts = sorted(self._recent_counts().items())
        threshold = fraction * sum(count for _duration_ms, count in counts)
        cumulative = 0
        for duration_ms, count in counts:
            cumulative += count
            if cumulative >= threshold:
                return duration_ms
        return 0

    def _recent_counts(self) -> dict[int, int]:
        """Return the last full minute's counts. If that minute had none, use the current minute."""
        self._rotate(self.monotonic_ms())
        return self._previous or self._current

    def _rotate(self, now_ms: int) -> None:
        elapsed_ms = now_ms - self._since_ms
        if elapsed_ms >= WINDOW_MS:
            self._previous = self._current if elapsed_ms < 2 * WINDOW_MS else {}
            self._current, self._since_ms = defaultdict(int), now_ms
