"""Reads a RocksDB database in Apache's store.

Invariant: The database is never opened in place, because even a read-only open can create files.
A private temporary directory gets copies of the manifest and the write-ahead log, which holds the
most recent changes, and links to the table files, which RocksDB never modifies.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from attrs import frozen

from dledger_py.migration.errors import MigrationRefused, UnreadableStore
from dledger_py.migration.metadata.directories import list_directory

if TYPE_CHECKING:
    from rocksdict import Rdict


@frozen(kw_only=True)
class Database:
    """An open database. It must not be used after the `open_database` block."""

    path: Path
    column_families: tuple[str, ...]
    _handle: Rdict
    _copy: Path

    def items(
        self, column_family: str = "default", prefix: bytes = b""
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys with this prefix and their values, in the order of the keys.

        A column family that does not exist is empty, because RocketMQ creates some on first use.

        **Raises** UnreadableStore if a file is damaged.
        """
        if column_family not in self.column_families:
            return
        with _reporting_damage(self.path, self._copy):
            cursor = self._handle.get_column_family(column_family).iter()
            cursor.seek(prefix)
            while cursor.valid() and (key := cursor.key()).startswith(prefix):
                yield key, cursor.value()
                cursor.next()
            cursor.status()  # A damaged block ends the iteration without raising an error.


def is_database(path: Path) -> bool:
    """Check whether a directory contains a RocksDB database, which may be damaged."""
    patterns = ("CURRENT", "MANIFEST-*", "*.sst", "[0-9]*.log")
    return any(file.match(pattern) for file in list_directory(path) for pattern in patterns)


@contextmanager
def open_database(path: Path) -> Iterator[Database]:
    """Open a database for reading.

    **Raises** UnreadableStore if the database is damaged, and MigrationRefused if the RocksDB
    library is not installed.
    """
    try:
        from rocksdict import AccessType, DBRecoveryMode, Options, Rdict
    except ImportError as error:
        raise MigrationRefused(
            f"{path} is a RocksDB database, and the library that reads it is not installed; "
            "install it with: pip install 'dledger-py[migration]'"
        ) from error
    with tempfile.TemporaryDirectory(prefix="dledger-rocksdb-") as directory:
        copy = Path(directory)
        with _reporting_damage(path, copy):
            for file in path.iterdir():
                if file.suffix in (".sst", ".blob"):
                    (copy / file.name).symlink_to(file.resolve())
                elif file.suffix == ".log" or file.name.startswith(("CURRENT", "MANIFEST-")):
                    shutil.copyfile(file, copy / file.name)
            options = Options(raw_mode=True)
            options.create_if_missing(False)
            # A crash can leave the last record incomplete. Damage anywhere else is an error.
            options.set_wal_recovery_mode(DBRecoveryMode.tolerate_corrupted_tail_records())
            families = tuple(Rdict.list_cf(directory, options))
            handle = Rdict(
                directory, options, dict.fromkeys(families, options), AccessType.read_only(False)
            )
        try:
            yield Database(path=path, column_families=families, handle=handle, copy=copy)
        finally:
            handle.close()


@contextmanager
def _reporting_damage(path: Path, copy: Path) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        # The library raises plain `Exception`s. Any other class indicates a programming error.
        if type(error) is Exception or isinstance(error, OSError):
            reason = str(error).replace(str(copy), str(path))
            raise UnreadableStore(path, f"cannot read this RocksDB database: {reason}") from error
        raise
