"""What an ORM's integration gives a `TaskApp`, so that jobs can join the caller's transaction."""

from collections.abc import Callable
from typing import Any, Protocol

from dledger_py.tasks.table.statements import Database, Statements


class SessionTable(Protocol):
    """The table of tasks, as in `dledger_py.integrations.sqlalchemy.TaskTable`."""

    def database(self) -> Database:
        """Return the database that has the table."""

    def run[T](self, session: Any, work: Callable[[Statements], T], then: Callable[[], None]) -> T:
        """Run *work* in the transaction of *session*, and call *then* when that has ended.

        **Raises** TypeError or ValueError if the session is unsuitable.
        """

    async def run_async[T](
        self, session: Any, work: Callable[[Statements], T], then: Callable[[], None]
    ) -> T:
        """Like `run`, for an async session."""
