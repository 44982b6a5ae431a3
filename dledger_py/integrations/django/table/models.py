"""The row of a task, and the changes of its status.

Invariants:

* Only the message with the row's `token` can start the task. Each further send has a new token, so
  sending a task again is safe whether or not its earlier message is lost.
* Every unfinished row has a time, `check_at`, by which it should have changed again.
* A change is one conditional `UPDATE`, so no row is locked while its task runs.
"""

import json
import time
from dataclasses import asdict
from typing import Any, Final, Self

from django.db import models, router
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError
from django.utils import timezone
from django.utils.crypto import get_random_string

from dledger_py.integrations.django.task_types import as_task_error, update
from dledger_py.integrations.django.tasks import TaskMessage, as_aware

SEND_WAIT_S: Final = 3.0
"""How long the workers leave an unsent task to the process that has enqueued it."""

START_WAIT_S: Final = 60.0
"""How long after it is due a task may start before the workers suspect that its message is lost."""

DELAY_S_MAX: Final = 36_525 * 86_400.0
"""The brokers refuse a delay that is much longer than these 100 years."""


class TaskCancelled(Exception):
    """The error in the result of a cancelled task. Django has no status for such a task."""


class TaskLost(Exception):
    """The error in the result of a task that has repeatedly killed its workers."""


class Status(models.TextChoices):
    """Django's statuses, and one for a cancelled task."""

    READY = "READY"
    RUNNING = "RUNNING"
    SUCCESSFUL = "SUCCESSFUL"
    FAILED = "FAILED"
    CANCELLED = "CANCELLED"


class TaskRecord(models.Model):
    """One call of a task. Users' values are JSON text, because `jsonb` refuses some of them."""

    id = models.CharField(primary_key=True, max_length=32)
    task = models.TextField()
    arguments = models.TextField()
    backend = models.CharField(max_length=120)
    queue = models.CharField(max_length=120)
    priority = models.SmallIntegerField()
    run_after = models.DateTimeField(null=True)
    unique_hash = models.CharField(max_length=64, null=True, unique=True)
    """Identifies the task and its `unique_key` until it has finished."""

    status = models.CharField(max_length=10, choices=Status, default=Status.READY)
    enqueued_at = models.DateTimeField(db_index=True)
    started_at = models.DateTimeField(null=True)
    last_attempted_at = models.DateTimeField(null=True)
    finished_at = models.DateTimeField(null=True, db_index=True)
    worker_ids = models.JSONField(default=list)
    errors = models.TextField(default="[]")
    return_value = models.TextField(default="null")

    token = models.CharField(max_length=12)
    is_sent = models.BooleanField()
    check_at = models.FloatField(null=True)
    """In seconds since the Unix epoch, because a local time can jump."""

    class Meta:
        verbose_name = "task"
        indexes = (models.Index(fields=["is_sent", "check_at"], name="dledger_task_check"),)

    def __str__(self) -> str:
        return f"{self.task} ({self.id})"

    @classmethod
    def rows(cls) -> models.QuerySet:
        """Return all rows in the primary database, because a replica may be behind."""
        return cls.objects.using(router.db_for_write(cls))

    @classmethod
    def from_message(cls, message: TaskMessage, **fields: Any) -> Self:
        """Return an unsaved row. **Raises** ValueError if its message could never be sent."""
        row = cls(
            id=message.id,
            task=message.task,
            arguments=json.dumps([message.args, message.kwargs], ensure_ascii=False),
            priority=message.priority,
            run_after=message.run_after,
            enqueued_at=message.enqueued_at,
            **_unsent(),
            **fields,
        )
        row.as_message().encode()
        if row.due_at > time.time() + DELAY_S_MAX:
            raise ValueError(f"run_after must be within 100 years, got {message.run_after}")
        return row

    def as_message(self) -> TaskMessage:
        """Return the message that can start the task. Its arguments are only for the tools."""
        args, kwargs = json.loads(self.arguments)
        return TaskMessage(
            id=self.id,
            task=self.task,
            args=args,
            kwargs=kwargs,
            priority=self.priority,
            run_after=self.run_after,
            enqueued_at=self.enqueued_at,
            token=self.token,
        )

    def as_result(self, task: Task) -> TaskResult:
        """Return Django's view of the row, in which a cancelled task has failed."""
        result = self.as_message().as_result(task)
        update(
            result,
            status=TaskResultStatus("FAILED" if self.status == Status.CANCELLED else self.status),
            started_at=self.started_at,
            last_attempted_at=self.last_attempted_at,
            finished_at=self.finished_at,
            worker_ids=list(self.worker_ids),
            errors=[TaskError(**error) for error in json.loads(self.errors)],
            _return_value=json.loads(self.return_value),
        )
        return result

    @property
    def due_at(self) -> float:
        """When the task could first have started, in seconds since the Unix epoch."""
        times = (self.enqueued_at, self.run_after or self.enqueued_at)
        return max(as_aware(moment).timestamp() for moment in times)

    @property
    def attempt_s(self) -> float:
        """How long ago the last attempt started."""
        return time.time() - as_aware(self.last_attempted_at).timestamp()

    @property
    def deaths(self) -> int:
        """How many attempts of an unsuccessful task have no outcome."""
        return len(self.worker_ids) - len(json.loads(self.errors))

    # --- Each of the following changes returns False if the row has changed since it was read. ---

    def mark_sent(self) -> bool:
        """Record that the broker has stored the message."""
        return self._change(is_sent=True, check_at=max(time.time(), self.due_at) + START_WAIT_S)

    def renew(self, check_in_s: float) -> bool:
        """Record that the task is still running."""
        return self._change(check_at=time.time() + check_in_s)

    def replace_message(self) -> bool:
        """Make the task ready and its message invalid. The caller should send the new one."""
        return self._change(status=Status.READY, finished_at=None, **_unsent())

    def record(self, result: TaskResult, check_in_s: float) -> bool:
        """Save the start or the end of an attempt. A success is saved despite any other change."""
        fields = {
            "status": result.status.value,
            "started_at": result.started_at,
            "last_attempted_at": result.last_attempted_at,
            "worker_ids": list(result.worker_ids),
            "errors": json.dumps([asdict(error) for error in result.errors]),
            "is_sent": True,
            **(_finished() if result.is_finished else {"check_at": time.time() + check_in_s}),
        }
        if result.status != TaskResultStatus.SUCCESSFUL:
            return self._change(**fields)
        value = json.dumps(result.return_value)
        return bool(self.rows().filter(id=self.id).update(**fields, return_value=value))

    def give_up(self, error: Exception) -> bool:
        """Finish the task without an attempt, and add *error* to its result."""
        status = Status.CANCELLED if isinstance(error, TaskCancelled) else Status.FAILED
        errors = json.dumps([*json.loads(self.errors), asdict(as_task_error(error))])
        return self._change(status=status, errors=errors, **_finished())

    def _change(self, **fields: Any) -> bool:
        unchanged = {"status": self.status, "last_attempted_at": self.last_attempted_at}
        if not self.rows().filter(id=self.id, token=self.token, **unchanged).update(**fields):
            return False
        for name, value in fields.items():
            setattr(self, name, value)
        return True


def _unsent() -> dict[str, Any]:
    return {"token": get_random_string(12), "is_sent": False, "check_at": time.time() + SEND_WAIT_S}


def _finished() -> dict[str, Any]:
    return {"finished_at": timezone.now(), "unique_hash": None, "check_at": None}
