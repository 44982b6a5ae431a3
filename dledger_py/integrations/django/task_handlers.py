"""The handlers that run the tasks of `django.tasks`, and send its signals.

Invariants:

* Every attempt sends `task_started` and then `task_finished`.
* Only the task's own exception fails an attempt, and not its return value or a signal's receiver.
"""

import json
import os
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from dledger_py.client import ClientError
from dledger_py.client.deadlines import one_timeout
from dledger_py.client.declared_topics import ensure_priority_topic
from dledger_py.client.logs import escaping_logger
from dledger_py.client.sync import Client, Message
from dledger_py.integrations.django.task_types import as_task_error, update
from dledger_py.integrations.django.tasks import (
    PRIORITIES,
    DledgerBackend,
    TaskMessage,
    declare_topic,
    find_task,
)
from dledger_py.worker import Reject, Worker
from dledger_py.worker.outcomes import UnknownTask

logger = escaping_logger(__name__)

OPTIONS: Final = ("concurrency", "backoff", "timeout_s")
"""The other arguments of a handler would skip tasks or disable their priorities."""

ATTEMPTS_MAX: Final = 10_000
"""Django counts attempts by the length of a list, which a message must not make enormous."""

DECLARATION_TIMEOUT_FRACTION: Final = 0.3
"""Limits how long each queue delays the worker's start while a broker group is down."""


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
        import_string(backend.runner_path)(app, backend, queue, attempts, **options)


class QueueRunner:
    """Runs the tasks of one queue. Creating it adds its handler and its hooks to *app*."""

    def __init__(
        self, app: Worker, backend: DledgerBackend, queue: str, attempts: int, **options: Any
    ) -> None:
        self.backend, self.queue, self.attempts = backend, queue, attempts
        self.topic = backend.topic_of(queue)

        def handle(body: TaskMessage, message: Message) -> None:
            self.handle(body, message)

        handle.__name__ = self.topic  # Logs and metrics show this name.
        app.handler(self.topic, group=self.topic, attempts=attempts, **options)(handle)
        app.on_startup(self._declare)

    def _declare(self, client: Client) -> None:
        """Create the topic early. During an outage, this is left to the first `enqueue`."""
        with one_timeout(client, DECLARATION_TIMEOUT_FRACTION):
            try:
                declare_topic(client, self.topic)
            except ClientError as error:
                if not error.retryable:
                    raise
            with suppress(ClientError):  # This only sets the numbers that the tools show.
                ensure_priority_topic(client, self.topic, PRIORITIES)

    def handle(self, body: TaskMessage, message: Message) -> None:
        """Make one attempt, and raise the task's exception for the worker to report."""
        if body.token is not None:
            raise UnknownTask("the task has a row, but this worker does not use the TableBackend")
        result = body.as_result(self.task_of(body))
        result.worker_ids.extend(["unknown"] * (min(message.delivery_attempt, ATTEMPTS_MAX) - 1))
        mark_started(result)
        self.run(result, message)

    def task_of(self, body: TaskMessage) -> Task:
        """Return the task with the options of *body*. **Raises** UnknownTask or Reject."""
        if (task := find_task(body.task)) is None:
            raise UnknownTask(
                f"{body.task[:200]!r} is not a task in a module that the worker has imported"
            )
        try:
            return body.configure(task, self.backend.alias, self.queue)
        except InvalidTask as error:
            raise Reject(f"invalid task: {error}") from None

    def run(
        self,
        result: TaskResult,
        message: Message,
        save: Callable[[BaseException | None], None] = lambda _error: None,
    ) -> None:
        """Call a started task, update *result*, and *save* it before the receivers are notified."""
        task, sender = result.task, type(self.backend)
        task_started.send_robust(sender, task_result=result)
        context = [TaskContext(task_result=result)] if task.takes_context else []
        try:
            value = task.call(*context, *result.args, **result.kwargs)
        except BaseException as error:
            result.errors.append(as_task_error(error))
            if message.delivery_attempt >= self.attempts or isinstance(error, Reject):
                update(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
            else:
                update(result, status=TaskResultStatus.READY)
            save(error)
            task_finished.send_robust(sender, task_result=result)  # They may use `sys.exc_info`.
            raise
        update(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now())
        try:
            update(result, _return_value=json.loads(json.dumps(normalize_json(value))))
        except Exception as error:
            logger.warning("task %s succeeded, but its result is not JSON: %s", task.name, error)
        save(None)
        task_finished.send_robust(sender, task_result=result)


def mark_started(result: TaskResult) -> None:
    """Record in *result* that this process starts an attempt."""
    now = timezone.now()
    result.worker_ids.append(f"{socket.gethostname()}:{os.getpid()}")
    update(result, status=TaskResultStatus.RUNNING, last_attempted_at=now)
    update(result, started_at=result.started_at or now)
