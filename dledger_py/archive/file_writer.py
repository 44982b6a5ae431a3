"""Writes large files, such as chunks, so that they appear completely or not at all."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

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
    path = f"{directory}/{name}{TEMPORARY_SUFFIX}"
    try:
        file = files.create(path)
    except FileExistsError:
        files.remove(path)
        file = files.create(path)
    try:
        _write_parts(file, parts)
        _commit(files, file, directory, name)
    except Exception:
        with suppress(OSError):
            file.close()
            files.remove(path)
        raise


def _write_parts(file: File, parts: Iterable[bytes]) -> None:
    pending: list[bytes] = []
    size_bytes = written_bytes = synced_bytes = 0
    for part in parts:
        pending.append(part)
        size_bytes += len(part)
        if size_bytes - written_bytes >= _WRITE_BYTES:
            file.pwrite(b"".join(pending), written_bytes)
            pending, written_bytes = [], size_bytes
        if written_bytes - synced_bytes >= SYNC_BYTES:
            file.fdatasync()
            synced_bytes = written_bytes
    if size_bytes > written_bytes:
        file.pwrite(b"".join(pending), written_bytes)


def _commit(files: FileSystem, file: File, directory: str, name: str) -> None:
    """Make the temporary file durable under its final name."""
    file.fsync()
    file.close()
    files.rename(file.path, f"{directory}/{name}")
    files.fsync_directory(directory)
