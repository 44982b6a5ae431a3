"""Presents a job's message and its row as Django's `Task` and `TaskResult`."""

import json
from dataclasses import replace

from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import TaskError

from dledger_py.integrations.django.task_types import DledgerTask, DledgerTaskResult
from dledger_py.integrations.django.times import as_project_time
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.table.rows import Row, Status


def as_enqueued(task: Task, message: TaskMessage, *, backend: str, queue: str) -> Task:
    """Return *task* with the options with which it was enqueued. **Raises** InvalidTask."""
    run_after = as_project_time(message.run_after)
    if message.fair_key is not None and isinstance(task, DledgerTask):
        task = replace(task, fair_key=message.fair_key)
    return task.using(
        priority=message.priority, queue_name=queue, run_after=run_after, backend=backend
    )


def as_result(message: TaskMessage, task: Task, row: Row | None = None) -> DledgerTaskResult:
    """Return the result of a task. Without a row, it has not started."""
    result = DledgerTaskResult(
        task=task,
        id=message.id,
        status=TaskResultStatus.READY,
        enqueued_at=as_project_time(message.enqueued_at),
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=[json.loads(bytes(value)) for value in message.args],
        kwargs={name: json.loads(bytes(value)) for name, value in message.kwargs.items()},
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )
    if row is not None:
        update(
            result,
            # Django has no status for a cancelled task.
            status=TaskResultStatus("FAILED" if row.status == Status.CANCELLED else row.status),
            started_at=as_project_time(row.started_at),
            last_attempted_at=as_project_time(row.last_attempted_at),
            finished_at=as_project_time(row.finished_at),
            worker_ids=list(row.worker_ids),
            errors=[TaskError(**error) for error in json.loads(row.errors)],
            _return_value=json.loads(row.return_value),
        )
    return result


def update(result: TaskResult, **fields: object) -> None:
    """Change a frozen result in place, as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)
