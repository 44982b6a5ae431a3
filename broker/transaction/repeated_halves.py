"""Deduplicates half messages when they are committed, for producers that send one-way verdicts.

Such a producer can start its next transaction with the same message before its verdict arrives. The
Java client even writes the two requests in either order. That send looks exactly like a retry, so
both kinds are stored, and the verdicts show which it was. A producer ends each of its transactions
itself, but it learns of an attempt whose response it never received only from a check.

Invariants:

- A commit is redundant only if a commit of an identical half message has been accepted, and one of
  the two responds to a check. If the accepted commit fails, its half message is checked again.
- Only the member that stored the repeat knows about it. Without that knowledge, both half messages
  are delivered.

See also: `produce.duplicate_lookup` finds the repeats.
"""

from collections import OrderedDict
from typing import Final

from attrs import define, field

POSITIONS_MAX: Final = 20_000  # Two for each of the sends that a follower can have in flight.


@define(eq=False)
class _Series:
    """The state that identical half messages share."""

    committed_position: int | None = None
    has_direct_commit: bool = False
    """Whether the producer has committed one of them without being checked."""


@define(eq=False)
class RepeatedHalves:
    """Remembers which of the recent half messages are identical."""

    _series: OrderedDict[int, _Series] = field(factory=OrderedDict, init=False)
    """The series of each half message, keyed by log position, oldest first."""

    def add(self, position: int, *, original: int) -> None:
        """Record that the half message at this log position repeats the one at `original`."""
        self._series[position] = self._series.setdefault(original, _Series())
        while len(self._series) > POSITIONS_MAX:
            self._series.popitem(last=False)

    def accept_commit(self, position: int, *, from_check: bool) -> bool:
        """Record a commit, and return False if it is redundant."""
        if (series := self._series.get(position)) is None:
            return True
        is_another_transaction = series.has_direct_commit and not from_check
        series.has_direct_commit |= not from_check
        if series.committed_position is None or is_another_transaction:
            series.committed_position = position
        return series.committed_position == position
