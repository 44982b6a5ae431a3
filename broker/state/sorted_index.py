"""An index that finds the keys of a table by their values."""

from bisect import bisect_left, insort
from math import inf

from attrs import define, field


@define(eq=False)
class SortedIndex[ValueT: (int, str)]:
    """Pairs of a value and a key in a sorted list, which suits some thousands of pairs."""

    _pairs: list[tuple[ValueT, int]] = field(factory=list)
    _values: dict[int, tuple[ValueT, ...]] = field(factory=dict)

    def put(self, key: int, *values: ValueT) -> None:
        """Add a key that is not in the index."""
        self._values[key] = values
        for value in values:
            insort(self._pairs, (value, key))

    def discard(self, key: int) -> None:
        """Remove a key if it is in the index."""
        for value in self._values.pop(key, ()):
            del self._pairs[bisect_left(self._pairs, (value, key))]

    def keys_between(self, low: ValueT, high: ValueT) -> list[int]:
        """Return the keys of the values from `low` to `high` inclusive, lowest value first."""
        pairs = self._pairs[bisect_left(self._pairs, (low,)) : self._end_of(high)]
        return [key for _value, key in pairs]

    def keys_with(self, value: ValueT) -> list[int]:
        """Return the keys that have this value."""
        return self.keys_between(value, value)

    def keys_up_to(self, high: ValueT) -> list[int]:
        """Return the keys of the values up to and including `high`."""
        return [key for _value, key in self._pairs[: self._end_of(high)]]

    def lowest(self) -> ValueT:
        """Return the lowest value. The index must not be empty."""
        return self._pairs[0][0]

    def lowest_above(self, value: ValueT) -> ValueT | None:
        """Return the next higher value, if there is one."""
        end = self._end_of(value)
        return self._pairs[end][0] if end < len(self._pairs) else None

    def _end_of(self, value: ValueT) -> int:
        return bisect_left(self._pairs, (value, inf))
