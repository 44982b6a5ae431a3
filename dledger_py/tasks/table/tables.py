"""What a process keeps for each database that has the table."""

import atexit
import logging
import os
import time
from functools import partial
from typing import Final

import anyio
import anyio.to_thread

# Exit hooks run in reverse order, and the one that closes the clients must follow `flush_tables`.
import dledger_py.client.shared  # noqa: F401
from dledger_py.client.logs import escaping_logger
from dledger_py.tasks.table.connections import ConnectionPool, LimitedConnection
from dledger_py.tasks.table.sender import Sender
from dledger_py.tasks.table.statements import Database
from dledger_py.tasks.table.writer import OUTAGE_PAUSE_S, Writer

logger = escaping_logger(__name__)

FLUSH_TIMEOUT_S: Final = 3.0
"""How long a process that stops waits for its unsent jobs and its unsaved outcomes."""


class Table:
    """The table in one database. It has threads and connections only while it is used."""

    def __init__(self, database: Database) -> None:
        self.database = database
        self.connection = LimitedConnection(database)
        self.callers_reads = LimitedConnection(database)
        self.callers_changes = ConnectionPool(database)
        """For an application's calls without a session. Only a change can wait for a lock."""
        self.writer = Writer(self.connection)
        self.sender = Sender(database.name, self.connection, self.writer)

    async def wait_reachable(self) -> None:
        """Wait until the database responds, so that a worker without it does not become ready."""
        ping, level = partial(self.connection.run, lambda _: None), logging.WARNING
        while True:
            try:
                await anyio.to_thread.run_sync(ping, abandon_on_cancel=True)
                return
            except Exception as error:
                logger.log(level, "the worker is waiting for its database: %s", error)
                level = logging.DEBUG
            await anyio.sleep(OUTAGE_PAUSE_S)

    def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> None:
        """Block until the background work that is waiting has been done, or time is up."""
        deadline = time.monotonic() + timeout_s
        self.sender.wait_idle(timeout_s)
        self.writer.wait_written(deadline - time.monotonic())


_tables: dict[int, dict[Database, Table]] = {}
"""By process id, because a forked process has no threads, and uWSGI runs no fork hooks."""


def table_in(database: Database) -> Table:
    """Return this process's `Table` for *database*."""
    tables = _tables.setdefault(os.getpid(), {})
    return tables.get(database) or tables.setdefault(database, Table(database))


def is_sending() -> bool:
    """Check whether this process has committed a job whose message it is about to send."""
    return not all(table.sender.is_idle for table in _own_tables())


def flush_tables() -> None:
    """Like `Table.flush`, for all tables of this process."""
    deadline = time.monotonic() + FLUSH_TIMEOUT_S
    for table in _own_tables():
        table.flush(deadline - time.monotonic())


def _own_tables() -> list[Table]:
    return list(_tables.get(os.getpid(), {}).values())


atexit.register(flush_tables)
