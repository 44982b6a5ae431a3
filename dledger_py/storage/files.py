"""The `FileSystem` protocol, and an implementation that uses the operating system.

The rest of the package uses only `FileSystem`, so the same code runs on a fault-injecting disk
(`chaos.doubles.fault_injection`). Paths are plain strings with "/" as the separator.

Every implementation follows these rules:
- `pwrite` writes all the data or raises an exception. A short write is an error, after which the
  caller must stop rather than retry.
- Data is durable only after `fdatasync` or `fsync` on the file, or after `pwrite_durably`.
- A file name is durable only after `fsync_directory` on its directory.

Only its owner can access a file or directory that `RealFiles` creates, whatever the umask.
"""

import errno
import fcntl
import os
import shutil
import socket
import stat
import threading
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import structlog

from dledger_py.runtime import system

log = structlog.get_logger()

FILE_MODE: Final = 0o600
DIRECTORY_MODE: Final = 0o700
_PARENT_MODE: Final = 0o755  # A missing parent may later be shared with other users' directories.

_DIRECTORY_LOCK = threading.RLock()
"""Keeps a thread from creating or using a directory while another thread is creating it."""


class Usage(NamedTuple):
    """The size of all files on a file system, whichever program wrote them."""

    used_bytes: int
    disk_id: str = ""
    """The same text for all directories on this file system, or empty if it is not shared."""


class DirectoryInUse(Exception):
    """The directory cannot be locked because it is already open in this or another process."""


class File(Protocol):
    """An open file."""

    @property
    def path(self) -> str: ...

    def pread(self, size: int, offset: int) -> bytes:
        """Read `size` bytes, or fewer if the end of the file is reached."""
        ...

    def pread_into(self, buffer: memoryview, offset: int, *, nowait: bool = False) -> int:
        """Fill the buffer and return the number of bytes read. Reads are short only at EOF.

        **Raises** BlockingIOError if `nowait` is set and the data is not entirely in the page
        cache.
        """
        ...

    def pwrite(self, content: bytes | memoryview, offset: int) -> None: ...

    def pwrite_durably(self, content: bytes, offset: int) -> None:
        """Write these bytes and make them durable, without waiting for the rest of the file."""
        ...

    def truncate(self, size: int) -> None: ...

    def fdatasync(self) -> None:
        """Make the file's content and size durable."""
        ...

    def fsync(self) -> None: ...

    def drop_cache(self) -> None:
        """Advise the system that the synced content need not stay in the page cache."""
        ...

    def size(self) -> int: ...

    def close(self) -> None: ...


class Lock(Protocol):
    """A directory lock that has been acquired."""

    def release(self) -> None: ...


class FileSystem(Protocol):
    """The file system operations that storage uses."""

    def open(self, path: str, *, write: bool = False) -> File:
        """Open an existing file. **Raises** FileNotFoundError if it does not exist."""
        ...

    def create(self, path: str) -> File:
        """Create an empty file, open for writing. **Raises** FileExistsError if it exists."""
        ...

    def remove(self, path: str) -> None: ...

    def rename(self, path: str, to: str) -> None:
        """Atomically rename a file, replacing any file that has the new name."""
        ...

    def list(self, directory: str) -> list[str]:
        """Return the sorted names in a directory."""
        ...

    def make_directory(self, directory: str) -> None:
        """Durably create the directory and any missing parents."""
        ...

    def fsync_directory(self, directory: str) -> None:
        """Make the creation and removal of names in the directory durable."""
        ...

    def free_bytes(self, directory: str) -> int:
        """Return the free space on the directory's file system. **Raises** OSError on failure."""
        ...

    def usage(self, directory: str) -> Usage:
        """Return the usage of the directory's file system. **Raises** OSError on failure."""
        ...

    def inode(self, path: str) -> int:
        """Return a number that a file keeps when it is renamed, but that a copy does not get."""
        ...

    def lock(self, path: str) -> Lock:
        """Lock the file at `path` without waiting, creating the file if necessary.

        **Raises** DirectoryInUse if it is already locked.
        """
        ...


def replace_file(files: FileSystem, directory: str, name: str, content: bytes) -> None:
    """Atomically replace a small file, so that a crash leaves either the old or the new content.

    **Durability**: the file is on disk on return. **Raises** OSError if I/O fails.
    """
    temporary_name = f"{name}.new"
    if temporary_name in files.list(directory):
        files.remove(f"{directory}/{temporary_name}")
    with closing(files.create(f"{directory}/{temporary_name}")) as file:
        file.pwrite(content, 0)
        file.fsync()
    files.rename(f"{directory}/{temporary_name}", f"{directory}/{name}")
    files.fsync_directory(directory)


