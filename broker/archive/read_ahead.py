"""Decides how much of an object to download for a read, and fetches ahead of fast consumers.

A read does not say which consumer it belongs to. Instead, each read of a queue leaves a *cursor* at
its last block, and a later read continues the nearest cursor before it. Amounts are in blocks.

Invariants:
- A lookup downloads only its own blocks.
- A cursor fetches nothing beyond the end of its queue's records in the chunk. If these are short,
  a download may continue into the following queues as a guess.
- A cursor fetches ahead by half of what it has passed during the lifetime of a cached block, so it
  reaches those blocks before they are evicted, however many other cursors there are.
- The cache and the blocks that the cursors hold never exceed `MEMORY_BLOCKS` together.

Time is measured in downloaded blocks, which needs neither a clock nor a list of consumers. A cursor
holds its current block, because a pull usually ends inside a block and the next one needs all of it
for verification. Guesses let one request serve consumers that pull all queues concurrently. They
are limited by credit, because pop consumers visit the queues at random.

See also: `block_cache` holds the blocks, and docs/decisions/archive.md has the reasons.
"""

import threading
from collections import OrderedDict
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from attrs import define, field, frozen

from dledger_py.archive.chunk_format import BLOCK_BYTES
from dledger_py.archive.chunks import Extent, ObjectSource
from dledger_py.archive.object_store import ObjectStore, ObjectStoreError
from dledger_py.broker.archive.block_cache import BlockCache, Blocks
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.state.archive import Chunk
from dledger_py.runtime.host import Host

WINDOW_BLOCKS: Final = 1024 * 1024 // BLOCK_BYTES
"""The size of a background request. A request takes tens of milliseconds whatever its size."""

MEMORY_BLOCKS: Final = 20 * WINDOW_BLOCKS
CURSORS_MAX: Final = 16 * WINDOW_BLOCKS  # This is enough for four consumer groups in 256 queues.
CURSOR_LIFETIME_BLOCKS: Final = 4 * MEMORY_BLOCKS
"""A cursor is dropped when this much has been downloaded since its last read."""

SKIPPED_BLOCKS_MAX: Final = WINDOW_BLOCKS
"""How far a filter may skip. Across a longer gap, a request for each message is cheaper."""

HEAD_START_BLOCKS: Final = 2 * WINDOW_BLOCKS
"""The read-ahead that all cursors share, so that a few consumers reach full speed immediately."""

FETCHERS: Final = 4  # Concurrent requests hide the latency.
AHEAD_BLOCKS_MAX: Final = (FETCHERS + 1) * WINDOW_BLOCKS
WINDOWS_QUEUED_MAX: Final = MEMORY_BLOCKS // WINDOW_BLOCKS // 2  # All cursors need no more.

Window = tuple[ObjectSource, range]
"""An object, and the numbers of the blocks that one background request fetches."""


class _Place(NamedTuple):
    """A block of a queue's records in an object."""

    name: str
    queue_id: int
    number: int


class _Seam(NamedTuple):
    """The offset at which a queue continues in its next chunk."""

    topic: str
    queue_id: int
    offset: int


class _Cursor(NamedTuple):
    """The progress of the consumers whose last read ended at one place."""

    passed: float
    """How far they have advanced recently."""
    arrivals: int
    """The cache's clock at their last read."""
    block: bytes
    """The block in which their next read starts. The cache may evict it before then."""


