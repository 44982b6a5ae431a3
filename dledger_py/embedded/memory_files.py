"""An in-memory `FileSystem`. Unlike `chaos.doubles`, it stores each byte only once."""

import errno
import os
from typing import Final

from attrs import define, field, frozen

from dledger_py.storage.files import Usage

CAPACITY_BYTES: Final = 1 << 30
"""The capacity per member. Near this limit, the member rejects sends as if its disk were full."""


@frozen(eq=False)
class MemoryFile:
    """An open file. One thread may write while others read, because the GIL protects slicing."""

    path: str
    _content: bytearray

    def pread(self, size: int, offset: int) -> bytes:
        return bytes(self._content[offset : offset + size])

    def pread_into(self, buffer: memoryview, offset: int, *, nowait: bool = False) -> int:
        data = self._content[offset : offset + len(buffer)]
        buffer[: len(data)] = data
        return len(data)

    def pwrite(self, content: bytes | memoryview, offset: int) -> None:
        if offset > len(self._content):
            self.truncate(offset)
        self._content[offset : offset + len(content)] = content

    def truncate(self, size: int) -> None:
        self._content[size:] = bytes(max(0, size - len(self._content)))

    def size(self) -> int:
        return len(self._content)

    def close(self) -> None:
        """Do nothing. Memory needs no syncing, and a file with a single user needs no lock."""

    pwrite_durably = pwrite
    fdatasync = fsync = drop_cache = release = close


@define(eq=False)
class MemoryFiles:
    """A member's in-memory disk, whose contents survive a restart of the member."""

    _files: dict[str, bytearray] = field(factory=dict, init=False)
    _directories: set[str] = field(factory=set, init=False)

    def open(self, path: str, *, write: bool = False) -> MemoryFile:
        return MemoryFile(path, self._content(path))

    def create(self, path: str) -> MemoryFile:
        if path in self._files:
            raise _error(errno.EEXIST, path)
        self._files[path] = bytearray()
        return self.open(path)

    def remove(self, path: str) -> None:
        if self._files.pop(path, None) is None:
            raise _error(errno.ENOENT, path)

    def rename(self, path: str, to: str) -> None:
        self._files[to] = self._content(path)
        self.remove(path)

    def list(self, directory: str) -> list[str]:
        if directory not in self._directories:
            raise _error(errno.ENOENT, directory)
        entries = map(os.path.split, (*self._files, *self._directories))
        return sorted(name for parent, name in entries if parent == directory)

    def make_directory(self, directory: str) -> None:
        while directory not in self._directories:
            self._directories.add(directory)
            directory = os.path.dirname(directory)

    def fsync_directory(self, directory: str) -> None:
        pass

    def free_bytes(self, directory: str) -> int:
        return max(0, CAPACITY_BYTES - self.usage(directory).used_bytes)

    def usage(self, directory: str) -> Usage:
        return Usage(sum(map(len, tuple(self._files.values()))))

    def inode(self, path: str) -> int:
        return 0  # A copy cannot be recognised, as in an image of a disk.

    def lock(self, path: str) -> MemoryFile:
        return MemoryFile(path, bytearray())

    def _content(self, path: str) -> bytearray:
        if (content := self._files.get(path)) is None:
            raise _error(errno.ENOENT, path)
        return content


def _error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)
