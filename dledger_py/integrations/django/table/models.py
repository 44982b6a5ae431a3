"""The model of the table of tasks. `dledger_py.tasks.table.rows` explains its fields."""

from typing import Final

from django.db import models

# Stored results name these errors by their paths in this module.
from dledger_py.tasks.errors import TaskCancelled as TaskCancelled
from dledger_py.tasks.errors import TaskLost as TaskLost
from dledger_py.tasks.table.rows import Status

STATUS_LABELS: Final = {status.value: status.value.title() for status in Status}


class TaskRecord(models.Model):
    """One call of a task."""

    id = models.CharField(primary_key=True, max_length=32)
    task = models.TextField()
    arguments = models.TextField()
    backend = models.CharField(max_length=120)
    queue = models.CharField(max_length=120)
    topic = models.CharField(max_length=120, db_default="")
    """This is empty in a row from release 0.11, until a worker has adopted that."""
    priority = models.SmallIntegerField()
    fair_key = models.TextField(null=True)
    run_after = models.DateTimeField(null=True)
    expires_at = models.DateTimeField(null=True)
    unique_hash = models.CharField(max_length=64, null=True, unique=True)

    status = models.CharField(max_length=10, choices=STATUS_LABELS, default=Status.READY.value)
    enqueued_at = models.DateTimeField(db_index=True)
    started_at = models.DateTimeField(null=True)
    last_attempted_at = models.DateTimeField(null=True)
    finished_at = models.DateTimeField(null=True, db_index=True)
    worker_ids = models.JSONField(default=list)
    errors = models.TextField(default="[]")
    return_value = models.TextField(default="null")

    token = models.CharField(max_length=12)
    claim = models.CharField(max_length=12, null=True)
    is_sent = models.BooleanField()
    check_at = models.FloatField(null=True)

    class Meta:
        verbose_name = "task"
        indexes = (
            models.Index(fields=["topic", "is_sent", "check_at"], name="dledger_task_overdue"),
        )

    def __str__(self) -> str:
        return f"{self.task} ({self.id})"
