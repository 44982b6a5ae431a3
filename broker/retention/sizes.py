"""Counts the messages and bytes that a queue has in the log and in the archive.

Numbers of messages are exact, except that they are upper bounds while a chunk's index is missing.
Sizes are those of the records. For a part of a chunk's span, they may be estimated.
"""

from contextlib import suppress
from typing import Final, NamedTuple

import trio
from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.state.archive import Chunk, Span
from dledger_py.broker.state.needs import Range

BLOCK_UNITS: Final = 4096
"""The number of messages whose total size is cached as one value. Adding them up takes 0.1 ms."""

CACHED_QUEUES_MAX: Final = 20_000
"""The number of queues whose totals are cached. Each needs about 60 bytes per block."""


class Size(NamedTuple):
    """A number of messages, and the total size of their records."""

    messages: int = 0
    size_bytes: int = 0


def archived_size(broker: BrokerContext, topic: str, queue_id: int, within: Range) -> Size:
    """Return the size of a queue's readable messages in the archive, within a range of offsets."""
    tables = broker.state
    start = max(within[0], tables.archive.expired_offset(topic, queue_id))
    end = min(within[1], tables.queues.min_offset(topic, queue_id))
    messages = size_bytes = 0
    for span, chunk in tables.archive.spans(topic, queue_id, start):
        overlap = max(start, span.first_offset), min(end, span.next_offset)
        if overlap[0] >= overlap[1]:
            break
        part = _size_in_span(broker, chunk, span, overlap)
        messages += part.messages
        size_bytes += part.size_bytes
    return Size(messages, size_bytes)


def _size_in_span(broker: BrokerContext, chunk: Chunk, span: Span, within: Range) -> Size:
    """Only the chunk's index knows how many messages a part of a span with gaps has."""
    offsets, length = within[1] - within[0], span.next_offset - span.first_offset
    if offsets < length and span.messages < length:
        with suppress(ArchiveUnavailable), broker.archive.open(chunk) as reader:
            return Size(*reader.index.size_within(span.queue_id, *within))
    messages = min(offsets, span.messages)
    return Size(messages, span.size_bytes * messages // span.messages)


def stored_messages(broker: BrokerContext, topic: str, queue_id: int, within: Range) -> int:
    """Return the number of readable messages within a range of offsets."""
    queues = broker.state.queues
    start = max(within[0], queues.min_offset(topic, queue_id))
    in_log = queues.gaps(topic, queue_id).count(start, within[1])
    return in_log + archived_size(broker, topic, queue_id, within).messages


@define(eq=False)
class LogSizes:
    """Adds up the record sizes in the consume queues, reading most units only once."""

    broker: BrokerContext
    _blocks: dict[tuple[str, int, int], dict[int, int]] = field(factory=dict, init=False)
    """The totals by block number, for each (topic, position of its last deletion, queue id)."""

    async def size_bytes(self, topic: str, queue_id: int, within: Range) -> int:
        """Return the size of a queue's messages in the log, within a range of offsets."""
        state, blocks = self.broker.state, self._blocks_of(topic, queue_id)
        (offset, end), total = within, 0
        gaps = state.queues.gaps(topic, queue_id)
        while (offset := gaps.skip(max(offset, state.queues.min_offset(topic, queue_id)))) < end:
            number = offset // BLOCK_UNITS
            count = min(end, gaps.next_gap(offset), (number + 1) * BLOCK_UNITS) - offset
            if count == BLOCK_UNITS and number in blocks:
                total += blocks[number]
            else:
                sizes = self.broker.queues.range(topic, queue_id, offset, count).sizes()
                total += (block_bytes := sum(sizes))
                if len(sizes) == BLOCK_UNITS:
                    blocks[number] = block_bytes
                await trio.lowlevel.checkpoint()
            offset += count
        return total

    def _blocks_of(self, topic: str, queue_id: int) -> dict[int, int]:
        """Return a queue's cached totals, without the blocks that have left the log."""
        state = self.broker.state
        key = topic, state.deletions.position(topic), queue_id
        blocks = self._blocks[key] = self._blocks.pop(key, {})
        if len(self._blocks) > CACHED_QUEUES_MAX:
            del self._blocks[next(iter(self._blocks))]
        first_number = state.queues.min_offset(topic, queue_id) // BLOCK_UNITS
        while blocks and (number := next(iter(blocks))) < first_number:
            del blocks[number]
        return blocks
