"""Continues the consume queues below the start of the log, using the indexes of chunks.

Invariants: Lookups run on the event loop, because they use the replicated state. They read only
local indexes, and never wait for the bucket. A lookup that needs an index that this member lacks
raises `ArchiveUnavailable`, so a missing chunk is never mistaken for a gap. Expired messages are
not found, even if a chunk still has them.

See also: `consume_queues` calls this module, and `state.archive` lists the chunks.
"""

from collections.abc import Sequence
from functools import partial
from itertools import chain, islice
from typing import Final

from attrs import define
from msgspec.structs import replace

from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.store.cold_reads import BucketReadNeeded, Read
from dledger_py.broker.store.units import NO_QUEUE_OFFSET, ChunkPart, Chunks, ChunkStore, Units
from dledger_py.remoting.wire.message import decode_record

CHUNKS_PER_LOOKUP_MAX: Final = 32
"""How many indexes a lookup may open on the event loop. Opening one takes about 0.1 ms. With this
limit, a Java consumer gets a full batch even if each chunk has only one message of its queue.
"""


@define(eq=False)
class ArchivedQueues:
    """Looks up archived messages. `log_offset` is always the queue's first offset in the log."""

    state: ReplicatedState
    store: ChunkStore

    def min_offset(self, topic: str, queue_id: int, log_offset: int) -> int:
        """Return the first offset that can be read."""
        first = self.state.archive.first_offset(topic, queue_id)
        return log_offset if first is None else min(first, log_offset)

    def range(self, topic: str, queue_id: int, offset: int, limit: int, log_offset: int) -> Units:
        """Return the units of up to `limit` messages from `offset` on, but none from the log."""
        if offset < self.min_offset(topic, queue_id, log_offset) or limit <= 0:
            return Units(b"", (), offset)
        found: list[tuple[Sequence[int], bytes]] = []
        parts: list[ChunkPart] = []
        count = 0
        spans = self.state.archive.spans(topic, queue_id, offset)
        for span, chunk in islice(spans, CHUNKS_PER_LOOKUP_MAX):
            if count == limit or span.first_offset >= log_offset:
                break
            if count and self.store.has_failed(chunk):  # Its failure must not affect the others.
                break
            try:
                with self.store.open(chunk) as reader:
                    offsets, units = reader.index.messages(queue_id, offset, limit - count)
            except ArchiveUnavailable:
                if not count:
                    raise
                break
            found.append((offsets, units))
            parts.append(ChunkPart(chunk, count, count + len(offsets)))
            count += len(offsets)
        offsets = found[0][0] if len(found) == 1 else [*chain(*(part[0] for part in found))]
        data = b"".join(part[1] for part in found)
        next_offset = offsets[-1] + 1 if offsets else log_offset
        chunks = Chunks(self.store, queue_id, parts)
        result = Units(data, offsets, next_offset, chunks).before(log_offset)
        return replace(result, next_offset=min(result.next_offset, log_offset))

    def is_current(self, chunks: Chunks) -> bool:
        """Check that none of these chunks has been replaced or dropped since the lookup."""
        return all(part.chunk.id in self.state.archive for part in chunks.parts)

    def first_since(self, topic: str, queue_id: int, time_ms: int) -> int | None:
        """Return the offset of the first message stored at or after this time, or None."""
        table = self.state.archive
        expired_offset = table.expired_offset(topic, queue_id)
        for _span, chunk in table.spans(topic, queue_id):
            if chunk.newest_ms >= time_ms:
                with self.store.open(chunk) as reader:
                    if (offset := reader.index.first_since(queue_id, time_ms)) is not None:
                        return max(offset, expired_offset)
        return None

    def last_until(self, topic: str, queue_id: int, time_ms: int) -> int | None:
        """Return the offset of the last message stored at or before this time, or None."""
        for _span, chunk in reversed([*self.state.archive.spans(topic, queue_id)]):
            if chunk.oldest_ms <= time_ms:
                with self.store.open(chunk) as reader:
                    if (offset := reader.index.last_until(queue_id, time_ms)) is not None:
                        return offset
        return None

    def offset_of(self, topic: str, position: int) -> int | None:
        """Return the offset of a topic's record at this log position, or None if there is none."""
        for chunk in self.state.archive.at_position(position):
            if chunk.topic == topic:
                with self.store.open(chunk) as reader:
                    if place := reader.index.find_position(position):
                        return place[1]
        return None

    def search_position(self, position: int) -> Read | None:
        """Return a read that finds the record at a log position, or None if no chunk can have it.

        The read returns the record or None. Pass a record to `is_readable` before using it.
        """
        chunks = self.state.archive.at_position(position)
        chunks.sort(key=lambda chunk: chunk.topic == LITE_INDEX)  # These have no queue offsets.
        return partial(self._read_position, chunks, position) if chunks else None

    def is_readable(self, encoded_record: bytes) -> bool:
        """Check that a record from a chunk has not expired, and that its topic still exists."""
        record, state = decode_record(encoded_record), self.state
        expired_offset = state.archive.expired_offset(record.topic, record.queue_id)
        if NO_QUEUE_OFFSET < record.queue_offset < expired_offset:
            return False
        return not state.deletions.deleted_after(record.topic, record.physical_offset)

    def _read_position(
        self, chunks: Sequence[Chunk], position: int, *, nowait: bool
    ) -> bytes | None:
        """Search the chunks of all topics, because a position does not identify its topic."""
        failure = None
        try:
            if nowait and len(chunks) > CHUNKS_PER_LOOKUP_MAX:
                raise BlockingIOError
            for chunk in chunks:
                try:
                    with self.store.open(chunk, nowait=nowait) as reader:
                        if place := reader.index.find_position(position, nowait=nowait):
                            return reader.read(*place, 1, nowait=nowait)
                except ArchiveUnavailable as error:
                    failure = error
        except BlockingIOError:
            if any(chunk.in_bucket for chunk in chunks):
                raise BucketReadNeeded(self.store.cold_reads) from None
            raise
        if failure is not None:
            raise failure
        return None
