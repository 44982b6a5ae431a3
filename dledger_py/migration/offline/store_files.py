"""Finds the commit log files of an Apache store, and checks that its broker is stopped.

Invariant: files of the store are only opened for reading.

**Source**: RocketMQ's `DefaultMessageStore.java` and `MappedFileQueue.java`, and DLedger's
`DLedgerConfig.java`.
"""

import errno
import fcntl
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from attrs import frozen

from dledger_py.migration.errors import MigrationRefused, UnreadableStore

_FILE_NAME: Final = re.compile(r"\d{20}", re.ASCII)
_BLOCK_BYTES: Final = 512  # The unit of `st_blocks`.


@frozen(kw_only=True)
class LogFile:
    """One file of a commit log or a consume queue. Its name is the position of its first byte."""

    path: Path
    start: int
    size_bytes: int
    allocated_bytes: int
    """An estimate of how much was written, because Apache creates its files at their full size."""

    @property
    def end(self) -> int:
        return self.start + self.size_bytes


@frozen(kw_only=True)
class Store:
    """The store directory of one Apache broker."""

    directory: Path
    files: tuple[LogFile, ...]
    """The files of the plain commit log and of DLedger, in log order."""

    @property
    def stopped_cleanly(self) -> bool:
        """Whether the broker removed its `abort` file, which it does after flushing everything."""
        return not (self.directory / "abort").exists()


def find_store(directory: Path, log_directories: Sequence[Path] = ()) -> Store:
    """List a store's commit log, including the files in `log_directories`.

    **Raises** MigrationRefused if the directory is not a store.
    """
    for path in (directory, *log_directories):
        if not path.is_dir():
            raise MigrationRefused(f"{path} is not a directory")
    dledger_directories = sorted(path for path in directory.glob("dledger-*") if path.is_dir())
    if len(dledger_directories) > 1:
        names = ", ".join(path.name for path in dledger_directories)
        raise MigrationRefused(
            f"{directory} contains the logs of several DLedger members ({names}); move the "
            "directories that do not match the broker's dLegerSelfId out of the store"
        )
    candidates = (directory / "commitlog", *(path / "data" for path in dledger_directories))
    found = {path.resolve(): path for path in (*candidates, *log_directories) if path.is_dir()}
    if not found and not (directory / "config").is_dir():
        raise MigrationRefused(
            f"{directory} is not a RocketMQ store, because it contains neither commitlog nor "
            "config; specify the broker's storePathRootDir"
        )
    files = [file for path in found.values() for file in numbered_files(path)]
    return Store(directory=directory, files=tuple(sorted(files, key=lambda file: file.start)))


def numbered_files(directory: Path) -> list[LogFile]:
    """Return the non-empty files in a directory that are named after a position, in order."""
    return [
        LogFile(
            path=path,
            start=int(path.name),
            size_bytes=status.st_size,
            allocated_bytes=min(status.st_size, status.st_blocks * _BLOCK_BYTES),
        )
        for path in sorted(directory.iterdir())
        if _FILE_NAME.fullmatch(path.name) and (status := path.stat()).st_size
    ]


@contextmanager
def lock_store(directory: Path) -> Iterator[None]:
    """Hold a shared lock on the store, which prevents its broker from starting.

    **Raises** UnreadableStore if the broker is running.
    """
    path = directory / "lock"
    if not path.is_file():
        yield
        return
    with path.open("rb") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, 1, 0)
        except OSError as error:
            if error.errno not in (errno.EAGAIN, errno.EACCES):
                raise OSError(error.errno, error.strerror, str(path)) from error
            reason = "the store is locked by a running broker; stop the broker first"
            raise UnreadableStore(path, reason, 0) from error
        yield
