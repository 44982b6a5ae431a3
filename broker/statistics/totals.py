"""Counts traffic per topic or consumer group since startup, for metrics.

Invariants: A count never decreases, so keys are never evicted. Keys get separate counts on a
first-come, first-served basis. A key keeps its count until the topic or group is deleted. Once the
limit is reached, new keys share a single count.
"""

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict


@define(eq=False)
class Totals[KeyT]:
    """Separate counts for up to `names_max` keys, and a shared count under None for all others."""

    names_max: int = 0
    counts: IndexedDict[KeyT | None, int] = field(factory=IndexedDict)

    def add(self, key: KeyT, count: int = 1) -> None:
        counts = self.counts
        has_own_count = key in counts or len(counts) - (None in counts) < self.names_max
        counted_key = key if has_own_count else None
        counts[counted_key] = counts.get(counted_key, 0) + count

    def forget(self, position: int, name: str) -> None:
        """Remove the counts whose key contains `name` at index `position`."""
        self.counts.remove_with(position, name)
