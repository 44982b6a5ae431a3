"""Keeps new messages from reusing the offsets and positions of messages that the log has lost.

A restore, a rescue, or a power failure with `flush = "async"` can lose acknowledged entries.
Clients may still hold the offsets and positions of the lost messages. The ledger marks the place
with `LOSS_COMMAND`. The next command has a timestamp, and leaves two gaps before it is applied:

- Every queue that clients read, including queues that are created later, continues at one offset
  that is higher than any lost offset.
- The *position* of a message, which clients see as its physical offset, moves ahead of its byte in
  the log. The tables, the consume queues and the chunks contain only such positions.

Invariants: The gaps grow with time, faster than a broker can use up offsets or positions. They
therefore also clear the numbers of an earlier restore of the same backup, of which this log has no
record. Offsets stay below 2**53, so that JavaScript clients represent them exactly.

See also: `ledger.persistence.losses` detects a loss, and `docs/decisions/gaps-after-a-loss.md` has
the reasons.
"""

from typing import Final

from attrs import define

from dledger_py.remoting.commands.gaps import NO_GAPS, OFFSET_GAP_MIN, Gaps

OFFSETS_PER_MS: Final = 1_000
"""After a loss, offsets continue at the time in microseconds. No queue can grow that fast."""

BYTES_PER_MS: Final = 1 << 17
"""The positions that are left out for each millisecond since the last known message (131 MB/s)."""

POSITION_GAP_MIN: Final = 1 << 36
POSITION_GAP_MAX: Final = 1 << 50
"""The limits of a gap in the positions: 64 GiB, and 1 PiB, which is reached after 99 days."""


@define
class LogLosses:
    """The gaps in the positions of messages. `queues` holds the gaps in the offsets."""

    is_gap_due: bool = False
    """Whether a loss has been reported, and no command has followed yet."""
    positions: Gaps = NO_GAPS
    shift: int = 0
    """The total length of the gaps, by which the position of a new message exceeds its byte."""

    def leave_gap(self, log_position: int, idle_ms: int) -> None:
        """Leave a gap before the byte at `log_position`, `idle_ms` after the last known message."""
        length = min(POSITION_GAP_MIN + max(0, idle_ms) * BYTES_PER_MS, POSITION_GAP_MAX)
        start = log_position + self.shift
        self.restore(False, self.positions.extended(start, start + length))

    def restore(self, is_gap_due: bool, positions: Gaps) -> None:
        """Set the contents of the table."""
        self.is_gap_due, self.positions = is_gap_due, positions
        self.shift = sum(end - start for start, end in positions.ranges)

    def position_of(self, log_position: int) -> int:
        """Return the position that a message has if it is at this byte of the log."""
        return self.positions.at_rank(log_position)

    def in_log(self, position: int) -> int:
        """Return the byte of the log at which the message with this position is."""
        return self.positions.rank(position)


def first_offset_after_loss(now_ms: int, highest_offset: int) -> int:
    """Return the offset at which all queues continue."""
    return max(now_ms * OFFSETS_PER_MS, highest_offset) + OFFSET_GAP_MIN
