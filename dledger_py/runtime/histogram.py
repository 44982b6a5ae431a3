"""Counts measurements in buckets, for statistics records."""

from bisect import bisect_left
from typing import Final

from attrs import frozen

DURATIONS_S: Final = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 10)


@frozen(kw_only=True)
class Distribution:
    """A snapshot of a histogram: the number of values in each bucket, and the sum of all values."""

    bounds: tuple[float, ...]
    """The inclusive upper bound of each bucket except the last, which is unbounded."""
    counts: tuple[int, ...]
    total: float


class Histogram:
    """Counts values in buckets. Only one thread at a time may add values."""

    def __init__(self, bounds: tuple[float, ...] = DURATIONS_S) -> None:
        self._bounds = bounds
        self._counts = [0] * (len(bounds) + 1)
        self._total = 0.0

    def add(self, value: float, count: int = 1) -> None:
        self._counts[bisect_left(self._bounds, value)] += count
        self._total += value * count

    def statistics(self) -> Distribution:
        return Distribution(bounds=self._bounds, counts=tuple(self._counts), total=self._total)
