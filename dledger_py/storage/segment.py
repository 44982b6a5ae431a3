"""Tracks the segment files of one log, and lets any thread read from them.

Only the writer changes the list (`add`, `remove_last`, `remove_first`). Readers access it under a
lock and keep a file open while they read from it. The descriptor of a removed segment is therefore
never closed, or its number reused, during a read.

See also: `appender` writes the segments, and `log` interprets their entries.
"""

from __future__ import annotations

import errno
import os
import threading
from bisect import bisect_left, bisect_right
from collections import OrderedDict

from attrs import define, field

from dledger_py.storage.files import File, FileSystem
from dledger_py.storage.formats import HEADER_BLOCK_BYTES, End, segment_name

# The number of descriptors that are cached for reading. 64 segments of 64 MiB cover the newest 4
# GiB. Consumers that read older data share the same cache, and reopening a file costs a few
# microseconds.
READ_FILES_MAX = 64


@define(eq=False)
class _OpenFile:
    file: File
    users: int = 0
    evicted: bool = False


@define(eq=False)
class Segments:
    """The ordered segments of a directory. An open log always has at least one."""

    _files: FileSystem
    directory: str
    _befores: list[End]  # The end of the log that each segment continues, in order.
    _starts: list[int] = field(init=False)
    _opened: OrderedDict[int, _OpenFile] = field(init=False, factory=OrderedDict)
    _lock: threading.Lock = field(init=False, factory=threading.Lock)

    def __attrs_post_init__(self) -> None:
        self._starts = [before.position for before in self._befores]

    # -- the list (the writer)

    @property
    def last(self) -> End:
        """The end of the log that the last segment continues."""
        return self._befores[-1]

    @property
    def first(self) -> End:
        """The end of the log that the first segment continues: the last trimmed entry, or EMPTY."""
        return self._befores[0]

    def add(self, before: End) -> None:
        with self._lock:
            assert before.position > self._starts[-1]
            self._befores.append(before)
            self._starts.append(before.position)

    def remove_last(self) -> None:
        """Drop the last segment from the list. The caller removes its file."""
        with self._lock:
            assert len(self._starts) > 1
            self._befores.pop()
            self._forget(self._starts.pop())

    def remove_first(self) -> str:
        """Drop the first segment from the list and return its path. The caller removes the file."""
        with self._lock:
            assert len(self._starts) > 1
            del self._befores[0]
            start = self._starts.pop(0)
            self._forget(start)
        return self.path(start)

    def boundaries(self) -> tuple[End, ...]:
        """Return the log's end before each segment except the first. Any thread may call this."""
        with self._lock:
            return tuple(self._befores[1:])

    def floor(self, index: int) -> End:
        """Return the log's end before the last segment that starts at or before entry `index`.

        If there is no such segment, use the first one.
        """
        at = bisect_left(self._befores, index, key=lambda before: before.index)
        return self._befores[max(0, at - 1)]

    def start_of(self, position: int) -> int:
        """Return the start of the segment that contains `position`, or that would contain it."""
        return self._span(position)[0]

    def start_before_last(self) -> int:
        return self._starts[-2]

    def path(self, start: int) -> str:
        return f"{self.directory}/{segment_name(start)}"

    # -- reading (any thread)

    def read_into(self, buffer: memoryview, position: int, *, nowait: bool = False) -> int:
        """Fill the buffer from the log at `position`, across segments, and return the byte count.

        The count is smaller than the buffer only if a file ends early.

        **Raises** BlockingIOError if `nowait` is set and the data is not cached, and
        FileNotFoundError if a segment was just removed.
        """
        done = 0
        while done < len(buffer):
            at = position + done
            start, stop = self._span(at)
            count = len(buffer) - done
            if stop is not None:
                count = min(count, stop - at)
            opened = self._acquire(start)
            try:
                part = buffer[done : done + count]
                got = opened.file.pread_into(part, HEADER_BLOCK_BYTES + at - start, nowait=nowait)
            finally:
                self._release(opened)
            done += got
            if got < count:
                break
        return done

    def locate(self, position: int) -> tuple[str, int]:
        """Return the file and offset of a log position, for error messages."""
        start, _stop = self._span(position)
        return self.path(start), HEADER_BLOCK_BYTES + position - start

    def count(self) -> int:
        return len(self._starts)

    def open_count(self) -> int:
        return len(self._opened)

    def close(self) -> None:
        with self._lock:
            for opened in self._opened.values():
                self._evict(opened)
            self._opened.clear()

    def _span(self, position: int) -> tuple[int, int | None]:
        """Return the start of the segment that contains `position`, and of the next one, if any."""
        with self._lock:
            at = bisect_right(self._starts, position)
            if not at:
                raise self._trimmed(position)
            return self._starts[at - 1], self._starts[at] if at < len(self._starts) else None

    def _acquire(self, start: int) -> _OpenFile:
        with self._lock:
            opened = self._opened.get(start)
            if opened is None:
                # The segment may have been removed since `_span`. Its file may still exist, but an
                # open descriptor would pin the disk space and be mistaken for a later segment with
                # the same name.
                if start not in self._starts:
                    raise self._trimmed(start)
                opened = _OpenFile(self._files.open(self.path(start)))
                self._opened[start] = opened
                if len(self._opened) > READ_FILES_MAX:
                    _start, oldest = self._opened.popitem(last=False)
                    self._evict(oldest)
            else:
                self._opened.move_to_end(start)
            opened.users += 1
            return opened

    def _release(self, opened: _OpenFile) -> None:
        with self._lock:
            opened.users -= 1
            if opened.evicted and not opened.users:
                opened.file.close()

    def _trimmed(self, position: int) -> FileNotFoundError:
        return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), self.path(position))

    def _forget(self, start: int) -> None:
        opened = self._opened.pop(start, None)
        if opened is not None:
            self._evict(opened)

    def _evict(self, opened: _OpenFile) -> None:
        opened.evicted = True
        if not opened.users:
            opened.file.close()
