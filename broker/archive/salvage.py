"""Collects the intact messages from the damaged copies of a chunk, and describes the others.

Invariants: A message is kept only if its index entry and all its blocks match their checksums. Each
of them may come from a different copy. Everything in this module blocks.

See also: `examination` fetches the copies.
"""

import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import accumulate, groupby, islice
from typing import Final, NamedTuple

from attrs import Factory, define, field

from dledger_py.archive.chunk_format import BLOCK_BYTES, HEADER, ChunkBuilder, CorruptChunk
from dledger_py.archive.chunks import BytesSource, ChunkIndex, ChunkReader, Source
from dledger_py.broker.formats import UNIT
from dledger_py.broker.state import names
from dledger_py.broker.state.archive import Chunk, Span
from dledger_py.broker.state.timer_wheel import queue_for_level, queue_for_time
from dledger_py.broker.store.chunk_runs import run_of
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import MalformedRecord, Record, decode_record, tags_code

BATCH_MESSAGES: Final = 128  # Their units are on one or two pages of the index.


class LostRange(NamedTuple):
    """Lost messages of one queue, with no intact message between them."""

    queue_id: int
    first_offset: int
    next_offset: int
    messages: int


@define(eq=False)
class Salvage:
    """The messages that can be saved from one chunk. Call `run` once."""

    chunk: Chunk
    copies: Sequence[Source]
    """Copies of the chunk or of its index."""
    intact: ChunkBuilder = field(
        default=Factory(lambda self: ChunkBuilder(self.chunk.topic), takes_self=True), init=False
    )
    lost: list[LostRange] = field(factory=list, init=False)
    _indexes: list[ChunkIndex] = field(factory=list, init=False)
    _intact_at_last_loss: int = field(default=0, init=False)

    def run(self, expired_offsets: Mapping[int, int]) -> None:
        """Examine every message that has not expired."""
        self._indexes = [index for copy in self.copies if (index := _index_of(self.chunk, copy))]
        if not any(map(_is_whole, self._indexes)):
            rebuilt = filter(None, (rebuild_index(self.chunk, copy) for copy in self.copies))
            self._indexes[:0] = map(ChunkIndex.open, islice(rebuilt, 1))
        for span in self.chunk.spans:
            offset = max(span.first_offset, expired_offsets[span.queue_id])
            unseen = span.messages
            while offset < span.next_offset:
                offset, count = self._examine(span, offset, unseen)
                unseen -= count

    def store_time_ms(self, queue_id: int, offset: int) -> int | None:
        """Return the store time of a message, if an index still has it."""
        return self._from_any_index(lambda index: index.stored_ms(queue_id, offset))

    def tags_code(self, queue_id: int, offset: int) -> int | None:
        """Return a message's tag code, which in a delay queue is its due time."""
        unit = self._from_any_index(lambda index: index.units(queue_id, offset, 1))
        return UNIT.unpack(unit)[2] if unit else None

    def _examine(self, span: Span, offset: int, unseen: int) -> tuple[int, int]:
        """Save or lose some messages from this offset on. Return the next offset and the count."""
        queue_id = span.queue_id
        for limit in (BATCH_MESSAGES, 1):
            if located := self._locate(queue_id, offset, limit):
                offsets, units, start = located
                self._save(queue_id, offsets, units, start)
                return offsets[-1] + 1, len(offsets)
        stored = self._from_any_index(lambda index: index.next_stored(queue_id, offset))
        if stored is None:
            lost = LostRange(
                queue_id, offset, span.next_offset, min(unseen, span.next_offset - offset)
            )
        else:
            lost = LostRange(queue_id, stored, stored + 1, 1)
        self._lose(lost)
        return lost.next_offset, lost.messages

    def _locate(
        self, queue_id: int, offset: int, limit: int
    ) -> tuple[Sequence[int], bytes, int] | None:
        def locate(index: ChunkIndex) -> tuple[Sequence[int], bytes, int]:
            offsets, units = index.messages(queue_id, offset, limit)
            return offsets, units, index.byte_range(queue_id, offsets[0], 0)[0]

        return self._from_any_index(locate)

    def _save(self, queue_id: int, offsets: Sequence[int], units: bytes, start: int) -> None:
        """Keep those messages whose blocks are intact. The first record is at `start`."""
        first_block, skipped = divmod(start, BLOCK_BYTES)
        places = [*accumulate((unit[1] for unit in UNIT.iter_unpack(units)), initial=skipped)]
        blocks = [
            self._block(first_block + at // BLOCK_BYTES) for at in range(0, places[-1], BLOCK_BYTES)
        ]
        content = b"".join(block or bytes(BLOCK_BYTES) for block in blocks)

        def run_key(number: int) -> tuple[bool, int]:
            needed = blocks[places[number] // BLOCK_BYTES : -(-places[number + 1] // BLOCK_BYTES)]
            return all(needed), offsets[number] - number

        for (is_intact, _gaps), group in groupby(range(len(offsets)), run_key):
            numbers = list(group)
            first, end, offset = numbers[0], numbers[-1] + 1, offsets[numbers[0]]
            if is_intact:
                run_units = units[first * UNIT.size : end * UNIT.size]
                records = content[places[first] : places[end]]
                self.intact.add(run_of(queue_id, offset, run_units, records))
            else:
                self._lose(LostRange(queue_id, offset, offset + len(numbers), len(numbers)))

    def _block(self, number: int) -> bytes | None:
        start = number * BLOCK_BYTES
        for index in self._indexes:
            size = min(BLOCK_BYTES, index.summary.data_bytes - start)
            for copy in self.copies:
                with suppress(CorruptChunk, OSError):
                    return ChunkReader(index, copy).read_range(start, size)
        return None

    def _lose(self, lost: LostRange) -> None:
        follows_loss = self.lost and self._intact_at_last_loss == self.intact.messages
        if follows_loss and self.lost[-1].queue_id == lost.queue_id:
            last = self.lost.pop()
            lost = last._replace(
                next_offset=lost.next_offset, messages=last.messages + lost.messages
            )
        self.lost.append(lost)
        self._intact_at_last_loss = self.intact.messages

    def _from_any_index[T](self, read: Callable[[ChunkIndex], T]) -> T | None:
        for index in self._indexes:
            with suppress(CorruptChunk, OSError):
                return read(index)
        return None


def is_intact(chunk: Chunk, copy: Source) -> bool:
    """Check whether a copy contains the whole chunk, without any damage."""
    if index := _index_of(chunk, copy):
        with suppress(CorruptChunk, OSError):
            ChunkReader(index, copy).verify()
            return True
    return False


def _is_whole(index: ChunkIndex) -> bool:
    with suppress(CorruptChunk, OSError):
        index.verify()
        return True
    return False


def _index_of(chunk: Chunk, copy: Source) -> ChunkIndex | None:
    with suppress(CorruptChunk, OSError):
        index = ChunkIndex.open(copy)
        if (index.summary.chunk_id, index.summary.checksum) == (chunk.id, chunk.checksum):
            return index
    return None


def rebuild_index(chunk: Chunk, copy: Source) -> Source | None:
    """Rebuild the index of a chunk from its records, if only the index is damaged.

    Return the original index, or None if it cannot be derived from this copy. This blocks.

    Invariants: The result is used only if it has the chunk's recorded checksum, which covers the
    whole index and, through it, every record. A wrong guess about a tag code can therefore do no
    harm.
    """
    builder, data_bytes = ChunkBuilder(chunk.topic), chunk.size_bytes - chunk.index_bytes
    with suppress(MalformedRecord, ValueError, OverflowError, struct.error, OSError):
        data, start = bytes(copy.read(0, data_bytes)), len(HEADER)
        while start < data_bytes:
            record = decode_record(data, start)
            unit = UNIT.pack(record.physical_offset, record.size, _tags_code_of(record))
            encoded = data[start : start + record.size]
            builder.add(run_of(record.queue_id, record.queue_offset, unit, encoded))
            start += record.size
        built = builder.finish(chunk.id)
        if built.summary.checksum == chunk.checksum:
            return BytesSource(f"the rebuilt index of {copy.name}", built.index)
    return None


def _tags_code_of(record: Record) -> int:
    if record.topic == names.SCHEDULE_TOPIC:
        return queue_for_level(max(0, record.queue_id) + 1, record.store_timestamp_ms).due_ms
    if record.topic == names.TIMER_TOPIC:
        deliver_ms = int(record.property(props.TIMER_OUT_MS) or 0)
        return queue_for_time(deliver_ms, record.store_timestamp_ms).due_ms
    tag = record.property(props.TAGS)
    return tags_code(tag) if tag else 0
