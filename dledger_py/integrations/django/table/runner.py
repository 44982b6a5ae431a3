"""The worker's side of the table: it starts a task only if its row allows that, and repairs rows.

Invariants:

* A message is settled only after the outcome is in the row, however long the database is down.
* A redelivered message waits while another worker renews its row, up to the task's time limit.
* A row that is overdue gets a new message, unless the broker still has messages that are as old.
"""

import logging
import math
import threading
import time
from collections.abc import AsyncIterator, Callable
from copy import copy
from functools import partial
from typing import Any, Final

import anyio.to_thread
from django import db
from django.tasks import TaskResult
from django.utils import timezone

from dledger_py.client.errors import ClientError
from dledger_py.client.job_requests import count_blocking
from dledger_py.client.logs import escaping_logger
from dledger_py.client.sync import Message
from dledger_py.client.worker_consumer import is_redelivered, was_resent
from dledger_py.integrations.django.sending import get_client
from dledger_py.integrations.django.table.backend import TableBackend
from dledger_py.integrations.django.table.models import START_WAIT_S, Status, TaskLost, TaskRecord
from dledger_py.integrations.django.task_handlers import QueueRunner, mark_started
from dledger_py.integrations.django.tasks import TaskMessage
from dledger_py.worker import Reject, Retry, Worker
from dledger_py.worker.outcomes import RETRY_DELAY_S_MAX, TimeLimitExceeded, UnknownTask

logger = escaping_logger(__name__)


SWEEP_INTERVAL_S: Final = 3.0
SWEEP_ROWS_MAX: Final = 500
"""How many rows one step of a sweep handles, so that it does not delay the other steps."""

ALIVE_S: Final = 20.0
"""How long a renewal shows that a worker is alive. A sweep can wait 10 s for the brokers."""

SILENCE_S: Final = 15 * 60.0
"""When a running task's worker is presumed dead. Normally, the broker notices that much earlier."""

UNKNOWN_S_MAX: Final = 3600.0
"""How long a task waits for a worker that knows it. This is longer than a deployment."""

DEATHS_MAX: Final = 5
"""A task is lost after more deaths than this. By then, the broker has delivered it alone."""

WAIT_S_MAX: Final = 12 * 3600.0
"""How long a message is assumed to wait if the broker does not say."""

PAUSE_S: Final = 1.0


