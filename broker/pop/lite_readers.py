"""Determines which messages of a lite topic its parent's lite groups have not consumed.

A lite message is *unfinished* until every lite group of its parent has consumed it, or its lite
topic is deleted. If the parent has no lite group, its messages wait for one, except those that were
stored before its last group was deleted.

See also: `archive.lite_backlog` finds these messages in the lite index.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from attrs import frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.state.lite_topics import LiteTopic, Parent, split_row_key
from dledger_py.broker.state.readers import lite_groups
from dledger_py.broker.store.lite_index import LiteIndex


@frozen
class LiteReaders:
    """The lite groups of the parents that have unfinished messages, at one point in time."""

    _index: LiteIndex
    _by_parent_id: Mapping[int, tuple[Parent, Sequence[str]]]

    @classmethod
    def of(cls, broker: BrokerContext) -> LiteReaders:
        """Find the parents and their groups. A parent without a group waits for one."""
        lite_topics, bound = broker.state.lite_topics, lite_groups(broker.state)
        parents = {
            totals.id: (totals, bound.get(name, ()))
            for name, totals in lite_topics.parents.items()
            if any(lite_topics.lag(group, name) for group in bound.get(name, [""]))
        }
        return cls(broker.lite_index, parents)

    @property
    def have_backlog(self) -> bool:
        """Whether any lite message may be unfinished."""
        return bool(self._by_parent_id)

    def first_unfinished(self, row_key: str, row: LiteTopic) -> int:
        """Return the offset of a lite topic's first unfinished message, or else its next offset."""
        if (parent := self._by_parent_id.get(split_row_key(row_key)[0])) is None:
            return row.next_offset
        totals, groups = parent
        if groups:
            return min(totals.offset(group, row) or 0 for group in groups) if row.offsets else 0
        try:
            return self._index.offset_at(row, totals.released)
        except ArchiveUnavailable:
            return 0


def count_unread(
    broker: BrokerContext, parent: str, groups: Iterable[str], row: LiteTopic, end: int
) -> Counter[tuple[str, str]]:
    """Count a lite topic's stored messages below an index offset that each group has not consumed.

    The keys are pairs of parent and group. If a chunk is unreadable, the counts may be too high.
    """
    totals = broker.state.lite_topics.parents[parent]
    counts, end_offset = Counter[tuple[str, str]](), row.next_offset
    with suppress(ArchiveUnavailable):
        end_offset = broker.lite_index.offset_at(row, end)
    for group in groups:
        offset = totals.offset(group, row) or 0
        if offset < end_offset:
            with suppress(ArchiveUnavailable):
                offset = broker.lite_index.next_stored(row, offset)
            counts[parent, group] = end_offset - offset
    return +counts
