"""Finds the unfinished messages in a part of the lite index.

Invariants: The unfinished messages of a lite topic are always its last ones, so the links between
them never lead through a deleted message. A result may include messages that have been consumed
meanwhile. It lacks an unfinished message only after a change that `record_lite_rewind` records.

See also: `pop.lite_readers` defines these messages, `retention.lite_messages` copies them, and
`lite_release` deletes the others.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.formats import UNIT_TAGS_CODE
from dledger_py.broker.message_states.lite_progress import LOOKUP_STEPS
from dledger_py.broker.pop.lite_readers import LiteReaders
from dledger_py.broker.state.lite_topics import MARK_INTERVAL, LiteTopic
from dledger_py.broker.state.needs import Range
from dledger_py.monitoring.samples import Yielder

UNITS_PER_SLICE: Final = 4096
"""How many units are examined without yielding. That takes about 1 ms."""

BUCKET_STEPS: Final = 5
"""The steps of a `Yielder` that reading one bucket takes if there are a million lite topics."""


class UnfinishedTopic(NamedTuple):
    """A lite topic, and the offset of its first unfinished message."""

    row: LiteTopic
    offset: int


def unfinished_topics(broker: BrokerContext, within: Range) -> Iterator[list[UnfinishedTopic]]:
    """Yield the lite topics that may have unfinished messages in a range of the index.

    Each list comes from one bucket of the table, and takes about `BUCKET_STEPS` to find.
    """
    rows, readers, (start, end) = broker.state.lite_topics.rows, LiteReaders.of(broker), within
    for number in rows.bucket_numbers() if readers.have_backlog else ():
        topics = (
            UnfinishedTopic(row, readers.first_unfinished(key, row))
            for key, row in rows.bucket(number).items()
            if row.queue_id < end and row.last_index_offset >= start
        )
        yield [topic for topic in topics if topic.offset < topic.row.next_offset]


@define(eq=False)
class LiteBacklog:
    """Follows the links of all lite topics together, in one pass from newer units to older ones."""

    broker: BrokerContext
    _counts: dict[int, int] = field(factory=dict, init=False)
    """The next unit of each block, and the number of unfinished messages that end with it."""

    @classmethod
    async def within(cls, broker: BrokerContext, index_range: Range) -> LiteBacklog:
        """Prepare a pass over a range of the index. **Raises** `ArchiveUnavailable`."""
        backlog, yielder = cls(broker), Yielder()
        for topics in unfinished_topics(broker, index_range):
            for topic in topics:
                for steps in backlog._add_blocks(topic, index_range):
                    await yielder.step(steps)
            await yielder.step(BUCKET_STEPS)
        return backlog

    @property
    def is_exhausted(self) -> bool:
        """Whether all older units are finished."""
        return not self._counts

    def take(self, offsets: Sequence[int], units: bytes) -> list[int]:
        """Return the unfinished ones among the next older units, newest first."""
        counts, unfinished = self._counts, []
        links = list(UNIT_TAGS_CODE.iter_unpack(units))
        for offset, (link,) in zip(reversed(offsets), reversed(links), strict=True):
            if count := counts.pop(offset, 0):
                unfinished.append(offset)
                if count > 1 and link:
                    counts[offset - link] = count - 1
        return unfinished

    def _add_blocks(self, topic: UnfinishedTopic, index_range: Range) -> Iterator[int]:
        """Add the last unit that each block has in the range. Yield the cost of each block."""
        index, row, (start, end) = self.broker.lite_index, topic.row, index_range
        first = max(topic.offset, index.block_at(row, start))
        while first < row.next_offset:
            offset, unit = index.lite_topics.mark(row, first)
            is_last = unit is not None and unit >= end
            while unit is not None and unit >= end and offset > first:
                offset, unit = offset - 1, index.previous(unit)
            if unit is not None and start <= unit < end:
                self._counts[unit] = offset + 1 - first
            yield LOOKUP_STEPS if is_last else 1
            if is_last:
                return
            first += MARK_INTERVAL - first % MARK_INTERVAL
