"""Runs statements with a time limit, on a connection that is replaced after any failure.

A driver's call cannot be interrupted, so each connection has a thread. The thread of a statement
that hangs is abandoned, and closes its connection when the statement returns.

Invariant: work may run more than once, and may take effect after it has been reported as failed.
"""

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, Final

from dledger_py.tasks.table.background import IDLE_S, start_thread
from dledger_py.tasks.table.statements import Connection, Database

TIMEOUT_S: Final = 10.0

TIMEOUT_S_MAX: Final = 80.0
"""The limit doubles while statements hang, so that abandoned connections do not pile up."""

POOL_CONNECTIONS_MAX: Final = 8  # A server allows about 100 connections for all processes.

type Work[T] = Callable[[Connection], T]


class DatabaseTimeout(TimeoutError):
    """An indefinite error: the database has not responded in time."""


class LimitedConnection:
    """One connection at a time, which any number of threads may use in turn."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._turn = threading.Lock()
        self._thread: _ConnectionThread | None = None
        self._timeout_s = TIMEOUT_S

    def run[T](self, work: Work[T]) -> T:
        """Return the result of *work*. **Raises** its exception, or DatabaseTimeout."""
        if not self._turn.acquire(timeout=self._timeout_s):
            raise DatabaseTimeout("the database has not responded to an earlier statement")
        try:
            if self._thread is not None and (result := self._thread.submit(work)):
                try:
                    return self._wait(result)
                except DatabaseTimeout:
                    raise
                except Exception:
                    pass  # The connection may only have been closed while it was idle.
            self._thread = _ConnectionThread(self._database)
            return self._wait(self._thread.start(work))
        finally:
            self._turn.release()

    def _wait[T](self, result: Future[T]) -> T:
        try:
            result.exception(self._timeout_s)
        except TimeoutError:
            timeout_s, self._timeout_s = self._timeout_s, min(2 * self._timeout_s, TIMEOUT_S_MAX)
            self._abandon(result)
            raise DatabaseTimeout(f"the database has not responded for {timeout_s:g} s") from None
        self._timeout_s = TIMEOUT_S
        return result.result()

    def _abandon(self, result: Future[Any]) -> None:
        result.cancel()  # This succeeds if the thread is still connecting.
        self._thread = None


class ConnectionPool:
    """Several connections, for work that may wait for a lock and must not delay other work."""

    def __init__(self, database: Database) -> None:
        # Using the most recent one first lets the others close.
        self._free = queue.LifoQueue[LimitedConnection]()
        for _ in range(POOL_CONNECTIONS_MAX):
            self._free.put(LimitedConnection(database))

    def run[T](self, work: Work[T]) -> T:
        """Like `LimitedConnection.run`."""
        try:
            connection = self._free.get(timeout=TIMEOUT_S)
        except queue.Empty:
            raise DatabaseTimeout(
                f"{POOL_CONNECTIONS_MAX} earlier calls are still waiting for the database or a lock"
            ) from None
        try:
            return connection.run(work)
        finally:
            self._free.put(connection)


class _ConnectionThread:
    """Owns one connection, until that has been idle for a while or any work has failed."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._requests = queue.SimpleQueue[tuple[Work[Any], Future[Any]]]()
        self._lock = threading.Lock()
        self._has_ended = False

    def start[T](self, work: Work[T]) -> Future[T]:
        """Connect, and run the first work."""
        self._requests.put((work, result := Future[T]()))
        start_thread("task table connection", lambda: self._connect(result))
        return result

    def submit[T](self, work: Work[T]) -> Future[T] | None:
        """Run further work, or return None if the connection has been closed."""
        with self._lock:
            if self._has_ended:
                return None
            self._requests.put((work, result := Future[T]()))
        return result

    def _connect(self, first: Future[Any]) -> None:
        try:
            self._database.connect(self._serve)
        except Exception as error:
            self._has_ended = True
            if not first.done() and first.set_running_or_notify_cancel():
                first.set_exception(error)

    def _serve(self, connection: Connection) -> None:
        while not self._has_ended:
            with suppress(queue.Empty):
                self._run(connection, *self._requests.get(timeout=IDLE_S))
                continue
            with self._lock:
                self._has_ended = self._requests.empty()

    def _run[T](self, connection: Connection, work: Work[T], result: Future[T]) -> None:
        if not result.set_running_or_notify_cancel():
            return
        try:
            result.set_result(work(connection))
        except Exception as error:
            self._has_ended = True
            result.set_exception(error)
