"""Finds the messages of a lite topic by following the links in the lite index.

See also: `state.lite_topics` describes the index, its links and its marks.
"""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice

from attrs import define

from dledger_py.broker.formats import UNIT_TAGS_CODE
from dledger_py.broker.state.lite_topics import MARK_INTERVAL, LiteTopic, LiteTopics
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.units import Units
from dledger_py.remoting.commands.lite import split_lite_queue_name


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

    def min_offset(self, topic: str, queue_id: int) -> int:
        """Return the first offset that has not been trimmed."""
        row = self._row(topic, queue_id)
        return 0 if row is None else self.offset_at(row, self.queues.min_offset(LITE_INDEX, 0))

    def range(self, topic: str, queue_id: int, offset: int, limit: int) -> Units:
        """Return up to `limit` units starting at `offset`, or none if `offset` is out of range.

        **Blocks** if a page of the index is not in the page cache.
        """
        row = self._row(topic, queue_id)
        if row is None or not 0 <= offset < row.next_offset:
            return Units(b"", (), offset)
        count = min(limit, row.next_offset - offset)
        marked, index_offset = self.lite_topics.mark(row, offset + count - 1)
        units = list(islice(self._backwards(index_offset), marked + 1 - offset))
        if len(units) < marked + 1 - offset:
            return Units(b"", (), offset)
        return Units.in_log(b"".join(units[::-1][:count]), offset)

    def offset_at(self, row: LiteTopic, index_offset: int) -> int:
        """Return the offset of a lite topic's first message at or after an untrimmed index
        offset.
        """
        if row.queue_id >= index_offset:
            return 0
        if row.last_index_offset < index_offset:
            return row.next_offset
        blocks = range(0, row.next_offset, MARK_INTERVAL)
        number = bisect_left(
            blocks, index_offset, key=lambda start: self.lite_topics.mark(row, start)[1] or 0
        )
        offset, current = self.lite_topics.mark(row, blocks[number])
        while (current := self._previous(current)) is not None and current >= index_offset:
            offset -= 1
        return offset

    def index_offset(self, row: LiteTopic, offset: int) -> int | None:
        """Return the index offset of a message. It may be None if the message has been trimmed."""
        if not 0 < offset < row.next_offset:
            return row.queue_id if offset == 0 else None
        marked, current = self.lite_topics.mark(row, offset)
        for _ in range(marked - offset):
            current = self._previous(current)
        return current

    def _previous(self, index_offset: int | None) -> int | None:
        """Follow the link of one unit."""
        if index_offset is None or not (unit := self.queues.range(LITE_INDEX, 0, index_offset, 1)):
            return None
        (link,) = UNIT_TAGS_CODE.unpack(unit.data)
        return index_offset - link if link else None

    def _backwards(self, index_offset: int | None) -> Iterator[bytes]:
        """Yield a lite topic's units from this one back to the first that is still stored."""
        while index_offset is not None:
            unit = self.queues.range(LITE_INDEX, 0, index_offset, 1).data
            if not unit:
                return
            yield unit
            (link,) = UNIT_TAGS_CODE.unpack(unit)
            index_offset = index_offset - link if link else None

    def _row(self, topic: str, queue_id: int) -> LiteTopic | None:
        lite_name = split_lite_queue_name(topic)
        assert lite_name is not None
        return self.lite_topics.get(*lite_name, queue_id)
