"""Counts what each handler has done."""

from bisect import bisect_left
from typing import Final

from attrs import asdict, define, field, frozen

DURATION_BUCKETS_S: Final = (0.001, 0.005, 0.025, 0.1, 0.5, 1.0, 5.0, 30.0, 120.0, 600.0)
"""The upper bounds of the buckets in `HandlerStatistics.duration_counts`."""


@frozen(kw_only=True)
class HandlerStatistics:
    """What one handler has done since the worker started.

    - `name`, `topic`, `group`, `concurrency`: the function's name and its decorator's arguments.
    - `in_progress`: the calls that are running.
    - `overdue`: the running calls that have timed out or failed, and wait only for a thread.
    - `succeeded`, `retried`, `dead_lettered`: the number of deliveries with each outcome.
    - `postponed`: the deliveries whose handler raised `Postpone`.
    - `released`: the other deliveries that were returned to the broker without counting an attempt.
    - `timed_out`: the calls that exceeded the time limit.
    - `duration_s`: the total duration of the completed calls.
    - `duration_counts`: the number of completed calls in each of `DURATION_BUCKETS_S`, followed by
      the number of longer calls. The counts are not cumulative.
    """

    name: str
    topic: str
    group: str
    concurrency: int
    in_progress: int
    overdue: int
    succeeded: int
    retried: int
    dead_lettered: int
    postponed: int = 0
    released: int = 0
    timed_out: int
    duration_s: float
    duration_counts: tuple[int, ...] = field(converter=tuple)


@frozen(kw_only=True)
class WorkerStatistics:
    """The statistics of a running worker. `handlers` maps each handler's name to its record."""

    handlers: dict[str, HandlerStatistics]


@define(eq=False, kw_only=True)
class Counters:
    """The mutable counterpart of `HandlerStatistics`. Only the event loop changes it."""

    name: str
    topic: str
    group: str
    concurrency: int
    in_progress: int = 0
    overdue: int = 0
    succeeded: int = 0
    retried: int = 0
    dead_lettered: int = 0
    postponed: int = 0
    released: int = 0
    timed_out: int = 0
    duration_s: float = 0.0
    duration_counts: list[int] = field(factory=lambda: [0] * (len(DURATION_BUCKETS_S) + 1))

    def record_duration(self, duration_s: float) -> None:
        self.duration_s += duration_s
        self.duration_counts[bisect_left(DURATION_BUCKETS_S, duration_s)] += 1

    def statistics(self) -> HandlerStatistics:
        return HandlerStatistics(**asdict(self))
