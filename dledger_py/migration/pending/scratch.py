"""Temporary tables for the facts that the survey collects about each record.

Whether a record is pending depends on records that follow it, and a store can hold many millions
of them. The facts are therefore joined in a temporary SQLite database, which uses a fixed amount of
memory and overflows into an unlinked file in the temporary directory.
"""

import sqlite3
from array import array
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from attrs import define, field

from dledger_py.migration.errors import MigrationRefused

CACHE_KIB: Final = 32 * 1024
"""The size of SQLite's page cache. Each sort may use the same amount again."""

BUFFERED_ROWS_MAX: Final = 4_096
"""How many rows of a table are inserted at a time, which spreads the cost of a call."""


@contextmanager
def _reported() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise MigrationRefused(
            f"cannot use a temporary file for the pending messages: {error}; set TMPDIR to a "
            "writable directory with more free space"
        ) from error


class Scratch:
    """A temporary database. Its methods raise `MigrationRefused` if the disk is full."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")
        self._database.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        self._database.execute("PRAGMA journal_mode = OFF")
        self._tables: list[Table] = []

    def table(self, name: str, *columns: str) -> Table:
        """Create a table. A row is ignored if its primary key already exists."""
        self.run(f"CREATE TABLE {name} ({', '.join(columns)})")
        placeholders = ", ".join("?" * len(columns))
        table = Table(self._database, f"INSERT OR IGNORE INTO {name} VALUES ({placeholders})")
        self._tables.append(table)
        return table

    def run(self, statement: str, *arguments: object) -> None:
        """Run a statement that returns no rows."""
        self._execute(statement, arguments)

    def rows(self, query: str, *arguments: object) -> Iterator[Any]:
        """Yield the rows of a query as tuples."""
        with _reported():
            yield from self._execute(query, arguments)

    def number(self, query: str, *arguments: object) -> int | None:
        """Return the result of a query for one aggregate."""
        number: int | None = self._execute(query, arguments).fetchone()[0]
        return number

    def close(self) -> None:
        """Delete the database."""
        self._database.close()

    def _execute(self, statement: str, arguments: tuple[object, ...]) -> sqlite3.Cursor:
        for table in self._tables:
            table.flush()
        with _reported():
            return self._database.execute(statement, arguments)


@define(eq=False)
class Table:
    """Adds rows to one table. Every later statement sees them."""

    _database: sqlite3.Connection
    _statement: str
    _rows: list[tuple[object, ...]] = field(factory=list, init=False)

    def add(self, *row: object) -> None:
        self._rows.append(row)
        if len(self._rows) >= BUFFERED_ROWS_MAX:
            self.flush()

    def flush(self) -> None:
        if self._rows:
            with _reported():
                self._database.executemany(self._statement, self._rows)
            self._rows.clear()


class Positions:
    """A set of log positions that uses 8 bytes for each. They must be added in ascending order."""

    def __init__(self) -> None:
        self._positions = array("q")

    def add(self, position: int) -> None:
        self._positions.append(position)

    def __len__(self) -> int:
        return len(self._positions)

    def __contains__(self, position: int) -> bool:
        index = bisect_left(self._positions, position)
        return index < len(self._positions) and self._positions[index] == position
