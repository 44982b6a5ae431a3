"""A job, through which a caller follows or cancels one call of a task."""

import math
import time
from collections.abc import Iterator
from functools import partial
from typing import Final, cast

import anyio
import anyio.to_thread
from attrs import field, frozen

from dledger_py.client import ResponseError
from dledger_py.tasks.arguments import TaskSignature
from dledger_py.tasks.errors import TaskCancelled, TaskFailed, UnknownJob
from dledger_py.tasks.stores import Change, Store
from dledger_py.tasks.table import requests
from dledger_py.tasks.table.rows import UNSTORED_VALUE, Row, Status, create_token
from dledger_py.tasks.table.statements import Statements
from dledger_py.worker.options import checked_seconds

POLL_S_MIN: Final = 0.005
POLL_S_MAX: Final = 0.5
POLL_FRACTION: Final = 0.2
"""`Job.result` reads the row again after a fraction of the time that it has waited."""

_ALREADY_DELIVERED: Final = 604  # The response code of a recall that is too late.


@frozen(kw_only=True)
class Job[R]:
    """One call of a task whose function returns `R`. `Task.job` finds it again by its `id`.

    Each method has an async form, whose name starts with `a`. All except `cancel` need the table,
    and raise the database's errors. They see only what has been committed.

    :meta private-constructor:
    """

    id: str
    _topic: str = field(repr=False)
    _signature: TaskSignature = field(repr=False, eq=False)
    _store: Store = field(repr=False, eq=False)
    _recall_handle: str | None = field(default=None, repr=False, eq=False)

    def status(self) -> Status:
        """Return the job's status. **Raises** UnknownJob."""
        return Status(self._row("status()").status)

    async def astatus(self) -> Status:
        """Like `status`."""
        return await anyio.to_thread.run_sync(self.status, abandon_on_cancel=True)

    def result(self, timeout_s: float | str | None = None) -> R:
        """Wait until the job has finished, and return the value of the task's function.

        **Raises** TaskFailed, TaskCancelled or UnknownJob, and TimeoutError after *timeout_s*.
        """
        pauses = self._pauses(timeout_s)
        while not (row := self._row("result()")).is_finished:
            time.sleep(next(pauses))
        return self._value(row)

    async def aresult(self, timeout_s: float | str | None = None) -> R:
        """Like `result`."""
        pauses = self._pauses(timeout_s)
        read = partial(anyio.to_thread.run_sync, self._row, "result()", abandon_on_cancel=True)
        while not (row := await read()).is_finished:  # noqa: ASYNC110
            await anyio.sleep(next(pauses))
        return self._value(row)

    def cancel(self, *, session: object | None = None) -> bool:
        """Cancel the job if it is waiting, and return whether it is now cancelled.

        With *session*, this is part of that transaction. Without the table, only a job that
        `enqueue` has returned can be cancelled, and only during its `delay`.
        """
        if self._store.session_table is None and session is None:
            return self._recall()
        return self._store.apply(Change(self._cancel), session)

    async def acancel(self, *, session: object | None = None) -> bool:
        """Like `cancel`."""
        if session is None:
            return await anyio.to_thread.run_sync(self.cancel)
        return await self._store.apply_async(Change(self._cancel), session)

    def retry(self, *, session: object | None = None) -> bool:
        """Enqueue the job again if it has failed or was cancelled, and return whether it had.

        It has all its attempts again, and does not expire.
        """
        return self._store.apply(self._retrying(), session)

    async def aretry(self, *, session: object | None = None) -> bool:
        """Like `retry`."""
        return await self._store.apply_async(self._retrying(), session)

    def _row(self, feature: str) -> Row:
        self._store.require_table(feature)
        row = self._store.read(self.id)
        if row is None or row.topic != self._topic:
            raise UnknownJob(
                f"{self._topic} has no job {self.id}; its transaction has not committed, or it "
                "finished long ago"
            )
        return row

    def _pauses(self, timeout_s: float | str | None) -> Iterator[float]:
        limit_s = math.inf if timeout_s is None else checked_seconds("timeout_s", timeout_s)
        started_s = time.monotonic()

        def pause_s() -> float:
            if (waited_s := time.monotonic() - started_s) >= limit_s:
                raise TimeoutError(f"job {self.id} has not finished within {limit_s:g} s")
            return min(max(POLL_S_MIN, POLL_FRACTION * waited_s), POLL_S_MAX, limit_s - waited_s)

        return iter(pause_s, None)

    def _value(self, row: Row) -> R:
        if row.status == Status.CANCELLED:
            raise TaskCancelled(f"job {self.id} was cancelled")
        if row.status == Status.FAILED:
            raise TaskFailed(row.last_traceback)
        if row.return_value == UNSTORED_VALUE:
            raise ValueError(
                f"job {self.id} has succeeded, but its value could not be stored; the worker's log "
                "has the reason"
            )
        return cast(R, self._signature.decode_result(row.return_value))

    def _cancel(self, statements: Statements) -> bool:
        if (row := self._lock(statements)) is None:
            return False
        return row.status == Status.CANCELLED or requests.cancel(statements, row)

    def _retrying(self) -> Change[bool]:
        self._store.require_table("retry()")
        token = create_token()

        def work(statements: Statements) -> bool:
            row = self._lock(statements)
            return row is not None and requests.retry(statements, row, topic=row.topic, token=token)

        return Change(work, [(self.id, token)])

    def _lock(self, statements: Statements) -> Row | None:
        row = requests.lock(statements, self.id)
        return row if row is not None and row.topic == self._topic else None

    def _recall(self) -> bool:
        if self._recall_handle is None:
            return False
        try:
            self._store.clients.current().recall(self._recall_handle)
        except ResponseError as error:
            if error.code == _ALREADY_DELIVERED:
                return False
            raise
        return True
