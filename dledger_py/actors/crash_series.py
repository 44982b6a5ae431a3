"""Decides from a task's crashes how long it pauses, and whether it counts as failing.

A task is *failing* from its third crash in a series until the series ends, which it does after
`RECOVERY_S` without a crash. If a failing task recovers and then crashes again within a day, the
new series needs four times as long to end.
"""

from math import inf
from typing import Final

import trio
from attrs import define, field

FIRST_PAUSE_S: Final = 0.1
LONGEST_PAUSE_S: Final = 30.0
"""A chore that always crashes logs two tracebacks a minute."""

FAILING_CRASHES: Final = 3
RECOVERY_S: Final = 300.0
"""This is longer than the interval at which any chore repeats its work, and long enough for
monitoring to notice a chore whose crashes have stopped because its member no longer leads.
"""

RELAPSE_FACTOR: Final = 4
RECOVERY_MAX_S: Final = 86_400.0
"""A chore that crashes only on a leader seems to recover as soon as its member has handed over.
With a fixed recovery time, such a fault would move leadership around at that interval for ever.
"""


@define(eq=False)
class CrashSeries:
    """The latest series of one task's crashes."""

    _crashes: int = field(default=0, init=False)
    _recovered_at: float = field(default=-inf, init=False)
    _recovery_s: float = field(factory=lambda: RECOVERY_S, init=False)

    @property
    def is_failing(self) -> bool:
        return self._crashes >= FAILING_CRASHES and trio.current_time() < self._recovered_at

    @property
    def pause_s(self) -> float:
        """How long to wait after the latest crash."""
        doublings = min(self._crashes - 1, 16)  # This only keeps the number small.
        return min(FIRST_PAUSE_S * (1 << doublings), LONGEST_PAUSE_S)

    def record_crash(self) -> None:
        now = trio.current_time()
        if now >= self._recovered_at:
            was_failing = self._crashes >= FAILING_CRASHES
            is_relapse = was_failing and now < self._recovered_at + RECOVERY_MAX_S
            longer_s = min(RELAPSE_FACTOR * self._recovery_s, RECOVERY_MAX_S)
            self._crashes, self._recovery_s = 0, longer_s if is_relapse else RECOVERY_S
        self._crashes += 1
        self._recovered_at = now + self._recovery_s
