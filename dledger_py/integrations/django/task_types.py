"""Extends Django's task and its result with an idempotency key and a recall handle."""

import hashlib
from dataclasses import dataclass, replace
from typing import Any

from django.tasks import Task, TaskResult
from django.utils.crypto import get_random_string


@dataclass(frozen=True, kw_only=True)
class DledgerTask(Task):
    """What `@task` returns if its backend is a `DledgerBackend`."""

    idempotency_key: str | None = None

    def using(self, *, idempotency_key: str | None = None, **options: Any) -> "DledgerTask":
        """Return a copy with other options. Within an hour, a key enqueues the task only once."""
        task: DledgerTask = super().using(**options)
        if idempotency_key is None:
            return task
        if not isinstance(idempotency_key, str) or not idempotency_key:
            raise ValueError(f"idempotency_key must be a non-empty str, not {idempotency_key!r}")
        return replace(task, idempotency_key=idempotency_key)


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
        return get_random_string(32), None
    key = f"{task.module_path}:{key}"
    return hashlib.sha256(f"{task.queue_name}:{key}".encode()).hexdigest()[:32], key
