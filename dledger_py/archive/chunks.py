"""Reads chunks and their indexes.

Invariants: Every byte that a reader returns has been verified against its checksum. Readers are
thread-safe. An open index keeps only its summary in memory, and reads the rest through a
`ChunkCache`.

`open` and all lookups except `extent_of` **block** on the disk or the bucket. With `nowait`, a
method raises `BlockingIOError` instead, and the caller repeats the call in a worker thread. These
methods **raise** `CorruptChunk` for damage, and OSError (including `ObjectStoreError`) if a read
fails.

See also: `chunk_format` defines the layout and builds chunks, and `file_writer` writes them.
"""

import errno
import threading
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Hashable, Iterator, Sequence
from itertools import accumulate
from typing import Final, NamedTuple, Protocol

from attrs import field, frozen
from crc32c import crc32c

from dledger_py.archive.chunk_format import (
    BLOCK_BYTES,
    HEADER,
    PAGE_BYTES,
    TRAILER_BYTES,
    UNIT,
    ChunkSummary,
    CorruptChunk,
    QueueSummary,
    Run,
    Trailer,
    decode_numbers,
    decode_summary,
    decode_trailer,
    key_entry,
)
from dledger_py.archive.object_store import ObjectStore
from dledger_py.storage.files import File

INDEX_CACHE_BYTES: Final = 4 * 1024 * 1024  # This is enough for about 300 sequential readers.
SCAN_BYTES: Final = 1024 * 1024  # The size of one read when a whole chunk is scanned.
SCAN_MESSAGES: Final = 4096
_VERIFY_BYTES: Final = 512 * 1024  # The allocator would map fresh pages for each larger buffer.
_ALL_QUEUES: Final = -1


class ChunkCache:
    """A thread-safe cache that evicts the least recently used bytes. Many chunks share one."""

    def __init__(self, bytes_max: int = INDEX_CACHE_BYTES) -> None:
        self.bytes_max = bytes_max
        self.size_bytes = 0
        self._items: OrderedDict[Hashable, bytes] = OrderedDict()
        self._lock = threading.Lock()

    def get(self, key: Hashable) -> bytes | None:
        with self._lock:
            content = self._items.get(key)
            if content is not None:
                self._items.move_to_end(key)
            return content

    def put(self, key: Hashable, content: bytes) -> None:
        with self._lock:
            self.size_bytes += len(content) - len(self._items.pop(key, b""))
            self._items[key] = content
            while self.size_bytes > self.bytes_max:
                self.size_bytes -= len(self._items.popitem(last=False)[1])


class Extent(NamedTuple):
    """The part of a chunk that a reader is passing through, usually one queue's records."""

    topic: str
    queue_id: int
    first_offset: int
    next_offset: int
    start: int
    end: int
    is_finished: bool
    """Whether the current read reaches the end."""


class Source(Protocol):
    """The unverified bytes of a chunk or an index."""

    @property
    def name(self) -> str: ...

    def size(self) -> int: ...

    def read(
        self, start: int, size: int, *, nowait: bool = False, extent: Extent | None = None
    ) -> bytes | bytearray:
        """Read `size` bytes, or fewer at the end. The rest of `extent` may be read next."""
        ...

    def forget(self, start: int, size: int) -> None:
        """Drop any cached copy of these bytes, which are damaged."""
        ...


@frozen(eq=False)
class FileSource:
    """An open file. The caller closes it."""

    file: File

    @property
    def name(self) -> str:
        return self.file.path

    def size(self) -> int:
        return self.file.size()

    def read(
        self, start: int, size: int, *, nowait: bool = False, extent: Extent | None = None
    ) -> bytes | bytearray:
        if not nowait:
            return self.file.pread(size, start)
        buffer = bytearray(size)
        del buffer[self.file.pread_into(memoryview(buffer), start, nowait=True) :]
        return buffer

    def forget(self, start: int, size: int) -> None:
        """Do nothing, because only the operating system caches the file."""


@frozen(eq=False)
class BytesSource:
    """A chunk or an index in memory."""

    name: str
    content: bytes | bytearray = field(repr=False)

    def size(self) -> int:
        return len(self.content)

    def read(
        self, start: int, size: int, *, nowait: bool = False, extent: Extent | None = None
    ) -> bytes | bytearray:
        return self.content[start : start + size]

    def forget(self, start: int, size: int) -> None:
        """Do nothing, because there is no other copy."""


