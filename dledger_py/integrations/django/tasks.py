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
from datetime import datetime
from typing import Any, Final

import msgspec
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TASK_MAX_PRIORITY, TASK_MIN_PRIORITY
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import task_enqueued
from django.utils import timezone
from django.utils.json import normalize_json

from dledger_py.client import AccessDenied, NoRoute, Receipt
from dledger_py.client.bodies import encode_body
from dledger_py.client.deadlines import one_timeout
from dledger_py.client.declared_topics import (
    create_priority_topic,
    ensure_priority_topic,
    keep_priority_topic,
)
from dledger_py.client.sync import Client
from dledger_py.integrations.django.sending import connect_arguments, get_client
from dledger_py.integrations.django.task_types import DledgerTask, DledgerTaskResult, identify

PRIORITIES: Final = range(TASK_MIN_PRIORITY, TASK_MAX_PRIORITY + 1)
LEVELS: Final = len(PRIORITIES)

DEFAULT_PREFIX: Final = "tasks-"

_TOPIC: Final = re.compile(r"[\w-]{1,120}", re.ASCII)
"""A queue's consumer group has the name of its topic, and brokers limit that to 120 characters."""


class TaskMessage(msgspec.Struct, frozen=True, kw_only=True):
    """The body of a task's message, as JSON. Workers of other releases may read it."""

    id: str
    task: str
    args: list[Any]
    kwargs: dict[str, Any]
    priority: int
    run_after: datetime | None
    enqueued_at: datetime
    token: str | None = None
    """Only a task with a row in the table has a token. See `table.models`."""

    def encode(self) -> bytes:
        """**Raises** ValueError if the message is too large, and for NaN and infinity."""
        fields = msgspec.structs.asdict(self)  # msgspec would encode NaN as null.
        text = json.dumps(fields, allow_nan=False, ensure_ascii=False, default=datetime.isoformat)
        return encode_body(text)

    def configure(self, task: Task, backend: str, queue: str) -> Task:
        """Return *task* with the options with which it was enqueued. **Raises** InvalidTask."""
        return task.using(
            priority=self.priority, queue_name=queue, run_after=self.run_after, backend=backend
        )

    def as_result(self, task: Task) -> DledgerTaskResult:
        """Return the result of a task that has been enqueued and has not started."""
        return DledgerTaskResult(
            task=task,
            id=self.id,
            status=TaskResultStatus.READY,
            enqueued_at=self.enqueued_at,
            started_at=None,
            last_attempted_at=None,
            finished_at=None,
            args=self.args,
            kwargs=self.kwargs,
            backend=task.backend,
            errors=[],
            worker_ids=[],
        )


class DledgerBackend(BaseTaskBackend):
    """A `BACKEND` for the `TASKS` setting that keeps tasks only in the broker."""

    task_class = DledgerTask
    supports_defer = True
    supports_async_task = True
    supports_priority = True
    supports_get_result = False
    option_names: tuple[str, ...] = ("TOPIC_PREFIX",)
    runner_path = "dledger_py.integrations.django.task_handlers.QueueRunner"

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
        receipt = self.send(task.queue_name, message, key)
        result = replace(message.as_result(task), recall_handle=receipt.recall_handle)
        task_enqueued.send_robust(type(self), task_result=result)
        return result

    def create_message(
        self, task: Task, task_id: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> TaskMessage:
        """Describe one call. **Raises** InvalidTask, and TypeError if an argument is not JSON."""
        self.validate_task(task)
        self.topic_of(task.queue_name)
        if (found := find_task(task.module_path)) is None or found.func is not task.func:
            raise InvalidTask(
                f"a worker could not find the task as {task.module_path}; apply @task as the "
                "outermost decorator of a function at the top level of a module"
            )
        return TaskMessage(
            id=task_id,
            task=task.module_path,
            args=normalize_json(args),
            kwargs=normalize_json(kwargs),
            priority=int(task.priority),
            run_after=task.run_after,
            enqueued_at=timezone.now(),
        )

    def send(self, queue: str, message: TaskMessage, key: str | None = None) -> Receipt:
        """Send *message* with the idempotency *key*. **Raises** ClientError and ValueError."""
        topic, body, client = self.topic_of(queue), message.encode(), get_client()
        with one_timeout(client):
            declare_topic(client, topic)
            return client.send(
                topic,
                body,
                tag=message.task,
                keys=[message.id],
                idempotency_key=key,
                **_schedule(message),
            )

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


def declare_topic(client: Client, topic: str) -> None:
    """Create or convert a topic that lacks the levels. **Raises** ImproperlyConfigured."""
    keep_priority_topic(client, topic, PRIORITIES)
    try:
        queues = client.queues(topic)
    except NoRoute:
        create_priority_topic(client, topic, PRIORITIES)
        return
    if (count := 1 + max((queue.queue_id for queue in queues), default=LEVELS)) >= LEVELS:
        return
    try:
        ensure_priority_topic(client, topic, PRIORITIES)
    except AccessDenied as error:
        raise ImproperlyConfigured(
            f"topic {topic!r} has {count} queues, but tasks need one for each priority; run "
            f"`dledger admin updateTopic -t {topic} -r {LEVELS} -w {LEVELS} "
            f"-a +message.type=PRIORITY,+priority.lowest={TASK_MIN_PRIORITY}`"
        ) from error


def as_aware(time: datetime) -> datetime:
    """Add the project's time zone to a time that has none, as all have without `USE_TZ`."""
    return time.replace(tzinfo=time.tzinfo or timezone.get_default_timezone())


def _schedule(message: TaskMessage) -> dict[str, Any]:
    """Return the arguments of `send` that say when the task runs."""
    level, due = message.priority - TASK_MIN_PRIORITY, message.run_after
    if due is None:
        return {"priority": level}
    return {"delay": as_aware(due), "queue": level}  # It then gets the priority of its queue.
