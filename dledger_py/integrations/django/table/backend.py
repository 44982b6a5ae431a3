"""The backend that inserts a row for each task, and sends its message after the commit."""

import hashlib
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Final

from django.core import checks
from django.db import transaction
from django.db.models import Q
from django.tasks import Task, TaskResult
from django.tasks.exceptions import TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils.module_loading import import_string

from dledger_py.client.deadlines import time_limit
from dledger_py.client.logs import escaping_logger
from dledger_py.integrations.django.table.models import Status, TaskCancelled, TaskRecord
from dledger_py.integrations.django.task_types import identify
from dledger_py.integrations.django.tasks import DledgerBackend

logger = escaping_logger(__name__)

SEND_TIMEOUT_S: Final = 1.0
"""How long a view waits for the brokers. This is enough for a leader change."""

PAUSE_S: Final = 10.0
"""How long a process leaves its tasks to the workers after a send has failed."""

_paused_until = -math.inf  # Django creates a backend for each thread or request.


class TableBackend(DledgerBackend):
    """A `BACKEND` for the `TASKS` setting that also keeps tasks in the database."""

    supports_get_result = True
    option_names = ("TOPIC_PREFIX", "KEEP_FINISHED")
    runner_path = "dledger_py.integrations.django.table.runner.TableRunner"

    @property
    def keep_finished(self) -> timedelta:
        """How long the row of a finished task is kept."""
        kept: timedelta = self.options.get("KEEP_FINISHED", timedelta(days=7))
        return kept

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Add the task to the current transaction, or return the earlier one with the same key."""
        row = TaskRecord.from_message(
            self.create_message(task, identify(task)[0], args, kwargs),
            backend=self.alias,
            queue=task.queue_name,
        )
        if (key := getattr(task, "unique_key", None)) is not None:
            row.unique_hash = hashlib.sha256(f"{task.module_path}:{key}".encode()).hexdigest()
        if key is None and getattr(task, "idempotency_key", None) is None:
            TaskRecord.rows().bulk_create([row])
        elif (stored := _insert_or_get(row)).token != row.token:
            return stored.as_result(task)
        result = row.as_result(task)
        task_enqueued.send_robust(type(self), task_result=result)
        self._send_on_commit(row)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the current result. **Raises** TaskResultDoesNotExist."""
        if (row := self._find(result_id, *Status)) is None:
            raise TaskResultDoesNotExist(result_id)
        task = row.as_message().configure(import_string(row.task), self.alias, row.queue)
        return row.as_result(task)

    def cancel(self, result_id: str) -> bool:
        """Cancel a waiting task in the current transaction, and return whether there was one."""
        while row := self._find(result_id, Status.READY):
            if row.give_up(TaskCancelled("the task was cancelled")):
                return True
        return False

    def retry(self, result_id: str) -> bool:
        """Enqueue a failed or cancelled task again, and return whether there was one."""
        row = self._find(result_id, Status.FAILED, Status.CANCELLED)
        if row is None or not row.replace_message():
            return False
        self._send_on_commit(row)
        return True

    def send_row(self, row: TaskRecord) -> None:
        """Send the message of a committed row. **Raises** ClientError and Django's errors."""
        self.send(row.queue, row.as_message())
        row.mark_sent()

    def check(self, **arguments: object) -> Iterator[checks.Error]:
        """Report the mistakes in the settings, without connecting."""
        yield from super().check(**arguments)
        kept: object = self.keep_finished
        if not isinstance(kept, timedelta) or not timedelta(hours=1) <= kept <= timedelta(36_500):
            text = f"KEEP_FINISHED must be a timedelta from an hour to 100 years, not {kept!r}"
            yield checks.Error(text, obj=f"TASKS[{self.alias!r}]", id="dledger.E004")

    def _find(self, result_id: str, *statuses: object) -> TaskRecord | None:
        if not str(result_id).isalnum():  # PostgreSQL refuses some other texts.
            return None
        rows = TaskRecord.rows().filter(id=result_id, backend=self.alias, status__in=statuses)
        row: TaskRecord | None = rows.first()
        return row

    def _send_on_commit(self, row: TaskRecord) -> None:
        transaction.on_commit(partial(self._send_if_possible, row), using=TaskRecord.rows().db)

    def _send_if_possible(self, row: TaskRecord) -> None:
        global _paused_until
        if time.monotonic() < _paused_until:
            return
        try:
            with time_limit(SEND_TIMEOUT_S):
                self.send_row(row)
        except Exception as error:
            _paused_until = time.monotonic() + PAUSE_S
            logger.warning("cannot send task %s, so a worker will send it: %s", row, error)


def _insert_or_get(row: TaskRecord) -> TaskRecord:
    """Insert *row* unless another has its id or its unique key, and return the one that remains."""
    same = Q(id=row.id) | Q(unique_hash=row.unique_hash) if row.unique_hash else Q(id=row.id)
    stored: TaskRecord | None = None
    while stored is None:  # The other task can finish between the two statements.
        TaskRecord.rows().bulk_create([row], ignore_conflicts=True)
        stored = TaskRecord.rows().filter(same).first()
    return stored
