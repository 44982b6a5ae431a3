"""A sparse index in memory: about one (index, position) per 64 KiB of log. Pure.

It takes 16 bytes an entry, so 25 MiB for 100 GiB of log. From an indexed entry one read of 64 KiB
finds any other. Write groups of a busy broker are about that large, so there nearly every group has
an indexed entry.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from attrs import define, field

INDEX_INTERVAL_BYTES = 64 * 1024


def _numbers() -> array[int]:
    return array("Q")


@define(eq=False)
class SparseIndex:
    """Not thread-safe; the log guards it."""

    _indexes: array[int] = field(init=False, factory=_numbers)
    _positions: array[int] = field(init=False, factory=_numbers)
    due_position: int = field(init=False, default=0)  # from here on the next entry is indexed

    def note(self, first_index: int, position: int, starts: Sequence[int]) -> None:
        """Add entries from `first_index` on, which begin at `position` + each of `starts`."""
        entry = 0
        while (entry := bisect_left(starts, self.due_position - position, entry)) < len(starts):
            self._indexes.append(first_index + entry)
            self._positions.append(position + starts[entry])
            self.due_position = self._positions[-1] + INDEX_INTERVAL_BYTES

    def between(self, start: int, stop: int) -> tuple[tuple[int, int], ...]:
        """(index, position) of the indexed entries at positions from `start` up to, without,
        `stop`.
        """
        first, behind = bisect_left(self._positions, start), bisect_left(self._positions, stop)
        return tuple(zip(self._indexes[first:behind], self._positions[first:behind], strict=True))

    def extend(self, first: tuple[int, int], entries: Sequence[tuple[int, int]]) -> None:
        """Add the (index, position) of entries behind all that are here. `first` is the lowest of
        these entries, which must be indexed if the index is empty.
        """
        if not self._positions and tuple(entries[:1]) != (first,):
            entries = (first, *entries)  # the lowest entry must have one
        for index, position in entries:
            self._indexes.append(index)
            self._positions.append(position)
            self.due_position = position + INDEX_INTERVAL_BYTES

    def truncate(self, position: int) -> None:
        """Forget entries from `position` on."""
        keep = bisect_left(self._positions, position)
        del self._indexes[keep:]
        del self._positions[keep:]
        self.due_position = self._positions[-1] + INDEX_INTERVAL_BYTES if keep else 0

    def trim(self, index: int, position: int) -> None:
        """Forget entries before `index`, which begins (or will begin) at `position`, and index that
        entry: the lowest one must be.
        """
        keep = bisect_left(self._positions, position)
        del self._indexes[:keep]
        del self._positions[:keep]
        if not self._positions or self._positions[0] != position:
            self._indexes.insert(0, index)
            self._positions.insert(0, position)
        self.due_position = self._positions[-1] + INDEX_INTERVAL_BYTES

    def floor(self, index: int) -> tuple[int, int]:
        """(index, position) of the last index entry at or before an entry of the log."""
        at = bisect_right(self._indexes, index) - 1
        assert at >= 0
        return self._indexes[at], self._positions[at]

    def floor_position(self, position: int) -> tuple[int, int]:
        """(index, position) of the last index entry at or before a position in the log."""
        at = bisect_right(self._positions, position) - 1
        assert at >= 0
        return self._indexes[at], self._positions[at]

    def __len__(self) -> int:
        return len(self._indexes)