@frozen(eq=False)
class ObjectSource:
    """An object of a known size. Every read is one request."""

    store: ObjectStore
    name: str
    size_bytes: int

    def size(self) -> int:
        return self.size_bytes

    def read(
        self, start: int, size: int, *, nowait: bool = False, extent: Extent | None = None
    ) -> bytes:
        if nowait:
            raise BlockingIOError(errno.EAGAIN, "the data must be fetched from the object store")
        return self.store.read(self.name, start, min(size, self.size_bytes - start))

    def forget(self, start: int, size: int) -> None:
        """Do nothing, because nothing is cached."""


@frozen
class _Queue:
    """The location of one queue in the columns."""

    summary: QueueSummary
    first: int
    """The number of the queue's first message."""
    end: int
    offsets_at: int
    """Where the offset of message number 0 would be. Only a queue with gaps stores offsets."""


class ChunkIndex:
    """The index of one chunk. Use `open` to construct an instance.

    A queue that the chunk does not contain is treated as empty.
    """

    def __init__(
        self,
        source: Source,
        cache: ChunkCache,
        trailer: Trailer,
        summary: ChunkSummary,
        page_crcs: Sequence[int],
    ) -> None:
        self.source = source
        self.summary = summary
        self._cache = cache
        self._trailer = trailer
        self._page_crcs = page_crcs
        self._start = source.size() - summary.index_bytes
        self._cache_key = (*summary.chunk_id, summary.checksum)
        self._queues: dict[int, _Queue] = {}
        first, offsets_at = 0, trailer.offsets_at
        for queue in summary.queues.values():
            end = first + queue.messages
            self._queues[queue.queue_id] = _Queue(queue, first, end, offsets_at - 8 * first)
            first = end
            offsets_at += 8 * queue.messages if queue.has_gaps else 0
        self._summaries = list(summary.queues.values())
        sizes = (queue.record_bytes for queue in self._summaries)
        self._queue_starts = list(accumulate(sizes, initial=len(HEADER)))

    @classmethod
    def open(cls, source: Source, cache: ChunkCache | None = None) -> ChunkIndex:
        """Read the summary from a complete chunk, or from a copy of its index.

        The caller should compare `summary.chunk_id` and `summary.checksum` with what it expects.
        """
        size = source.size()
        if size < TRAILER_BYTES:
            raise CorruptChunk(source.name, f"it has only {size} bytes")
        try:
            raw = source.read(size - TRAILER_BYTES, TRAILER_BYTES)
            trailer = decode_trailer(source.name, raw)
            index_bytes, summary_bytes = trailer.index_bytes, trailer.summary_bytes
            if size not in (index_bytes, trailer.data_bytes + index_bytes):
                raise CorruptChunk(
                    source.name,
                    f"it has {size} bytes, expected {trailer.data_bytes + index_bytes} for the "
                    f"chunk or {index_bytes} for its index",
                )
            raw = source.read(size - TRAILER_BYTES - summary_bytes, summary_bytes)
            summary, page_crcs = decode_summary(source.name, trailer, raw)
        except CorruptChunk:
            source.forget(0, size)
            raise
        return cls(source, cache or ChunkCache(), trailer, summary, page_crcs)

    def units(self, queue_id: int, offset: int, limit: int) -> bytes:
        """Return up to `limit` units from `offset` to the next gap, or none if it is not stored."""
        if (found := self._find(queue_id, offset)) is None:
            return b""
        queue, number = found
        count = min(limit, queue.end - number)
        if queue.summary.has_gaps:
            offsets = self._offsets(queue, number, count)
            count = bisect_right(range(count), offset, key=lambda index: offsets[index] - index)
        return self._read(UNIT.size * number, UNIT.size * count)

    def messages(self, queue_id: int, offset: int, limit: int) -> tuple[Sequence[int], bytes]:
        """Return the offsets and units of up to `limit` messages from `offset` on, across gaps."""
        if (queue := self._queues.get(queue_id)) is None:
            return (), b""
        number = self._number_from(queue, offset)
        count = min(limit, queue.end - number)
        units = self._read(UNIT.size * number, UNIT.size * count)
        return self._offsets(queue, number, count), units

    def next_stored(self, queue_id: int, offset: int) -> int | None:
        """Return the first stored offset that is at least `offset`, or None if there is none."""
        if (queue := self._queues.get(queue_id)) is None:
            return None
        return self._offset_of(queue, self._number_from(queue, offset))

    def byte_range(
        self, queue_id: int, offset: int, count: int, *, nowait: bool = False
    ) -> tuple[int, int]:
        """Return the start and the size, in the chunk, of `count` records from `offset` on.

        The records may span gaps. **Raises** LookupError if they are not all stored.
        """
        found = self._find(queue_id, offset, nowait)
        if found is None or not 0 <= count <= found[0].end - found[1]:
            raise LookupError(
                f"chunk {self.summary.chunk_id} does not have {count} messages "
                f"from offset {offset} of queue {queue_id}"
            )
        start = self._place(found[1], nowait)
        return start, self._place(found[1] + count, nowait) - start

    def extent_of(self, start: int, size: int) -> Extent:
        """Return the extent of the queue that a range from `byte_range` belongs to."""
        number = bisect_right(self._queue_starts, start, 1, len(self._summaries)) - 1
        queue, (first, end) = self._summaries[number], self._queue_starts[number : number + 2]
        offsets = queue.first_offset, queue.next_offset
        return Extent(self.summary.topic, queue.queue_id, *offsets, first, end, start + size >= end)

    def size_within(self, queue_id: int, first_offset: int, next_offset: int) -> tuple[int, int]:
        """Return the number and the total size of the queue's records in a range of offsets."""
        if (queue := self._queues.get(queue_id)) is None:
            return 0, 0
        first = self._number_from(queue, first_offset)
        end = self._number_from(queue, next_offset)
        return end - first, self._place(end) - self._place(first)

    def stored_ms(self, queue_id: int, offset: int) -> int | None:
        """Return the store time of the message at `offset`, or None if it is not stored."""
        found = self._find(queue_id, offset)
        return None if found is None else self._time(found[1])

    def store_times(self, queue_id: int, offset: int, limit: int) -> Sequence[int]:
        """Return the store times of the messages that `messages` returns."""
        if (queue := self._queues.get(queue_id)) is None:
            return ()
        number = self._number_from(queue, offset)
        size = 8 * min(limit, queue.end - number)
        return decode_numbers("q", self._read(self._trailer.times_at + 8 * number, size))

    def first_since(self, queue_id: int, time_ms: int) -> int | None:
        """Return the offset of the first message stored at or after this time, or None."""
        if (queue := self._queues.get(queue_id)) is None:
            return None
        return self._offset_of(queue, self._number_since(queue, time_ms))

    def last_until(self, queue_id: int, time_ms: int) -> int | None:
        """Return the offset of the last message stored at or before this time, or None."""
        if (queue := self._queues.get(queue_id)) is None:
            return None
        return self._offset_of(queue, self._number_since(queue, time_ms + 1) - 1)

    def find_position(self, position: int, *, nowait: bool = False) -> tuple[int, int] | None:
        """Return the queue id and the offset of the record at this log position, or None."""
        for queue in self._queues.values():
            if queue.summary.first_position <= position <= queue.summary.last_position:
                number = self._number_at(queue, position, nowait)
                if self._position(number, nowait) == position:
                    return queue.summary.queue_id, self._offsets(queue, number, 1, nowait)[0]
        return None

    def find_key(self, key_hash: int) -> list[tuple[int, int]]:
        """Return the queue id and the offset of each message with this key hash, in order."""
        keys_at = self._trailer.keys_at

        def entry_at(index: int) -> int:
            return int.from_bytes(self._read(keys_at + 8 * index, 8), "big")

        indexes, lowest = range(self._trailer.keys), key_entry(key_hash, 0)
        first = bisect_left(indexes, lowest, key=entry_at)
        if first == len(indexes) or entry_at(first) >> 32 != key_hash:
            return []
        end = bisect_left(indexes, key_entry(key_hash + 1, 0), first, key=entry_at)
        entries = decode_numbers("Q", self._read(keys_at + 8 * first, 8 * (end - first)))
        queues, found = iter(self._queues.values()), []
        queue = next(queues)
        for entry in dict.fromkeys(entries):
            while entry - lowest >= queue.end:
                queue = next(queues)
            offset = self._offsets(queue, entry - lowest, 1)[0]
            found.append((queue.summary.queue_id, offset))
        return found

    def block_crcs(self, first: int, count: int, *, nowait: bool = False) -> Sequence[int]:
        """Return the CRCs of these blocks of the data."""
        raw = self._read(self._trailer.block_crcs_at + 4 * first, 4 * count, nowait)
        return decode_numbers("I", raw)

    def verify(self) -> None:
        """Read the whole index from its source, and verify it. This method blocks."""
        if ChunkIndex.open(self.source, self._cache).summary != self.summary:
            raise CorruptChunk(self.source.name, "it has changed since it was opened")
        pages = SCAN_BYTES // PAGE_BYTES
        for first in range(0, len(self._page_crcs), pages):
            self._load_pages(first, min(pages, len(self._page_crcs) - first), nowait=False)

    def _find(self, queue_id: int, offset: int, nowait: bool = False) -> tuple[_Queue, int] | None:
        if (queue := self._queues.get(queue_id)) is None:
            return None
        number = self._number_from(queue, offset, nowait)
        return (queue, number) if self._offset_of(queue, number, nowait) == offset else None

    def _number_from(self, queue: _Queue, offset: int, nowait: bool = False) -> int:
        summary = queue.summary
        if not summary.has_gaps:
            return queue.first + min(max(offset - summary.first_offset, 0), summary.messages)
        return queue.first + bisect_left(
            range(queue.first, queue.end),
            offset,
            key=lambda number: self._integer(queue.offsets_at + 8 * number, nowait),
        )

    def _number_since(self, queue: _Queue, time_ms: int) -> int:
        numbers = range(queue.first, queue.end)
        return queue.first + bisect_left(numbers, time_ms, key=self._time)

    def _number_at(self, queue: _Queue, position: int, nowait: bool) -> int:
        numbers = range(queue.first, queue.end)
        return queue.first + bisect_left(numbers, position, key=lambda n: self._position(n, nowait))

    def _offset_of(self, queue: _Queue, number: int, nowait: bool = False) -> int | None:
        if not queue.first <= number < queue.end:
            return None
        return self._offsets(queue, number, 1, nowait)[0]

    def _offsets(
        self, queue: _Queue, number: int, count: int, nowait: bool = False
    ) -> Sequence[int]:
        if queue.summary.has_gaps:
            return decode_numbers("q", self._read(queue.offsets_at + 8 * number, 8 * count, nowait))
        offset = queue.summary.first_offset + number - queue.first
        return range(offset, offset + count)

    def _position(self, number: int, nowait: bool) -> int:
        return self._integer(UNIT.size * number, nowait)

    def _time(self, number: int) -> int:
        return self._integer(self._trailer.times_at + 8 * number)

    def _place(self, number: int, nowait: bool = False) -> int:
        return int.from_bytes(self._read(self._trailer.places_at + 4 * number, 4, nowait), "big")

    def _integer(self, start: int, nowait: bool = False) -> int:
        return int.from_bytes(self._read(start, 8, nowait), "big", signed=True)

    def _read(self, start: int, size: int, nowait: bool = False) -> bytes:
        """Return verified bytes of the columns."""
        if size <= 0:
            return b""
        first, skipped = divmod(start, PAGE_BYTES)
        if skipped + size <= PAGE_BYTES:
            return self._page(first, nowait)[skipped : skipped + size]
        numbers = range(first, (start + size - 1) // PAGE_BYTES + 1)
        pages = b"".join([self._page(number, nowait) for number in numbers])
        return pages[skipped : skipped + size]

    def _page(self, number: int, nowait: bool) -> bytes:
        page = self._cache.get((self._cache_key, number))
        if page is None:
            page = bytes(self._load_pages(number, 1, nowait))
            self._cache.put((self._cache_key, number), page)
        return page

    def _load_pages(self, first: int, count: int, nowait: bool) -> bytes | bytearray:
        start = first * PAGE_BYTES
        size = min(count * PAGE_BYTES, self._trailer.columns_bytes - start)
        crcs = self._page_crcs[first : first + count]
        return _read_verified(self.source, self._start + start, size, PAGE_BYTES, crcs, nowait)


@frozen(eq=False)
class ChunkReader:
    """Reads the records of one chunk. The index may come from another source than the data."""

    index: ChunkIndex
    source: Source

    @classmethod
    def open(cls, source: Source, cache: ChunkCache | None = None) -> ChunkReader:
        """Open a complete chunk, and use the index at its end."""
        return cls(ChunkIndex.open(source, cache), source)

    def read(self, queue_id: int, offset: int, count: int, *, nowait: bool = False) -> bytes:
        """Look up `count` concatenated records from `offset` on. Nothing is read ahead."""
        start, size = self.index.byte_range(queue_id, offset, count, nowait=nowait)
        return self._read_data(start, size, nowait, None)

    def read_range(self, start: int, size: int, *, nowait: bool = False) -> bytes:
        """Return the bytes in a range that `ChunkIndex.byte_range` returned, or in part of one.

        This is the read for consumers, so the source may read ahead in the same queue.
        """
        return self._read_data(start, size, nowait, self.index.extent_of(start, size))

    def runs(self, queue_id: int, offset: int = 0) -> Iterator[Run]:
        """Yield the queue's messages from `offset` on, without their keys. This method blocks.

        At most `SCAN_BYTES` and one record are read at a time.
        """
        while True:
            offsets, units = self.index.messages(queue_id, offset, SCAN_MESSAGES)
            if not offsets:
                return
            places = list(accumulate(decode_numbers("I", units)[2::5], initial=0))
            count = min(bisect_left(places, SCAN_BYTES), len(offsets))
            records = self._scan(*self.index.byte_range(queue_id, offsets[0], count))
            times = self.index.store_times(queue_id, offset, count)
            starts = [0]
            if offsets[count - 1] - offsets[0] >= count:
                starts += [n for n in range(1, count) if offsets[n] != offsets[n - 1] + 1]
            for first, end in zip(starts, [*starts[1:], count], strict=True):
                yield Run(
                    queue_id=queue_id,
                    first_offset=offsets[first],
                    units=units[UNIT.size * first : UNIT.size * end],
                    records=records[places[first] : places[end]],
                    stored_ms=times[first:end],
                )
            offset = offsets[count - 1] + 1

    def verify(self) -> None:
        """Read the whole chunk, including the index at its end, and verify it. This blocks."""
        summary = self.index.summary
        if self.source.size() != summary.size_bytes:
            raise CorruptChunk(
                self.source.name,
                f"it has {self.source.size()} bytes, expected {summary.size_bytes}",
            )
        own_index = ChunkIndex.open(self.source)
        if own_index.summary != summary:
            raise CorruptChunk(self.source.name, f"it does not match {self.index.source.name}")
        own_index.verify()
        step = _VERIFY_BYTES if isinstance(self.source, FileSource) else SCAN_BYTES
        for start in range(0, summary.data_bytes, step):
            self._scan(start, min(step, summary.data_bytes - start))

    def _scan(self, start: int, size: int) -> bytes:
        """Read for a job that passes through all queues of the chunk in their order."""
        topic, end = self.index.summary.topic, self.index.summary.data_bytes
        extent = Extent(topic, _ALL_QUEUES, 0, 0, 0, end, start + size >= end)
        return self._read_data(start, size, False, extent)

    def _read_data(self, start: int, size: int, nowait: bool, extent: Extent | None) -> bytes:
        data_bytes = self.index.summary.data_bytes
        if not 0 <= start <= start + size <= data_bytes:
            raise LookupError(f"{size} bytes at {start} are outside the data of {self.source.name}")
        first, skipped = divmod(start, BLOCK_BYTES)
        count = -(-(skipped + size) // BLOCK_BYTES)
        crcs = self.index.block_crcs(first, count, nowait=nowait)
        read_bytes = min(count * BLOCK_BYTES, data_bytes - first * BLOCK_BYTES)
        blocks = _read_verified(
            self.source, start - skipped, read_bytes, BLOCK_BYTES, crcs, nowait, extent
        )
        return bytes(
            blocks if len(blocks) == size else memoryview(blocks)[skipped : skipped + size]
        )


def _read_verified(
    source: Source,
    start: int,
    size: int,
    block_bytes: int,
    crcs: Sequence[int],
    nowait: bool,
    extent: Extent | None = None,
) -> bytes | bytearray:
    content = source.read(start, size, nowait=nowait, extent=extent)
    view = memoryview(content)
    for number, crc in enumerate(crcs):
        at = number * block_bytes
        if len(content) != size or crc32c(view[at : at + block_bytes]) != crc:
            source.forget(start, size)
            raise CorruptChunk(source.name, f"the checksum at byte {start + at} does not match")
    return content
