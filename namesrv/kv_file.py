"""Stores configuration entries in a file, which is replaced atomically and durably on each save."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from attrs import frozen

from dledger_py.actors import FailStop
from dledger_py.namesrv.kv import EntryRefused, KvTable
from dledger_py.readers.text_files import read_text
from dledger_py.storage import DirectoryInUse, RealFiles
from dledger_py.storage.files import make_private, replace_file

FILE_NAME = "kvConfig.json"
"""The same file name as in RocketMQ, so that an existing file can be copied."""

LOCK_NAME = "namesrv.lock"
"""The lock file's name. Brokers use a different name, so both servers can share a directory."""


@frozen
class KvFile:
    """The file that stores the configuration entries.

    Only one name server at a time may use the file's directory.
    """

    directory: Path

    @property
    def path(self) -> Path:
        return self.directory / FILE_NAME

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Create and lock the directory, so that no other name server can overwrite the file.

        **Raises** FailStop if the directory is in use, or cannot be created or written to.
        """
        try:
            RealFiles().make_directory(str(self.directory))
            for name in (FILE_NAME, LOCK_NAME):
                make_private(self.directory / name)
            lock = RealFiles().lock(str(self.directory / LOCK_NAME))
        except (OSError, DirectoryInUse) as error:
            raise FailStop(f"cannot use data directory {self.directory}: {error}") from error
        try:
            yield
        finally:
            lock.release()

    def load(self) -> KvTable:
        """Return the entries in the file, or an empty table if the file does not exist.

        **Raises** FailStop if the file cannot be read. Continuing with an empty table would be
        unsafe, because the next change would overwrite the file.
        """
        try:
            return KvTable.from_text(read_text(self.path))
        except FileNotFoundError:
            return KvTable()
        except (OSError, ValueError, EntryRefused) as error:
            raise FailStop(f"cannot read {self.path}: {error}") from error

    def save(self, text: str) -> None:
        """Replace the file.

        **Blocks** for a few milliseconds, which is acceptable because entries rarely change.
        """
        self.directory.mkdir(parents=True, exist_ok=True)
        replace_file(RealFiles(), str(self.directory), FILE_NAME, text.encode())
