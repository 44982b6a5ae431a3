"""Sets of offsets, as sorted ranges that do not touch."""

from bisect import bisect_right
from collections.abc import Iterable

from dledger_py.remoting.commands.gaps import NO_END, Range

Ranges = tuple[Range, ...]


def joined(ranges: Iterable[Range]) -> Ranges:
    """Return the union of any ranges."""
    union: list[Range] = []
    for first, end in sorted(ranges):
        if union and first <= union[-1][1]:
            union[-1] = union[-1][0], max(union[-1][1], end)
        elif first < end:
            union.append((first, end))
    return tuple(union)


def contains(ranges: Ranges, offset: int) -> bool:
    """Check whether an offset is in one of the ranges."""
    following = bisect_right(ranges, (offset, NO_END))
    return following > 0 and offset < ranges[following - 1][1]


def outside(ranges: Ranges, within: Range) -> Ranges:
    """Return the parts of `within` that are in none of the ranges."""
    (start, end), parts = within, []
    low, high = bisect_right(ranges, (start, NO_END)), bisect_right(ranges, (end, NO_END))
    for first, following in (*ranges[max(0, low - 1) : high], (end, end)):
        if start < min(first, end):
            parts.append((start, min(first, end)))
        start = max(start, following)
    return tuple(parts)
