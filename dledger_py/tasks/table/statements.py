"""The statements that an ORM supplies. They contain no rules.

Any of them may raise any exception, hang, or take effect without a reply.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from typing import Protocol

from dledger_py.tasks.table.rows import Row


class Statements(Protocol):
    """The statements on one connection, in whichever transaction that has."""

    def insert(self, rows: Sequence[Row]) -> None:
        """Insert the rows, except those whose `id` or `unique_hash` another row has."""

    def lock_duplicate(self, row: Row) -> Row | None:
        """Lock and return the whole row that has the `unique_hash` of *row*, if there is one."""

    def read(self, ids: Collection[str]) -> list[Row]:
        """Return the whole rows that exist."""

    def lock(self, ids: Collection[str], *, skip_locked: bool) -> list[Row]:
        """Lock and return the rows that exist, without their arguments."""

    def save(self, rows: Sequence[Row]) -> None:
        """Store the `CHANGING_COLUMNS` of locked rows."""

    def existing(self, column: str, values: Collection[str]) -> set[str]:
        """Return those *values* that a row has in *column*, which is `id` or `unique_hash`."""

    def overdue(
        self, topics: Collection[str], *, is_sent: bool, by_s: float, skip: int, limit: int
    ) -> list[str]:
        """Return one page of the ids of the rows whose `check_at` is up to *by_s*, in its order."""

    def prune(self, backend: str, *, before: datetime, limit: int) -> int:
        """Delete and count rows that had both finished and become due *before* that time.

        It runs in a transaction, and skips the rows that are locked.
        """


class Connection(Statements, Protocol):
    """A connection that belongs to the table."""

    @property
    def has_time_limits(self) -> bool:
        """Whether the server ends a `transaction` that takes too long."""

    def transaction(self) -> AbstractContextManager[float]:
        """Run the block in a transaction, and yield the database's time in Unix seconds.

        Each statement in the block sees all that has been committed before that statement.
        """

    def end_stuck_transactions(self) -> None:
        """Roll back each `transaction` of any process that has outlasted its time limits."""


class Database(Protocol):
    """A database that has the table. Objects for the same database are equal."""

    @property
    def name(self) -> str | None:
        """The name by which a worker finds the database, if the application may have several."""

    def connect(self, use: Callable[[Connection], None]) -> None:
        """Open a connection in this thread, which is new, call *use*, and close the connection.

        It does not come from the application's pool, which busy tasks may have used up.
        """


def limited[T](query: Callable[[Statements], T]) -> Callable[[Connection], T]:
    """Give *query* the time limits of a transaction, if the database has any."""

    def work(connection: Connection) -> T:
        with connection.transaction() if connection.has_time_limits else nullcontext():
            return query(connection)

    return work