@define(eq=False)
class ReadAhead:
    """Reads objects through one cache, and follows the consumers' progress."""

    _bucket: ObjectStore
    _host: Host
    _threads: trio.CapacityLimiter
    _cache: BlockCache = field(factory=lambda: BlockCache(MEMORY_BLOCKS), init=False)
    _cursors: OrderedDict[_Place | _Seam, _Cursor] = field(factory=OrderedDict, init=False)
    _lock: threading.Lock = field(factory=threading.Lock, init=False)
    _requested: set[tuple[str, int]] = field(factory=set, init=False)
    _queue: tuple[trio.MemorySendChannel[Window], trio.MemoryReceiveChannel[Window]] = field(
        factory=lambda: trio.open_memory_channel[Window](WINDOWS_QUEUED_MAX), init=False
    )

    def source(self, chunk: Chunk) -> ReadAheadSource:
        name = object_name(chunk.writer, chunk.id)
        return ReadAheadSource(ObjectSource(self._bucket, name, chunk.size_bytes), self)

    def read(
        self, source: ObjectSource, numbers: range, extent: Extent | None, *, nowait: bool
    ) -> Blocks:
        """Return at least these blocks. Only the event loop may read with `nowait`."""
        found: Blocks = {}
        if extent is None or not numbers:
            self._cache.load(source, numbers, found, nowait=nowait)
            return found
        previous, passed = self._find_cursor(source.name, numbers, extent, found)
        ahead = max(int(passed) // 2, HEAD_START_BLOCKS // max(1, len(self._cursors)))
        ahead = min(ahead, AHEAD_BLOCKS_MAX) if passed else 0
        end = _blocks_of(extent.start, extent.end - extent.start).stop
        until = min(numbers.stop + ahead, end)
        if ahead >= WINDOW_BLOCKS:
            next_window = numbers.stop + -numbers.stop % WINDOW_BLOCKS
            if nowait:
                self._request_windows(source, range(next_window, until), end)
            until = min(until, next_window)
        total = _blocks_of(0, source.size_bytes).stop
        is_short = extent.end - extent.start < WINDOW_BLOCKS * BLOCK_BYTES
        guess_until = min(numbers.start + WINDOW_BLOCKS, total) if is_short else 0
        self._cache.load(
            source, numbers, found, nowait=nowait, until=until, guess_until=guess_until
        )
        cursor = _Cursor(passed, self._cache.arrivals, found[numbers[-1]])
        with self._lock:
            if previous is not None:
                self._cursors.pop(previous, None)
            if extent.is_finished:
                self._put(_Seam(extent.topic, extent.queue_id, extent.next_offset), cursor)
            else:
                self._put(_Place(source.name, extent.queue_id, numbers[-1]), cursor)
        return found

    def forget(self, name: str, numbers: range) -> None:
        """Drop all copies of these blocks."""
        self._cache.discard(name, numbers)
        with self._lock:
            for key in list(self._cursors):
                if isinstance(key, _Place) and key.name == name and key.number in numbers:
                    del self._cursors[key]

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(FETCHERS):
                nursery.start_soon(self._fetch_requested)

    def _find_cursor(
        self, name: str, numbers: range, extent: Extent, found: Blocks
    ) -> tuple[_Place | _Seam | None, float]:
        """Return the cursor that a read continues, and its progress including this read.

        The cursor's block is added to `found`.
        """
        first = extent.start // BLOCK_BYTES
        lowest = max(first, numbers.start - SKIPPED_BLOCKS_MAX)
        for number in reversed(range(lowest, numbers.stop)):
            if cursor := self._cursors.get(place := _Place(name, extent.queue_id, number)):
                found[number] = cursor.block
                return place, self._recent(cursor) + numbers[-1] - number
        seam = _Seam(extent.topic, extent.queue_id, extent.first_offset)
        if lowest == first and (cursor := self._cursors.get(seam)):
            return seam, self._recent(cursor) + numbers.stop - first
        return None, 0

    def _recent(self, cursor: _Cursor) -> float:
        """Return a cursor's progress, reduced by the share of the cache that has been replaced."""
        replaced = (self._cache.arrivals - cursor.arrivals) / self._cache.blocks_max
        return cursor.passed * max(0, 1 - replaced)

    def _put(self, key: _Place | _Seam, cursor: _Cursor) -> None:
        cursors = self._cursors
        if other := cursors.pop(key, None):
            cursor = cursor._replace(passed=max(cursor.passed, self._recent(other)))
        cursors[key] = cursor
        expired = cursor.arrivals - CURSOR_LIFETIME_BLOCKS
        while len(cursors) > CURSORS_MAX or next(iter(cursors.values())).arrivals < expired:
            cursors.popitem(last=False)
        self._cache.blocks_max = MEMORY_BLOCKS - len(cursors)

    def _request_windows(self, source: ObjectSource, within: range, end: int) -> None:
        """Queue the windows that lie within these blocks. The last window stops at `end`."""
        for first in within[::WINDOW_BLOCKS]:
            window, key = range(first, min(first + WINDOW_BLOCKS, end)), (source.name, first)
            if (
                window.stop <= within.stop
                and key not in self._requested
                and self._cache.lacks(source.name, window[len(window) // 2])
            ):
                with suppress(trio.WouldBlock):
                    self._queue[0].send_nowait((source, window))
                    self._requested.add(key)

    async def _fetch_requested(self) -> None:
        async for source, window in self._queue[1]:
            try:
                with suppress(ObjectStoreError):  # The consumer's own read reports the failure.
                    await self._host.run_in_thread(
                        self._fetch, source, window, abandon_on_cancel=True, limiter=self._threads
                    )
            finally:
                self._requested.discard((source.name, window.start))

    def _fetch(self, source: ObjectSource, window: range) -> None:
        self._cache.load(source, window, {}, nowait=False)


@frozen(eq=False)
class ReadAheadSource:
    """The `Source` of a chunk in the bucket. Only the event loop may read with `nowait`."""

    _object: ObjectSource
    _read_ahead: ReadAhead

    @property
    def name(self) -> str:
        return self._object.name

    def size(self) -> int:
        return self._object.size()

    def read(
        self, start: int, size: int, *, nowait: bool = False, extent: Extent | None = None
    ) -> bytes:
        numbers = _blocks_of(start, min(size, self.size() - start))
        blocks = self._read_ahead.read(self._object, numbers, extent, nowait=nowait)
        skipped = start % BLOCK_BYTES
        return b"".join([blocks[number] for number in numbers])[skipped : skipped + size]

    def forget(self, start: int, size: int) -> None:
        self._read_ahead.forget(self.name, _blocks_of(start, size))


def _blocks_of(start: int, size: int) -> range:
    return range(start // BLOCK_BYTES, -(-(start + size) // BLOCK_BYTES))
