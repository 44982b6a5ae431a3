"""Tracks the log entries whose messages were never stored in a queue.

A command that stores messages conditionally may be declined. Its messages remain in the log, but
have no offsets. Once the log has been trimmed, a replay can no longer determine which commands were
declined, so `store.rebuild` relies on this table. The table is small, because a command is declined
only if it races with a leader change or a recall.

A row is the position of a command's payload, and covers all its messages. `EndTransactions` is
declined one verdict at a time, so its rows are the positions of individual records instead.
"""

from bisect import bisect_left, bisect_right

from attrs import define, field


@define
class DeclinedPuts:
    """The positions of the declined commands and records in the log, in ascending order."""

    _positions: list[int] = field(factory=list)

    def __contains__(self, position: int) -> bool:
        index = bisect_left(self._positions, position)
        return self._positions[index : index + 1] == [position]

    def any_between(self, start: int, end: int) -> bool:
        """Check whether any position is from `start` to `end`, both inclusive."""
        return bisect_left(self._positions, start) < bisect_right(self._positions, end)

    def add(self, position: int) -> None:
        """Add a declined command or record. Positions must be added in increasing order."""
        self._positions.append(position)

    def trim(self, position: int) -> None:
        """Remove the rows before `position`, the new start of the log."""
        del self._positions[: bisect_left(self._positions, position)]

    def state(self) -> list[int]:
        """Return all positions."""
        return list(self._positions)
