"""Gives a process access to its machine's disk, until the process dies."""

from __future__ import annotations

from collections.abc import Callable

from attrs import frozen

from dledger_py.storage.fault_injection import FaultyFile, FaultyFiles, FaultyLock


@frozen
class ProcessFiles:
    """A `FileSystem` for one process. Each open file is tied to the process that opened it."""

    _disk: FaultyFiles
    _check_alive: Callable[[], None]

    def open(self, path: str, *, write: bool = False) -> FaultyFile:
        self._check_alive()
        return self._disk.open(path, write=write)

    def create(self, path: str) -> FaultyFile:
        self._check_alive()
        return self._disk.create(path)

    def remove(self, path: str) -> None:
        self._check_alive()
        self._disk.remove(path)

    def rename(self, path: str, new: str) -> None:
        self._check_alive()
        self._disk.rename(path, new)

    def list(self, directory: str) -> list[str]:
        self._check_alive()
        return self._disk.list(directory)

    def make_directory(self, directory: str) -> None:
        self._check_alive()
        self._disk.make_directory(directory)

    def fsync_directory(self, directory: str) -> None:
        self._check_alive()
        self._disk.fsync_directory(directory)

    def free_bytes(self, directory: str) -> int:
        self._check_alive()
        return self._disk.free_bytes(directory)

    def lock(self, path: str) -> FaultyLock:
        self._check_alive()
        return self._disk.lock(path)
