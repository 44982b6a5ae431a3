"""Keeps the most recently read chunks open, and shares them between threads."""

import errno
import threading
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from attrs import define, field

from dledger_py.archive.chunk_format import CorruptChunk, chunk_name, index_name
from dledger_py.archive.chunks import ChunkCache, ChunkIndex, ChunkReader, FileSource
from dledger_py.archive.folder import ArchiveFolder
from dledger_py.broker.archive.read_ahead import ReadAhead
from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.broker.store.descriptors import OPEN_CHUNKS_MAX
from dledger_py.storage.files import File


def file_name(chunk: Chunk) -> str:
    """Return the name of the file that every member keeps for a recorded chunk."""
    return index_name(chunk.id) if chunk.in_bucket else chunk_name(chunk.id)


@define(eq=False)
class _OpenChunk:
    file: File
    reader: ChunkReader
    users: int = 2
    """The number of readers, plus one while the chunk is in the cache."""


@define(eq=False)
class OpenChunks:
    """A thread-safe cache of open chunks. A file is closed when its last reader has finished."""

    _folder: ArchiveFolder
    _read_ahead: ReadAhead
    _pages: ChunkCache = field(factory=ChunkCache, init=False)
    _chunks: OrderedDict[ChunkId, _OpenChunk] = field(factory=OrderedDict, init=False)
    _lock: threading.Lock = field(factory=threading.Lock, init=False)

    @contextmanager
    def open(self, chunk: Chunk, *, nowait: bool) -> Iterator[ChunkReader]:
        """Lend a reader. **Raises** the same errors as `ChunkIndex.open`."""
        with self._lock:
            if opened := self._chunks.get(chunk.id):
                self._chunks.move_to_end(chunk.id)
                opened.users += 1
        if opened is None:
            if nowait:
                raise BlockingIOError(errno.EAGAIN, "the chunk is not open")
            opened = self._open(chunk)
        try:
            yield opened.reader
        finally:
            self._release(opened)

    def evict(self, chunk_id: ChunkId) -> None:
        """Make the next reader open the file again."""
        with self._lock:
            opened = self._chunks.pop(chunk_id, None)
        self._release(opened)

    def close(self) -> None:
        for chunk_id in list(self._chunks):
            self.evict(chunk_id)

    def _open(self, chunk: Chunk) -> _OpenChunk:
        with ExitStack() as on_failure:
            file = self._folder.files.open(self._folder.path(file_name(chunk)))
            on_failure.callback(file.close)
            index = ChunkIndex.open(FileSource(file), self._pages)
            if (index.summary.chunk_id, index.summary.checksum) != (chunk.id, chunk.checksum):
                raise CorruptChunk(file.path, "it contains a different chunk")
            on_failure.pop_all()
        source = self._read_ahead.source(chunk) if chunk.in_bucket else index.source
        opened = _OpenChunk(file, ChunkReader(index, source))
        with self._lock:
            displaced = self._chunks.pop(chunk.id, None)
            if len(self._chunks) >= OPEN_CHUNKS_MAX:
                displaced = self._chunks.popitem(last=False)[1]
            self._chunks[chunk.id] = opened
        self._release(displaced)
        return opened

    def _release(self, opened: _OpenChunk | None) -> None:
        if opened is None:
            return
        with self._lock:
            opened.users -= 1
            is_unused = not opened.users
        if is_unused:
            opened.file.close()
