"""Decides when the batched requests start their replication round.

A *round* is one append to the followers and one sync on every member. Its fixed cost is as high as
that of a hundred messages, so a busy leader must make its rounds large. A lone request must not
wait, however. The pacer therefore estimates how many requests the clients keep in flight, from the
size of the last round and the number of requests that arrived during it. The next round starts when
any of the following is true:

- No round is in flight, and most of the expected requests have arrived. Under a light load, no
  further requests are expected, so a request that finds the leader idle does not wait.
- The batched requests have waited long enough, and fewer than `ROUNDS_IN_FLIGHT_MAX` rounds are in
  flight. Rounds therefore overlap if the network or the disk is slow.
- Rounds wait for the disks, the batched messages are large enough to pay for a round of their own,
  and at most one round is in flight. The members then prepare one half of the load while their
  disks sync the other half.
- An unordered pop is waiting, the last round had none, and at most one round is in flight. The
  expected requests may be the acknowledgements of the messages that this pop has yet to deliver.

See also: `docs/decisions/replication-rounds.md` has the measurements.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from attrs import define, field

ROUNDS_IN_FLIGHT_MAX: Final = 4
"""One round for each stage (the leader's write, the followers' writes, and the acknowledgement),
plus one spare.
"""

LARGE_ROUND_BYTES: Final = 128 * 1024
"""Messages of this size wait for no others. Overlapping smaller rounds reduces the throughput."""

WAIT_ROUNDS: Final = 2
"""How long requests may wait for others, as a multiple of the last round's duration."""

WAIT_MIN_NS: Final = 1_000_000  # This is the resolution of the event loop's timers.
WAIT_MAX_NS: Final = 10_000_000  # A longer wait would save less than a tenth of a core.

EXPECTED_SHARE: Final = 0.75
"""The share of the expected requests that is enough to start a round."""

EXPECTED_MIN: Final = 16
"""If fewer requests than this are expected, the load is light and no request waits for others."""

ORDERED_EXPECTED_MIN: Final = 4
"""The same while ordered messages are being acknowledged.

Such a consumer has only one request in flight per queue, and sends the next one right after the
response. Without waiting, its queues split into groups that wait for each other's rounds.
"""


@define(eq=False)
class Pacer:
    """Tracks the rounds in flight and the recent load."""

    _monotonic_ns: Callable[[], int]
    waits_for_disks: bool
    """Whether a round includes a sync. Otherwise, overlapping large rounds only costs CPU time."""
    due_ns: int = field(default=0, init=False)
    """The time until which the batched requests may wait, or 0 if no request is waiting."""
    has_ordered_acks: bool = field(default=False, init=False)
    """Set this when an ordered message is acknowledged. It applies to the next estimate."""
    has_unordered_pop: bool = field(default=False, init=False)
    """Set this when such a pop joins the next round."""
    _last_round_had_pop: bool = field(default=False, init=False)
    _rounds_in_flight: int = field(default=0, init=False)
    _wait_ns: int = field(default=WAIT_MAX_NS, init=False)
    _target: float = field(default=0, init=False)
    """The number of requests that starts a round without waiting."""
    _target_until_ns: int = field(default=0, init=False)
    """The time at which the clients are no longer expected to send the missing requests."""

    def is_due(self, waiting: int) -> bool:
        """Check whether a round should start for `waiting` requests, which must be at least one."""
        in_flight = self._rounds_in_flight
        if not in_flight and waiting >= self._target:
            return True
        if self.has_unordered_pop and not self._last_round_had_pop and in_flight < 2:
            return True
        now_ns = self._monotonic_ns()
        if not self.due_ns:
            self.due_ns = now_ns + self._wait_ns if in_flight else self._target_until_ns
        return now_ns >= self.due_ns and in_flight < ROUNDS_IN_FLIGHT_MAX

    def is_large_round_due(self, waiting_bytes: int) -> bool:
        """Check whether a round should start because of the size of its messages."""
        is_large = waiting_bytes >= LARGE_ROUND_BYTES
        return is_large and self.waits_for_disks and self._rounds_in_flight < 2

    def is_busy(self) -> bool:
        """Check whether a round is in flight, or more requests are expected for the next one."""
        if self._rounds_in_flight:
            return True
        return self._target > 0 and self._monotonic_ns() < self._target_until_ns

    def is_loaded(self) -> bool:
        """Check whether at least `EXPECTED_MIN` requests are expected."""
        is_high = self._target >= EXPECTED_MIN * EXPECTED_SHARE
        return is_high and self._monotonic_ns() < self._target_until_ns

    def remaining_s(self) -> float:
        """Return the time until `is_due` can change without a new request or a completed round."""
        remaining_ns = self.due_ns - self._monotonic_ns()
        if remaining_ns <= 0 and self._rounds_in_flight >= ROUNDS_IN_FLIGHT_MAX:
            return inf
        return max(remaining_ns, WAIT_MIN_NS) / 1e9

    def start(self) -> int:
        """Record that a round has started, and return the time to pass to `complete`."""
        self._rounds_in_flight += 1
        self.due_ns = 0
        self._last_round_had_pop, self.has_unordered_pop = self.has_unordered_pop, False
        return self._monotonic_ns()

    def complete(self, started_ns: int, requests: int, waiting: int) -> None:
        """Record that a round of `requests` has completed while others were `waiting`."""
        self._rounds_in_flight -= 1
        now_ns, expected = self._monotonic_ns(), requests + waiting
        self._wait_ns = min(max((now_ns - started_ns) * WAIT_ROUNDS, WAIT_MIN_NS), WAIT_MAX_NS)
        expected_min = EXPECTED_MIN
        if self.has_ordered_acks:
            self.has_ordered_acks, expected_min = False, ORDERED_EXPECTED_MIN
        self._target = expected * EXPECTED_SHARE if expected >= expected_min else 0
        self._target_until_ns = now_ns + self._wait_ns
