"""Caches windows of the objects in the bucket, and fetches them ahead of consumers."""

import threading
import zlib
from contextlib import suppress
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.state.archive import Chunk
from dledger_py.runtime.host import Host
from dledger_py.storage.chunks import WINDOW_BYTES, WINDOW_CACHE_BYTES, ChunkCache, ObjectSource
from dledger_py.storage.object_store import (
    ObjectStore,
    ObjectStoreError,
)

READ_AHEAD_WINDOWS: Final = 3
"""The number of windows that are fetched concurrently ahead of a consumer, to hide the latency."""

READ_AHEAD_QUEUED_MAX: Final = 16  # More windows would displace each other from the cache.

_WINDOW_LOCKS: Final = 64  # Far more than there are threads, so that they rarely share a lock.

Window = tuple[ObjectSource, int]
"""An object, and the number of one of its windows."""


@define(eq=False)
class ReadAhead:
    """Caches windows of objects, and fetches the next windows while a consumer reads one."""

    _bucket: ObjectStore
    _host: Host
    _threads: trio.CapacityLimiter
    _cache: ChunkCache = field(factory=lambda: ChunkCache(WINDOW_CACHE_BYTES), init=False)
    _requested: set[tuple[str, int]] = field(factory=set, init=False)
    _queue: tuple[trio.MemorySendChannel[Window], trio.MemoryReceiveChannel[Window]] = field(
        factory=lambda: trio.open_memory_channel[Window](READ_AHEAD_QUEUED_MAX), init=False
    )
    _locks: list[threading.Lock] = field(
        factory=lambda: [threading.Lock() for _ in range(_WINDOW_LOCKS)], init=False
    )

    def source(self, chunk: Chunk) -> "ReadAheadSource":
        name = object_name(chunk.writer, chunk.id)
        return ReadAheadSource(
            ObjectSource(self._bucket, name, chunk.size_bytes, self._cache), self
        )

    def request_after(self, source: ObjectSource, position: int) -> None:
        """Start to fetch the windows after `position`. Call this only on the event loop."""
        first = position // WINDOW_BYTES + 1
        for number in range(first, first + READ_AHEAD_WINDOWS):
            key = (source.name, number * WINDOW_BYTES)
            if key[1] >= source.size_bytes or key in self._requested or self._cache.get(key):
                continue
            with suppress(trio.WouldBlock):
                self._queue[0].send_nowait((source, number))
                self._requested.add(key)

    def read(self, source: ObjectSource, start: int, size: int) -> bytes | bytearray:
        """Read from an object. This blocks, and waits if another thread is fetching the window."""
        last_window = (start + size - 1) // WINDOW_BYTES
        with self._locks[(zlib.crc32(source.name.encode()) + last_window) % _WINDOW_LOCKS]:
            return source.read(start, size)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(READ_AHEAD_WINDOWS):
                nursery.start_soon(self._fetch_requested)

    async def _fetch_requested(self) -> None:
        async for source, number in self._queue[1]:
            start = number * WINDOW_BYTES
            try:
                with suppress(ObjectStoreError):  # The consumer's own read reports the failure.
                    await self._host.run_in_thread(
                        self.read, source, start, 1, abandon_on_cancel=True, limiter=self._threads
                    )
            finally:
                self._requested.discard((source.name, start))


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

    def read(self, start: int, size: int, *, nowait: bool = False) -> bytes | bytearray:
        if not nowait:
            return self._read_ahead.read(self._object, start, size)
        content = self._object.read(start, size, nowait=True)
        # This window has been read before, which a single lookup would not do.
        self._read_ahead.request_after(self._object, start + size - 1)
        return content

    def forget(self, start: int, size: int) -> None:
        self._object.forget(start, size)
