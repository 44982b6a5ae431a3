"""A machine's disk, and the access that a process has to it until the process dies."""

from collections.abc import Callable

from attrs import define, field, frozen

from chaos.doubles.fault_injection import FaultyFile, FaultyFiles, FaultyLock
from dledger_py.storage.files import Usage


@define(eq=False)
class Disk(FaultyFiles):
    """A simulated disk whose changes can be observed."""

    observers: list[Callable[[str, str], None]] = field(factory=list)
    """Called with the operation and the path before each change. `stop_after(0)` prevents it."""

    def durable_content(self, path: str) -> bytes | None:
        """Return the content that the file has after any power cut, or None if it can be lost."""
        inode = self._disk_names.get(path)
        return None if inode is None else bytes(inode.disk)

    def names(self, directory: str) -> list[str]:
        """Return the names of a directory's files, without counting as an operation."""
        prefix = f"{directory}/"
        return sorted(path.removeprefix(prefix) for path in self._names if path.startswith(prefix))

    def cancel_errors(self) -> None:
        """Cancel the errors that `fail` has scheduled."""
        self._faults.clear()

    def _change(self, operation: str, path: str) -> None:
        for observe in () if self.stopped else self.observers:
            observe(operation, path)
        super()._change(operation, path)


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

    def usage(self, directory: str) -> Usage:
        self._check_alive()
        return self._disk.usage(directory)

    def inode(self, path: str) -> int:
        return self._disk.inode(path)

    def lock(self, path: str) -> FaultyLock:
        self._check_alive()
        return self._disk.lock(path)
