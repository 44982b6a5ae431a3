"""The handlers that run the tasks of `django.tasks`, and send its signals.

Invariant: every attempt sends `task_started` and then `task_finished`, and a receiver that raises
an exception does not change the outcome of the task.
"""

import os
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from traceback import format_exception
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.tasks import TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from dledger_py.client import ClientError
from dledger_py.client.declared_topics import ensure_priority_topic
from dledger_py.client.sync import Client, Message
from dledger_py.integrations.django.tasks import (
    PRIORITIES,
    DledgerBackend,
    TaskMessage,
    declare_topic,
    find_task,
)
from dledger_py.worker import Reject, Worker
from dledger_py.worker.outcomes import UnknownTask

OPTIONS: Final = ("concurrency", "backoff", "timeout_s")
"""The other arguments of a handler would skip tasks or disable their priorities."""

ATTEMPTS_MAX: Final = 10_000
"""Django counts attempts by the length of a list, which a message must not make enormous."""


def add_handlers(
    app: Worker, queues: Sequence[str], alias: str, attempts: int, options: Mapping[str, Any]
) -> None:
    """See `handle_tasks`."""
    if unknown := options.keys() - OPTIONS:
        raise TypeError(f"handle_tasks() got an unexpected keyword argument {min(unknown)!r}")
    if type(attempts) is not int or not 1 <= attempts <= ATTEMPTS_MAX:
        raise ValueError(f"attempts must be an integer from 1 to {ATTEMPTS_MAX}, got {attempts!r}")
    backend = task_backends[alias]
    if not isinstance(backend, DledgerBackend):
        raise ImproperlyConfigured(
            f"the BACKEND of TASKS[{alias!r}] must be {DledgerBackend.__module__}.DledgerBackend, "
            f"not {type(backend).__name__}"
        )
    if not queues and not backend.queues:
        raise ImproperlyConfigured(
            f"TASKS[{alias!r}] allows any queue, so name the queues to handle, as in "
            'handle_tasks(app, "default")'
        )
    for queue in queues or sorted(backend.queues):
        if backend.queues and queue not in backend.queues:
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}] has no queue {queue!r} (it has {sorted(backend.queues)})"
            )
        _add_handler(app, backend, queue, attempts, options)


def _add_handler(
    app: Worker, backend: DledgerBackend, queue: str, attempts: int, options: Mapping[str, Any]
) -> None:
    topic = backend.topic_of(queue)

    def declare(client: Client) -> None:
        declare_topic(client, topic)
        with suppress(ClientError):  # This only sets the numbers that the tools show.
            ensure_priority_topic(client, topic, PRIORITIES)

    def handle(body: TaskMessage, message: Message) -> None:
        attempt = min(message.delivery_attempt, ATTEMPTS_MAX)
        result = _read_result(body, backend, queue)
        _run(result, type(backend), attempt, is_last=attempt >= attempts)

    handle.__name__ = topic  # Logs and metrics show this name.
    app.handler(topic, group=topic, attempts=attempts, **options)(handle)
    app.on_startup(declare)


def _read_result(body: TaskMessage, backend: DledgerBackend, queue: str) -> TaskResult:
    if (task := find_task(body.task)) is None:
        raise UnknownTask(
            f"{body.task[:200]!r} is not a task in a module that the worker has imported"
        )
    try:
        task = task.using(
            priority=body.priority,
            queue_name=queue,
            run_after=body.run_after,
            backend=backend.alias,
        )
    except InvalidTask as error:
        raise Reject(f"invalid task: {error}") from None
    return body.as_result(task)


def _run(result: TaskResult, sender: type, attempt: int, *, is_last: bool) -> None:
    """Make one attempt, and raise the task's exception for the worker to report."""
    task, now = result.task, timezone.now()
    result.worker_ids.extend(
        [*["unknown"] * (attempt - 1), f"{socket.gethostname()}:{os.getpid()}"]
    )
    _update(result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
    task_started.send_robust(sender, task_result=result)
    context = [TaskContext(task_result=result)] if task.takes_context else []
    try:
        value = normalize_json(task.call(*context, *result.args, **result.kwargs))
    except BaseException as error:
        path = f"{type(error).__module__}.{type(error).__qualname__}"
        traceback = "".join(format_exception(error))
        result.errors.append(TaskError(exception_class_path=path, traceback=traceback))
        if is_last or isinstance(error, Reject):
            _update(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
        else:
            _update(result, status=TaskResultStatus.READY)
        task_finished.send_robust(sender, task_result=result)  # Receivers may use `sys.exc_info`.
        raise
    status = TaskResultStatus.SUCCESSFUL
    _update(result, status=status, finished_at=timezone.now(), _return_value=value)
    task_finished.send_robust(sender, task_result=result)


def _update(result: TaskResult, **fields: object) -> None:
    """Change a frozen result in place, as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)
