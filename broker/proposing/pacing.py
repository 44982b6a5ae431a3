"""Decides when the batched requests start their replication round.

A *round* is one append to the followers and one sync on every member. It costs as much CPU time as
a hundred messages, however few it contains, so a busy leader must make its rounds large. A lone
request must not wait, however. The pacer therefore estimates how many requests the clients keep in
flight, from the size of the last round and the number of requests that arrived during it. The next
round starts when any of the following is true:

- No round is in flight, and most of the expected requests have arrived. A request to an idle leader
  always meets this condition.
- The batched requests have waited for `WAIT_MAX_NS`, and fewer than `ROUNDS_IN_FLIGHT_MAX` rounds
  are in flight. Rounds therefore overlap if the network or the disk is slow.

See also: `docs/decisions/replication-rounds.md` has the measurements.
"""

import os
from collections.abc import Callable
from math import inf
from typing import Final

from attrs import define, field

ROUNDS_IN_FLIGHT_MAX: Final = 4
"""One round for each stage (the leader's write, the followers' writes, and the acknowledgement),
plus one spare.
"""

WAIT_MAX_NS: Final = int(float(os.environ.get("X_WAIT", 5)) * 1e6)
"""The longest time that requests wait for others to share their round."""

TIMER_MIN_S: Final = 0.001  # This is the resolution of the event loop's timers.

EXPECTED_SHARE: Final = float(os.environ.get("X_SHARE", 0.75))
"""The share of the expected requests that is enough to start a round."""

EXPECTED_MIN: Final = 8
"""If fewer requests than this are expected, the load is light and no request waits for others."""


@define(eq=False)
class Pacer:
    """Tracks the rounds in flight and the recent load."""

    _monotonic_ns: Callable[[], int]
    rounds_in_flight: int = field(default=0, init=False)
    due_ns: int = field(default=0, init=False)
    """The time until which the batched requests may wait, or 0 if no request is waiting."""
    _target: float = field(default=0, init=False)
    """The number of requests that starts a round early."""
    _target_until_ns: int = field(default=0, init=False)

    def is_due(self, waiting: int) -> bool:
        """Check whether a round should start for `waiting` requests, which must be at least one."""
        in_flight = self.rounds_in_flight
        if not in_flight and waiting >= self._target:
            return True
        now_ns = self._monotonic_ns()
        if not in_flight and now_ns >= self._target_until_ns:
            return True
        if not self.due_ns:
            self.due_ns = now_ns + WAIT_MAX_NS
        return now_ns >= self.due_ns and in_flight < ROUNDS_IN_FLIGHT_MAX

    def remaining_s(self) -> float:
        """Return the time until `is_due` can change without a new request or a completed round."""
        remaining_ns = self.due_ns - self._monotonic_ns()
        if remaining_ns <= 0 and self.rounds_in_flight >= ROUNDS_IN_FLIGHT_MAX:
            return inf
        return max(remaining_ns / 1e9, TIMER_MIN_S)

    def started(self) -> None:
        """Record that a round has started."""
        self.rounds_in_flight += 1
        self.due_ns = 0

    def completed(self, requests: int, waiting: int) -> None:
        """Record that a round of `requests` has completed while others were `waiting`."""
        self.rounds_in_flight -= 1
        expected = requests + waiting
        self._target = expected * EXPECTED_SHARE if expected >= EXPECTED_MIN else 0
        if self._target:
            self._target_until_ns = self._monotonic_ns() + WAIT_MAX_NS