def make_private(path: Path) -> None:
    """Remove the permissions of the group and of others from a file or directory, if it exists.

    A failure is only logged, because some file systems and all other users' files refuse a change.
    """
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
        if mode & 0o077:
            path.chmod(mode & ~0o077)
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("storage.not_private", path=str(path), reason=error.strerror)


class RealFiles:
    """The `FileSystem` implementation that uses the operating system."""

    def open(self, path: str, *, write: bool = False) -> RealFile:
        return RealFile(path, os.O_RDWR if write else os.O_RDONLY)

    def create(self, path: str) -> RealFile:
        return RealFile(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)

    def remove(self, path: str) -> None:
        os.unlink(path)

    def rename(self, path: str, to: str) -> None:
        os.replace(path, to)

    def list(self, directory: str) -> list[str]:
        return sorted(os.listdir(directory))

    def make_directory(self, directory: str, mode: int = DIRECTORY_MODE) -> None:
        with _DIRECTORY_LOCK:
            if os.path.isdir(directory):
                return
            parent = os.path.dirname(directory.rstrip("/")) or "."
            self.make_directory(parent, _PARENT_MODE)
            os.makedirs(directory, mode, exist_ok=True)  # Another group's process may be faster.
            self.fsync_directory(parent)

    def fsync_directory(self, directory: str) -> None:
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def free_bytes(self, directory: str) -> int:
        return shutil.disk_usage(directory).free

    def usage(self, directory: str) -> Usage:
        disk_id = f"{socket.gethostname()}:{os.stat(directory).st_dev:x}"
        return Usage(shutil.disk_usage(directory).used, disk_id)

    def inode(self, path: str) -> int:
        return os.stat(path).st_ino

    def lock(self, path: str) -> RealLock:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        try:
            # Unlike a lockf lock, a flock lock belongs to the open file, so a second attempt in the
            # same process also fails. The kernel releases the lock when the process dies.
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(fd)
            if error.errno not in (errno.EAGAIN, errno.EACCES):
                raise
            raise DirectoryInUse(
                f"{path} is locked: another process is using this directory"
            ) from error
        return RealLock(fd)


class RealFile:
    """An open file descriptor."""

    def __init__(self, path: str, flags: int) -> None:
        self.path = path
        self._fd = os.open(path, flags | os.O_CLOEXEC, FILE_MODE)
        self._synchronous: RealFile | None = None

    def pread(self, size: int, offset: int) -> bytes:
        content = os.pread(self._fd, size, offset)
        if len(content) == size or not content:
            return content
        parts = [content]
        missing_bytes = size - len(content)
        while missing_bytes:
            content = os.pread(self._fd, missing_bytes, offset + size - missing_bytes)
            if not content:
                break
            parts.append(content)
            missing_bytes -= len(content)
        return b"".join(parts)

    def pread_into(self, buffer: memoryview, offset: int, *, nowait: bool = False) -> int:
        if nowait:
            if system.read_cached(self._fd, buffer, offset) < len(buffer):
                # Either the data is only partly cached or the end of the file was reached. Only a
                # blocking read can distinguish the two cases.
                raise BlockingIOError(errno.EAGAIN, "the data is only partly in the page cache")
            return len(buffer)
        filled_bytes = 0
        while filled_bytes < len(buffer):
            count = os.preadv(self._fd, [buffer[filled_bytes:]], offset + filled_bytes)
            if not count:
                break
            filled_bytes += count
        return filled_bytes

    def pwrite(self, content: bytes | memoryview, offset: int) -> None:
        count = os.pwrite(self._fd, content, offset)
        if count != len(content):
            # A short write occurs when the disk is full or failing. The caller must not retry,
            # because the disk now contains a torn write, which recovery removes.
            raise OSError(
                errno.ENOSPC,
                f"short write: wrote {count} of {len(content)} bytes at offset {offset}",
                self.path,
            )

    def pwrite_durably(self, content: bytes, offset: int) -> None:
        # RWF_DSYNC would need no second descriptor, but not every file system honours it.
        if self._synchronous is None:
            self._synchronous = RealFile(self.path, os.O_WRONLY | os.O_DSYNC)
        self._synchronous.pwrite(content, offset)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def fdatasync(self) -> None:
        system.sync_data(self._fd)

    def fsync(self) -> None:
        os.fsync(self._fd)

    def drop_cache(self) -> None:
        system.drop_cached(self._fd)

    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def close(self) -> None:
        if self._synchronous is not None:
            self._synchronous.close()
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


class RealLock:
    """An exclusive lock that was acquired with flock."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def release(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)
