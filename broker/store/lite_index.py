"""Finds the messages of a lite topic by following the links in the lite index.

The links continue into the archive, which has the unfinished messages of each lite topic and
possibly some earlier ones. A *block* consists of the messages up to a mark, or up to the last
message. A message counts as stored if all later messages of its block are stored too.

A lookup that reaches the archive **raises** `ArchiveUnavailable` if a chunk's index is missing.

See also: `state.lite_topics` describes the index, its links and its marks.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import groupby, islice, takewhile
from typing import Final

from attrs import define

from dledger_py.broker.formats import UNIT_TAGS_CODE
from dledger_py.broker.state.lite_topics import MARK_INTERVAL, LiteTopic, LiteTopics
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.units import ChunkPart, Chunks, Units
from dledger_py.remoting.commands.lite import split_lite_queue_name

SKIPPED_BLOCKS_MAX: Final = 2_000
"""How many deleted blocks one lookup passes. That takes about 5 ms."""


@define(eq=False)
class LiteIndex:
    """Offers the lookups of `ConsumeQueues` for lite topics, which are given by their full
    names.
    """

    lite_topics: LiteTopics
    queues: ConsumeQueues

    def next_offset(self, topic: str, queue_id: int) -> int:
        """Return the offset of the next message, or 0 if the lite topic does not exist."""
        row = self._row(topic, queue_id)
        return 0 if row is None else row.next_offset

    def min_offset(self, topic: str, queue_id: int, start: int = 0) -> int:
        """Return `next_stored` from `start`, or 0 if the lite topic does not exist."""
        row = self._row(topic, queue_id)
        return 0 if row is None else self.next_stored(row, start)

    def range(self, topic: str, queue_id: int, offset: int, limit: int) -> Units:
        """Return up to `limit` units starting at `offset`, or none if that message is not stored.

        **Blocks** if a page of the index is not in the page cache.
        """
        row, found = self._row(topic, queue_id), list[Units]()
        end = 0 if row is None or offset < 0 else min(offset + limit, row.next_offset)
        while row is not None and (start := offset + len(found)) < end:
            first, units = self._rest_of_block(row, start)
            if first > start:
                break
            found += units[: end - start]
        if not found or found[0].chunks is None:
            return Units.in_log(b"".join(unit.data for unit in found), offset)
        return _join_archived(list(takewhile(lambda unit: unit.chunks, found)), offset)

    def position_in_log(self, topic: str, queue_id: int, offset: int) -> int | None:
        """Return the position of a message, or None if the log does not have it."""
        row = self._row(topic, queue_id)
        if row is None or offset < self.offset_at(row, self._first_in_log):
            return None
        unit = self.range(topic, queue_id, offset, 1)
        return unit.location()[0] if unit else None

    def next_stored(self, row: LiteTopic, offset: int) -> int:
        """Return the first stored offset at or after `offset`, or else the next offset.

        The result is lower than that if more than `SKIPPED_BLOCKS_MAX` blocks lie in between.
        """
        if self.queues.min_offset(LITE_INDEX, 0) == self._first_in_log:
            return max(offset, self.offset_at(row, self._first_in_log))
        for _ in range(SKIPPED_BLOCKS_MAX):
            if offset >= row.next_offset:
                break
            offset, units = self._rest_of_block(row, offset)
            if units:
                break
        return offset

    def block_at(self, row: LiteTopic, index_offset: int) -> int:
        """Return the first offset of the first block that ends at or after an index offset."""
        blocks = range(0, row.next_offset, MARK_INTERVAL)
        return MARK_INTERVAL * bisect_left(
            blocks, index_offset, key=lambda start: self.lite_topics.mark(row, start)[1] or 0
        )

    def offset_at(self, row: LiteTopic, index_offset: int) -> int:
        """Return the offset of a lite topic's first message at or after an index offset.

        Below the start of the log, the result may be the offset of a message that is not stored.
        """
        if row.queue_id >= index_offset:
            return 0
        if row.last_index_offset < index_offset:
            return row.next_offset
        offset, current = self.lite_topics.mark(row, self.block_at(row, index_offset))
        while (current := self.previous(current)) is not None and current >= index_offset:
            offset -= 1
        return offset

    def index_offset(self, row: LiteTopic, offset: int) -> int | None:
        """Return the index offset of a message. It may be None if the message is not stored."""
        if not 0 < offset < row.next_offset:
            return row.queue_id if offset == 0 else None
        marked, current = self.lite_topics.mark(row, offset)
        for _ in range(marked - offset):
            current = self.previous(current)
        return current

    def index_offset_of(self, position: int) -> int | None:
        """Return the index offset of the record at a log position, or None if it has none."""
        index_offset, archive = self.queues.offset_of(LITE_INDEX, 0, position), self.queues.archive
        if index_offset is None and archive is not None:
            return archive.offset_of(LITE_INDEX, position)
        return index_offset

    def previous(self, index_offset: int | None) -> int | None:
        """Follow the link of one unit. Return None if it has none, or is not stored."""
        if index_offset is None or not (unit := self.unit(index_offset)):
            return None
        (link,) = UNIT_TAGS_CODE.unpack(unit.data)
        return index_offset - link if link else None

    def unit(self, index_offset: int) -> Units | None:
        """Return one unit of the index, or None if it is not stored."""
        unit = self.queues.range(LITE_INDEX, 0, index_offset, 1)
        return unit if index_offset in unit.offsets else None

    @property
    def _first_in_log(self) -> int:
        return self.queues.log_bounds(LITE_INDEX, 0)[0]

    def _rest_of_block(self, row: LiteTopic, offset: int) -> tuple[int, list[Units]]:
        """Return the first offset and the units of a block's stored messages from `offset` on."""
        marked, index_offset = self.lite_topics.mark(row, offset)
        units = list(islice(self._backwards(index_offset), marked + 1 - offset))
        return marked + 1 - len(units), units[::-1]

    def _backwards(self, index_offset: int | None) -> Iterator[Units]:
        """Yield a lite topic's units from this one back to the first that is missing."""
        while index_offset is not None and (unit := self.unit(index_offset)) is not None:
            yield unit
            (link,) = UNIT_TAGS_CODE.unpack(unit.data)
            index_offset = index_offset - link if link else None

    def _row(self, topic: str, queue_id: int) -> LiteTopic | None:
        lite_name = split_lite_queue_name(topic)
        assert lite_name is not None
        return self.lite_topics.get(*lite_name, queue_id)


def _join_archived(units: Sequence[Units], first_offset: int) -> Units:
    """Combine single archived units of the index into consecutive messages of a lite topic."""
    sources = [unit.chunks for unit in units if unit.chunks is not None]
    parts, end = [], 0
    for chunk, neighbours in groupby(source.parts[0].chunk for source in sources):
        first, end = end, end + len(list(neighbours))
        parts.append(ChunkPart(chunk, first, end))
    chunks = Chunks(sources[0].store, 0, parts, [unit.offsets[0] for unit in units])
    offsets = range(first_offset, first_offset + len(units))
    return Units(b"".join(unit.data for unit in units), offsets, offsets.stop, chunks)
