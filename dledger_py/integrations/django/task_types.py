"""Extends Django's task and its result with keys and a recall handle."""

from dataclasses import dataclass, replace
from typing import Any

from django.tasks import Task, TaskResult

from dledger_py.tasks.messages import check_key, create_id


@dataclass(frozen=True, kw_only=True)
class DledgerTask(Task):
    """What `@task` returns if its backend is a `DledgerBackend`."""

    idempotency_key: str | None = None
    """The task is enqueued once for this key, within an hour or for as long as its row is kept."""
    unique_key: str | None = None
    """The task is not enqueued while one with this key has not started. This needs the table."""
    fair_key: str | None = None
    """Names a tenant. The keys of one queue and priority are served in turn."""

    def using(
        self,
        *,
        idempotency_key: str | None = None,
        unique_key: str | None = None,
        fair_key: str | None = None,
        **options: Any,
    ) -> DledgerTask:
        """Return a copy with other options."""
        keys = {"idempotency_key": idempotency_key, "unique_key": unique_key, "fair_key": fair_key}
        given: dict[str, Any] = {name: key for name, key in keys.items() if key is not None}
        for name, key in given.items():
            if not isinstance(key, str) or not key:
                raise ValueError(f"{name} must be a non-empty str, not {key!r}")
        if fair_key is not None:
            check_key("fair_key", fair_key)
        task: DledgerTask = super().using(**options)
        return replace(task, **given) if given else task


@dataclass(frozen=True, slots=True, kw_only=True)
class DledgerTaskResult(TaskResult):
    """What `enqueue` returns."""

    recall_handle: str | None = None
    """The text with which `Client.recall` cancels the task, or None if the task is already due.

    It cannot be the id, which must be shorter than 64 characters and is part of the message.
    """


def identify(task: Task) -> tuple[str, str | None]:
    """Return the id for a new result of *task*, and the idempotency key of its message.

    Different tasks may use the same key, and every repetition of a key has the same id.
    """
    if (key := getattr(task, "idempotency_key", None)) is None:
        return create_id(), None
    key = f"{task.module_path}:{key}"
    return create_id(f"{task.queue_name}:{key}"), key
