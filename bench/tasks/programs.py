"""What the applications of this benchmark share. Each of them is also a program that enqueues."""

import asyncio
import os
from collections.abc import Callable, Coroutine
from typing import Any, Final

from bench.worker import meter

# The benchmark passes this parameter to its programs, besides those of `meter`.
LIBRARY: Final = "BENCH_LIBRARY"
"""One of the next three values."""
TABLE: Final = "table"
NO_TABLE: Final = "no-table"
PROCRASTINATE: Final = "procrastinate"

DATABASE_URL: Final = "postgresql+psycopg://"
"""The variables of libpq, such as `PGPORT`, say where the database is."""


def enqueue_jobs(enqueue: Callable[[float], object]) -> None:
    """Like `meter.enqueue_jobs`. The first job opens the table's background connections too."""
    meter.enqueue_jobs(enqueue, wait_connected=_flush_table)


def _flush_table() -> None:
    if os.environ[LIBRARY] == TABLE:
        from dledger_py.tasks.table.tables import flush_tables  # The peer should not import this.

        flush_tables()


def enqueue_jobs_async(enqueue: Callable[[float], Coroutine[Any, Any, object]]) -> None:
    """Like `enqueue_jobs`. The event loop runs only during the calls."""
    loop = asyncio.new_event_loop()
    enqueue_jobs(lambda now: loop.run_until_complete(enqueue(now)))
