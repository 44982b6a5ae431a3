"""Writes large files, such as chunks, so that they appear completely or not at all."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from attrs import define, field

from dledger_py.storage.files import File, FileSystem

TEMPORARY_SUFFIX: Final = ".new"
SYNC_BYTES: Final = 4 * 1024 * 1024
"""A file is synced after this many bytes, because one large sync would delay those of the log."""
_WRITE_BYTES: Final = 256 * 1024  # Smaller parts are collected, to save system calls.


def write_file(files: FileSystem, directory: str, name: str, parts: Iterable[bytes]) -> None:
    """Write a file, replacing any file of this name. This function blocks.

    **Durability**: the file is on disk on return. A crash leaves either no new file or the complete
    one, and possibly a file whose name ends in `TEMPORARY_SUFFIX`.

    **Raises** OSError if I/O fails.
    """
    writer = FileWriter.create(files, directory, name)
    try:
        for part in parts:
            writer.write(part)
        writer.commit()
    except Exception:
        writer.abort()
        raise


@define(eq=False)
class FileWriter:
    """Writes a file in pieces under a temporary name. All methods block. See `write_file`."""

    _files: FileSystem
    _directory: str
    _name: str
    file: File
    """The temporary file, which can be read after `flush`."""
    _pending: list[bytes] = field(factory=list, init=False)
    size_bytes: int = field(default=0, init=False)
    _written_bytes: int = field(default=0, init=False)
    _synced_bytes: int = field(default=0, init=False)

    @classmethod
    def create(cls, files: FileSystem, directory: str, name: str) -> "FileWriter":
        path = f"{directory}/{name}{TEMPORARY_SUFFIX}"
        try:
            file = files.create(path)
        except FileExistsError:
            files.remove(path)
            file = files.create(path)
        return cls(files, directory, name, file)

    def write(self, part: bytes) -> None:
        self._pending.append(part)
        self.size_bytes += len(part)
        if self.size_bytes - self._written_bytes >= _WRITE_BYTES:
            self.flush()
        if self._written_bytes - self._synced_bytes >= SYNC_BYTES:
            self.file.fdatasync()
            self._synced_bytes = self._written_bytes

    def flush(self) -> None:
        if self.size_bytes > self._written_bytes:
            self.file.pwrite(b"".join(self._pending), self._written_bytes)
        self._pending.clear()
        self._written_bytes = self.size_bytes

    def commit(self) -> None:
        """Make the file durable under its final name."""
        self.flush()
        self.file.fsync()
        self.file.close()
        self._files.rename(self.file.path, f"{self._directory}/{self._name}")
        self._files.fsync_directory(self._directory)

    def abort(self) -> None:
        """Remove the temporary file, if possible."""
        with suppress(OSError):
            self.file.close()
            self._files.remove(self.file.path)
