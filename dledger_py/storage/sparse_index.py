"""An in-memory sparse index with about one (index, position) pair per 64 KiB of log.

Each pair takes 16 bytes, so the index for 100 GiB of log takes 25 MiB. Any entry can be found with
one 64 KiB read, starting at an index point. A busy broker writes about that much per group commit,
so nearly every group has an indexed entry. This module does no I/O.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from attrs import define, field

INDEX_INTERVAL_BYTES = 64 * 1024


def _new_array() -> array[int]:
    return array("Q")


@define(eq=False)
class SparseIndex:
    """Maps a sample of entry indices to positions. It is not thread-safe, so `Log` uses a lock."""

    _indexes: array[int] = field(init=False, factory=_new_array)
    _positions: array[int] = field(init=False, factory=_new_array)
    # The next entry at or after this position is indexed.
    due_position: int = field(init=False, default=0)

    def add_entries(self, first_index: int, position: int, starts: Sequence[int]) -> None:
        """Index new entries where needed. `starts` contains their offsets from `position`."""
        entry = 0
        while (entry := bisect_left(starts, self.due_position - position, entry)) < len(starts):
            self._indexes.append(first_index + entry)
            self._positions.append(position + starts[entry])
            self.due_position = self._positions[-1] + INDEX_INTERVAL_BYTES

    def between(self, start: int, stop: int) -> tuple[tuple[int, int], ...]:
        """Return the indexed (index, position) pairs for which `start <= position < stop`."""
        first, end = bisect_left(self._positions, start), bisect_left(self._positions, stop)
        return tuple(zip(self._indexes[first:end], self._positions[first:end], strict=True))

    def extend(self, first: tuple[int, int], entries: Sequence[tuple[int, int]]) -> None:
        """Append (index, position) pairs that follow all existing pairs.

        `first` is the pair for the first entry of the segment. It is also added if the sparse index
        is empty.
        """
        if not self._positions and tuple(entries[:1]) != (first,):
            entries = (first, *entries)  # The log's first entry must be indexed.
        for index, position in entries:
            self._indexes.append(index)
            self._positions.append(position)
            self.due_position = position + INDEX_INTERVAL_BYTES

    def truncate(self, position: int) -> None:
        """Remove the pairs at or after `position`."""
        split_index = bisect_left(self._positions, position)
        del self._indexes[split_index:]
        del self._positions[split_index:]
        self.due_position = self._positions[-1] + INDEX_INTERVAL_BYTES if split_index else 0

    def trim(self, index: int, position: int) -> None:
        """Remove the pairs for the entries before `index`.

        The pair (`index`, `position`) is added if it is missing, because the log's first entry must
        be indexed.
        """
        split_index = bisect_left(self._positions, position)
        del self._indexes[:split_index]
        del self._positions[:split_index]
        if not self._positions or self._positions[0] != position:
            self._indexes.insert(0, index)
            self._positions.insert(0, position)
        self.due_position = self._positions[-1] + INDEX_INTERVAL_BYTES

    def floor(self, index: int) -> tuple[int, int]:
        """Return the (index, position) of the last indexed entry at or before entry `index`."""
        at = bisect_right(self._indexes, index) - 1
        assert at >= 0
        return self._indexes[at], self._positions[at]

    def floor_position(self, position: int) -> tuple[int, int]:
        """Return the (index, position) of the last indexed entry at or before `position`."""
        at = bisect_right(self._positions, position) - 1
        assert at >= 0
        return self._indexes[at], self._positions[at]

    def __len__(self) -> int:
        return len(self._indexes)
