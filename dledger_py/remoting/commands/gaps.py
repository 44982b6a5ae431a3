"""Sequences of offsets or positions from which some ranges are left out.

The *rank* of a number is what the number would be without the gaps. A message's position has the
rank of its byte in the log, and an offset has the rank of its unit in the consume queue's files.

See also: `broker.state.log_losses` explains when a gap is left.
"""

from collections.abc import Iterable
from typing import Final

from attrs import frozen

Range = tuple[int, int]
"""(first number, number after the last one). Lists of ranges are sorted and disjoint."""

OFFSET_GAP_MIN: Final = 1_000_000
"""The shortest gap in a queue's offsets. It is enough even if the clock has been set back."""

NO_END: Final = 1 << 63


@frozen
class Gaps:
    """The ranges of numbers that are never used. There are few, so each method scans them all."""

    ranges: tuple[Range, ...] = ()

    def rank(self, number: int) -> int:
        """Return how many usable numbers are lower than this one."""
        rank = number
        for start, end in self.ranges:
            if start < number:
                rank -= min(end, number) - start
        return rank

    def at_rank(self, rank: int) -> int:
        """Return the usable number that has this rank."""
        number = rank
        for start, end in self.ranges:
            if start <= number:
                number += end - start
        return number

    def skip(self, number: int) -> int:
        """Return the first usable number at or after this one."""
        return self.at_rank(self.rank(number))

    def count(self, first: int, end: int) -> int:
        """Return how many numbers from `first` up to `end` are usable."""
        return max(0, self.rank(end) - self.rank(first))

    def previous(self, number: int) -> int:
        """Return the last usable number before this one, or -1 if there is none."""
        return self.at_rank(self.rank(number) - 1)

    def next_gap(self, number: int) -> int:
        """Return the start of the first gap after a usable number, or `NO_END`."""
        return next((start for start, _end in self.ranges if start > number), NO_END)

    def remove_from(self, ranges: Iterable[Range]) -> tuple[Range, ...]:
        """Return the usable parts of these ranges."""
        parts = []
        for first, end in ranges:
            while (first := self.skip(first)) < end:
                parts.append((first, min(end, self.next_gap(first))))
                first = parts[-1][1]
        return tuple(parts)

    def extended(self, start: int, end: int) -> Gaps:
        """Add a gap after all others."""
        if self.ranges and self.ranges[-1][1] == start:
            return Gaps((*self.ranges[:-1], (self.ranges[-1][0], end)))
        return Gaps((*self.ranges, (start, end)))

    def folded(self, below: int) -> Gaps:
        """Replace the gaps that end below a number by one, without changing any rank after them."""
        old = [gap for gap in self.ranges if gap[1] < below]
        if len(old) < 2:
            return self
        end, length = old[-1][1], sum(end - start for start, end in old)
        return Gaps(((end - length, end), *self.ranges[len(old) :]))

    def is_well_formed(self) -> bool:
        """Check that the gaps are sorted, are not empty and do not touch."""
        bounds = [-1, *(bound for gap in self.ranges for bound in gap)]
        return bounds == sorted(set(bounds))


NO_GAPS: Final = Gaps()
