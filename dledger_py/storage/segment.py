"""Tracks the segment files of one log, and lets any thread read from them.

Only the writer changes the list of segments (`add`, `remove_last`, `remove_first`). Readers access
the list under a lock, and keep a file open while they read from it. A file descriptor is therefore
never closed or reused during a read, even if its segment is removed.

See also: `appender` writes the segments, and `log` interprets their entries.
"""

import errno
import os
import threading
from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Sequence

from attrs import define, field

from dledger_py.storage.files import File, FileSystem
from dledger_py.storage.formats import HEADER_BLOCK_BYTES, End, segment_name

# The number of descriptors that are cached for reading. With 64 MiB segments, 64 descriptors cover
# the newest 4 GiB. Consumers that read older data share the same cache, and reopening a file costs
# a few microseconds.
READ_FILES_MAX = 64

_NO_END = 1 << 63  # The active segment extends beyond every position.

Range = tuple[int, int]
"""A part of the log: (position, length)."""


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
    _preceding_ends: list[End]  # The last entry before each segment, in order.
    _starts: list[int] = field(init=False)
    _open_files: OrderedDict[int, _OpenFile] = field(init=False, factory=OrderedDict)
    _lock: threading.Lock = field(init=False, factory=threading.Lock)

    def __attrs_post_init__(self) -> None:
        self._starts = [before.position for before in self._preceding_ends]

    # -- changing the list (writer only)

    @property
    def last(self) -> End:
        """The last entry before the start of the last segment."""
        return self._preceding_ends[-1]

    @property
    def first(self) -> End:
        """The last entry before the first segment, or EMPTY if nothing has been trimmed."""
        return self._preceding_ends[0]

    def add(self, before: End) -> None:
        with self._lock:
            assert before.position > self._starts[-1]
            self._preceding_ends.append(before)
            self._starts.append(before.position)

    def remove_last(self) -> None:
        """Drop the last segment from the list. The caller removes its file."""
        with self._lock:
            assert len(self._starts) > 1
            self._preceding_ends.pop()
            self._forget(self._starts.pop())

    def remove_first(self) -> str:
        """Drop the first segment from the list and return its path. The caller removes the file."""
        with self._lock:
            assert len(self._starts) > 1
            del self._preceding_ends[0]
            start = self._starts.pop(0)
            self._forget(start)
        return self.path(start)

    def boundaries(self) -> tuple[End, ...]:
        """Return the last entry before each segment boundary. Any thread may call this."""
        with self._lock:
            return tuple(self._preceding_ends[1:])

    def floor(self, index: int) -> End:
        """Return the last entry before the segment that contains entry `index`.

        If `index` is before the start of the log, the first segment is used. If it is after the
        end, the last segment is used.
        """
        at = bisect_left(self._preceding_ends, index, key=lambda before: before.index)
        return self._preceding_ends[max(0, at - 1)]

    def start_of(self, position: int) -> int:
        """Return the start of the segment whose range covers `position`."""
        return self._span(position)[0]

    def start_before_last(self) -> int:
        return self._starts[-2]

    def path(self, start: int) -> str:
        return f"{self.directory}/{segment_name(start)}"

    # -- reading (any thread)

    def read_into(
        self, buffer: memoryview, ranges: Sequence[Range], *, nowait: bool = False
    ) -> int | None:
        """Fill the buffer with these ranges of the log, one after another.

        A range may span segments. If a file is truncated, return the first missing position.

        **Raises** BlockingIOError if `nowait` is set and the data is not cached, and
        FileNotFoundError if a segment was just removed.
        """
        open_file, start, stop, filled_bytes = None, 0, 0, 0
        try:
            for position, length in ranges:
                while length:
                    if open_file is None or not start <= position < stop:
                        if open_file is not None:
                            self._release(open_file)
                            open_file = None
                        start, stop = self._span(position)
                        open_file = self._acquire(start)
                    count = length if position + length <= stop else stop - position
                    read_count = open_file.file.pread_into(
                        buffer[filled_bytes : filled_bytes + count],
                        HEADER_BLOCK_BYTES + position - start,
                        nowait=nowait,
                    )
                    if read_count < count:
                        return position + read_count
                    filled_bytes += count
                    position += count
                    length -= count
        finally:
            if open_file is not None:
                self._release(open_file)
        return None

    def locate(self, position: int) -> tuple[str, int]:
        """Return the file and offset of a log position, for error messages."""
        start, _stop = self._span(position)
        return self.path(start), HEADER_BLOCK_BYTES + position - start

    def count(self) -> int:
        return len(self._starts)

    def open_count(self) -> int:
        return len(self._open_files)

    def close(self) -> None:
        with self._lock:
            for open_file in self._open_files.values():
                self._evict(open_file)
            self._open_files.clear()

    def _span(self, position: int) -> tuple[int, int]:
        """Return the start positions of the segment that contains `position` and the next one."""
        with self._lock:
            at = bisect_right(self._starts, position)
            if not at:
                raise self._missing_segment_error(position)
            return self._starts[at - 1], self._starts[at] if at < len(self._starts) else _NO_END

    def _acquire(self, start: int) -> _OpenFile:
        with self._lock:
            open_file = self._open_files.get(start)
            if open_file is None:
                # The segment may have been removed since `_span` was called. Its file may still
                # exist, but caching a descriptor for it would keep the disk space allocated. The
                # descriptor could also be used by mistake for a later segment with the same name.
                if start not in self._starts:
                    raise self._missing_segment_error(start)
                open_file = _OpenFile(self._files.open(self.path(start)))
                self._open_files[start] = open_file
                if len(self._open_files) > READ_FILES_MAX:
                    _start, oldest = self._open_files.popitem(last=False)
                    self._evict(oldest)
            else:
                self._open_files.move_to_end(start)
            open_file.users += 1
            return open_file

    def _release(self, open_file: _OpenFile) -> None:
        with self._lock:
            open_file.users -= 1
            if open_file.evicted and not open_file.users:
                open_file.file.close()

    def _missing_segment_error(self, position: int) -> FileNotFoundError:
        return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), self.path(position))

    def _forget(self, start: int) -> None:
        open_file = self._open_files.pop(start, None)
        if open_file is not None:
            self._evict(open_file)

    def _evict(self, open_file: _OpenFile) -> None:
        open_file.evicted = True
        if not open_file.users:
            open_file.file.close()
