"""A backend for `django.tasks`, which needs Django 6. It sends each task as a message.

Invariants:

* Each queue is a priority topic with one level for each of Django's priorities.
* A message only names a task. The name is looked up in the modules that are already imported, so
  a message can neither import a module nor call anything other than a `Task`.

See also: docs/guide/applications/django.md, and `task_handlers` for the worker's side.
"""

import inspect
import json
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskResult
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TASK_MAX_PRIORITY, TASK_MIN_PRIORITY
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued
from django.utils.json import normalize_json

from dledger_py.integrations.django.results import as_result
from dledger_py.integrations.django.sending import connect_arguments, get_client
from dledger_py.integrations.django.task_types import DledgerTask, identify
from dledger_py.integrations.django.times import as_aware
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.topics import Send, TaskTopics, UnsuitableTopic

PRIORITIES: Final = range(TASK_MIN_PRIORITY, TASK_MAX_PRIORITY + 1)

DEFAULT_PREFIX: Final = "tasks-"

_TOPIC: Final = re.compile(r"[\w-]{1,120}", re.ASCII)
"""A queue's consumer group has the name of its topic, and brokers limit that to 120 characters."""


class DledgerBackend(BaseTaskBackend):
    """A `BACKEND` for the `TASKS` setting that keeps tasks only in the broker."""

    task_class = DledgerTask
    supports_defer = True
    supports_async_task = True
    supports_priority = True
    supports_get_result = False
    option_names: tuple[str, ...] = ("TOPIC_PREFIX",)
    runner_path = "dledger_py.integrations.django.task_handlers.BackendRunner"

    @property
    def topic_prefix(self) -> str:
        """What precedes a queue's name in the name of its topic."""
        return str(self.options.get("TOPIC_PREFIX", DEFAULT_PREFIX))

    def topic_of(self, queue: str) -> str:
        """Return the name of a queue's topic and consumer group. **Raises** InvalidTask."""
        topic = f"{self.topic_prefix}{queue}"
        if not _TOPIC.fullmatch(topic):
            raise InvalidTask(
                f"queue {queue!r} would have the invalid topic {topic!r}; use at most 120 ASCII "
                "letters, digits, hyphens and underscores"
            )
        return topic

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Send the task immediately, even inside a transaction. **Raises** ClientError."""
        if getattr(task, "unique_key", None) is not None:
            raise InvalidTask("unique_key needs the TableBackend, which knows when a task finishes")
        task_id, key = identify(task)
        message = self.create_message(task, task_id, args, kwargs)
        send = Send(topic=self.topic_of(task.queue_name), message=message, idempotency_key=key)
        try:
            receipt = task_topics().send(send)
        except UnsuitableTopic as error:
            raise ImproperlyConfigured(str(error)) from error
        result = replace(as_result(message, task), recall_handle=receipt.recall_handle)
        task_enqueued.send_robust(type(self), task_result=result)
        return result

    def create_message(
        self, task: Task, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> TaskMessage:
        """Describe one call. **Raises** InvalidTask, or TypeError or ValueError for a value."""
        self.validate_task(task)
        self.topic_of(task.queue_name)
        if (found := find_task(task.module_path)) is None or found.func is not task.func:
            raise InvalidTask(
                f"a worker could not find the task as {task.module_path}; apply @task as the "
                "outermost decorator of a function at the top level of a module"
            )
        message = TaskMessage(
            id=task_id,
            task=task.module_path,
            args=[_encode(value) for value in normalize_json(args)],
            kwargs={name: _encode(value) for name, value in normalize_json(kwargs).items()},
            priority=int(task.priority),
            run_after=task.run_after and as_aware(task.run_after),
            enqueued_at=datetime.now(UTC),
            fair_key=getattr(task, "fair_key", None),
        )
        message.check_size()
        return message

    def check(self, **_arguments: object) -> Iterator[checks.Error]:
        """Report the mistakes in the settings, without connecting."""
        where = f"TASKS[{self.alias!r}]"
        try:
            connect_arguments()
        except ImproperlyConfigured as error:
            yield checks.Error(str(error), obj=where, id="dledger.E001")
        for option in self.options.keys() - self.option_names:
            text = f"unknown option {option!r}; the backend has {' and '.join(self.option_names)}"
            yield checks.Error(text, obj=where, id="dledger.E002")
        for queue in sorted(self.queues):
            try:
                self.topic_of(queue)
            except InvalidTask as error:
                yield checks.Error(str(error), obj=where, id="dledger.E003")


def find_task(path: str) -> Task | None:
    """Return the task at *path* in a module that is already imported, without running any code."""
    module, _, name = path.rpartition(".")
    found = inspect.getattr_static(sys.modules.get(module), name, None)
    return found if issubclass(type(found), Task) else None  # `isinstance` evaluates lazy objects.


def task_topics() -> TaskTopics:
    """Return the topics in the project's cluster. **Raises** ImproperlyConfigured."""
    return TaskTopics(get_client(), PRIORITIES)


def _encode(value: object) -> msgspec.Raw:
    """**Raises** ValueError for NaN and infinity, which msgspec would encode as null."""
    return msgspec.Raw(json.dumps(value, allow_nan=False, ensure_ascii=False).encode())