class TableRunner(QueueRunner):
    """Runs the tasks of one queue of a `TableBackend`."""

    backend: TableBackend

    def __init__(self, app: Worker, *arguments: Any, **options: Any) -> None:
        super().__init__(app, *arguments, **options)
        self._handler = app.handlers[-1]
        self._limit_s = self._handler.timeout_s or math.inf
        self._running: dict[int, tuple[TaskRecord, float]] = {}
        """Each thread's row, and the time after which the task has timed out for the last time."""
        app.lifespan(self._sweeping)

    # --- deliveries ------------------------------------------------------------------------------

    def handle(self, body: TaskMessage, message: Message) -> None:
        """Make one attempt if the task's row is waiting for this message."""
        if body.token is None:  # It was enqueued before the project used the table.
            return super().handle(body, message)
        is_last = message.delivery_attempt >= self.attempts
        fails_at = time.time() + (self._limit_s if is_last else math.inf)
        if (started := _with_database(partial(self._start, body, message))) is None:
            return
        row, result = started

        def save(error: BaseException | None) -> None:
            delay_s = error.after_s if isinstance(error, Retry) else None
            if delay_s is None:
                delay_s = self._handler.retry_delay_s(message.delivery_attempt)
            check_in_s = START_WAIT_S + (RETRY_DELAY_S_MAX if delay_s is None else delay_s)
            connection = db.connections[TaskRecord.rows().db]
            if not (connection.autocommit or connection.in_atomic_block):
                connection.close()  # The task has left autocommit off.
            _with_database(partial(row.record, result, check_in_s))

        self._running[threading.get_ident()] = (copy(row), fails_at)  # The sweeps change the copy.
        try:
            self.run(result, message, save)
        finally:
            del self._running[threading.get_ident()]

    def _start(self, body: TaskMessage, message: Message) -> tuple[TaskRecord, TaskResult] | None:
        """Mark the row as running, or return None if *message* must not start its task."""
        rows, may_take_over = TaskRecord.rows().filter(id=body.id), is_redelivered(message)
        while (row := rows.first()) and may_take_over and self._is_running_elsewhere(row):
            time.sleep(PAUSE_S)
        if row is None:
            logger.warning("task %.200s (%.40s) has no row, so it is dropped", body.task, body.id)
        if row is None or row.token != body.token:
            return None
        if row.status == Status.FAILED and was_resent(message):
            self.backend.retry(row.id)
            return None
        if row.status != Status.READY and not (row.status == Status.RUNNING and may_take_over):
            return None
        try:
            result = row.as_result(self.task_of(row.as_message()))
        except (UnknownTask, Reject) as error:
            if isinstance(error, UnknownTask) and time.time() < row.due_at + UNKNOWN_S_MAX:
                raise
            row.give_up(error)
            raise Reject(str(error)) from None
        mark_started(result)
        return (row, result) if row.record(result, SILENCE_S) else None

    def _is_running_elsewhere(self, row: TaskRecord) -> bool:
        if row.status != Status.RUNNING or row.attempt_s > self._limit_s:
            return False
        renewed_at: float = row.check_at - SILENCE_S
        return time.time() < renewed_at + ALIVE_S

    # --- sweeps ----------------------------------------------------------------------------------

    async def _sweeping(self) -> AsyncIterator[None]:
        stopped = threading.Event()
        name = f"{self.topic} sweeps"
        threading.Thread(target=self._sweep_until, args=[stopped], name=name, daemon=True).start()
        try:
            yield
        finally:
            stopped.set()
        if self._running:  # Only `dledger worker` stops without waiting for its threads.
            await anyio.to_thread.run_sync(self._fail_overdue, abandon_on_cancel=True)

    def _fail_overdue(self) -> None:
        """Fail the tasks whose messages become dead letters when this process has ended."""
        error = TimeLimitExceeded(f"it exceeded its time limit of {self._limit_s:g} s")
        for row, fails_at in list(self._running.values()):
            if fails_at <= time.time():
                _with_database(partial(row.give_up, error))

    def _sweep_until(self, stopped: threading.Event) -> None:
        # The tasks may use up a pool, and would start again if their rows were not renewed.
        connection = db.connections[TaskRecord.rows().db]
        options = {**connection.settings_dict["OPTIONS"]}
        options.pop("pool", None)
        connection.settings_dict = {**connection.settings_dict, "OPTIONS": options}
        is_behind = has_failed = False
        while not stopped.wait(0 if is_behind else SWEEP_INTERVAL_S):
            try:
                is_behind, has_failed = self.sweep(), False
            except Exception as error:
                if not has_failed:
                    logger.warning("cannot sweep %s, and will keep trying: %s", self.topic, error)
                is_behind, has_failed = False, True
            db.connections.close_all()

    def sweep(self) -> bool:
        """Renew, prune and repair the rows, and return whether there are more to handle."""
        rows, now = TaskRecord.rows().filter(backend=self.backend.alias), time.time()
        for row, _ in list(self._running.values()):
            if row.status == Status.RUNNING and row.attempt_s >= SWEEP_INTERVAL_S:
                row.renew(SILENCE_S)

        expired = rows.filter(finished_at__lt=timezone.now() - self.backend.keep_finished)
        if pruned := list(expired.values_list("id", flat=True)[:SWEEP_ROWS_MAX]):
            expired.filter(id__in=pruned).delete()

        overdue = rows.filter(queue=self.queue, check_at__lte=now).order_by("check_at")
        # For `is_sent=True`, Django writes a condition for which SQLite does not use the index.
        sent, unsent = overdue.filter(is_sent__in=[True]), overdue.filter(is_sent__in=[False])
        lost = []
        if sent.exists():
            lost = list(sent.filter(check_at__lte=now - self._longest_wait_s())[:SWEEP_ROWS_MAX])
        if repairs := [*lost, *unsent[:SWEEP_ROWS_MAX]]:
            for row in repairs:
                self._repair(row)
            logger.info("tasks of %s that had no message: %d", self.topic, len(repairs))
        return max(len(pruned), len(repairs)) >= SWEEP_ROWS_MAX

    def _longest_wait_s(self) -> float:
        try:
            counts = count_blocking(get_client(), self.topic, self.topic)
        except ClientError:  # The other broker groups can still take the unsent tasks.
            counts = None
        if counts is None or counts.blocked or (counts.ready and counts.oldest_ready_ms is None):
            return WAIT_S_MAX
        return (counts.oldest_ready_ms or 0) / 1000

    def _repair(self, row: TaskRecord) -> None:
        if row.status == Status.RUNNING and row.deaths > DEATHS_MAX:
            row.give_up(TaskLost(f"its worker died {row.deaths} times while it ran"))
        elif row.replace_message():
            self.backend.send_row(row)


def _with_database[T](step: Callable[[], T]) -> T:
    """Repeat *step* until the database is available. The worker keeps the message meanwhile."""
    level = logging.WARNING
    while True:
        try:
            return step()
        except db.Error as error:
            logger.log(level, "cannot use the table of tasks, and will keep trying: %s", error)
            db.connections.close_all()
        level = logging.DEBUG
        time.sleep(PAUSE_S)
