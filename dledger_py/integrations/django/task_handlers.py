"""The handlers that run the tasks of `django.tasks`, and send its signals.

Invariants:

* Every attempt sends `task_started` and then `task_finished`.
* Neither a return value that cannot be stored nor a signal's receiver fails an attempt.
"""

import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from attrs import frozen
from django.core.exceptions import ImproperlyConfigured
from django.tasks import TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTask
from django.tasks.signals import log_task_finished, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from dledger_py.client.logs import escaping_logger
from dledger_py.integrations.django.results import as_enqueued, as_result, update
from dledger_py.integrations.django.tasks import DledgerBackend, find_task, task_topics
from dledger_py.tasks.attempts import Attempt, as_attempt
from dledger_py.tasks.messages import TaskMessage
from dledger_py.tasks.runners import JobRunner
from dledger_py.tasks.table.claims import worker_id
from dledger_py.tasks.table.rows import Row, describe_error
from dledger_py.tasks.table.sweeper import Sweeper, sweeping
from dledger_py.tasks.table.tables import Table
from dledger_py.tasks.topics import TaskTopics
from dledger_py.worker import Postpone, Reject, Worker
from dledger_py.worker.outcomes import UnknownTask, check_returned, unwrap_outcome

logger = escaping_logger(__name__)

OPTIONS: Final = ("concurrency", "backoff", "timeout_s")
"""The other arguments of a handler would skip tasks or disable their priorities."""

ATTEMPTS_MAX: Final = 10_000
"""Django counts attempts by the length of a list, which a message must not make enormous."""

SAVE_WAIT_S: Final = 5.0
"""How long `task_finished` waits for the row to show the outcome, if the time limit allows."""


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
    for queue in queues:
        if backend.queues and queue not in backend.queues:
            raise ImproperlyConfigured(
                f"TASKS[{alias!r}] has no queue {queue!r} (it has {sorted(backend.queues)})"
            )
    runner = import_string(backend.runner_path)(backend, queues or sorted(backend.queues))
    for queue in runner.queues:
        topic, queue_runner = backend.topic_of(queue), QueueRunner(runner, queue)
        app._add_intercepted(
            queue_runner.run,
            queue_runner,
            name=topic,
            topic=topic,
            group=topic,
            fair=True,
            attempts=attempts,
            **options,
        )
    app.lifespan(runner.serving)


@frozen
class BackendRunner:
    """What the queues of a backend share in a worker. This one has no table."""

    backend: DledgerBackend
    queues: Sequence[str]

    def table_named(self, database: str | None) -> Table:
        """Return the table in a database. **Raises** UnknownTask if the worker cannot use it."""
        raise UnknownTask("the task has a row, but this worker does not use the TableBackend")

    def sweepers(self) -> list[Sweeper]:
        """Return a sweeper for each database."""
        return []

    async def serving(self) -> AsyncIterator[None]:
        """Create the queues' topics, and sweep their rows while the worker runs."""
        await task_topics().declare_early(map(self.backend.topic_of, self.queues))
        async with sweeping(self.sweepers()):
            yield


@frozen
class QueueRunner(JobRunner):
    """Runs the tasks of one queue."""

    runner: BackendRunner
    queue: str

    def topics(self) -> TaskTopics:
        return task_topics()

    def table_of(self, body: TaskMessage) -> Table:
        return self.runner.table_named(body.database)

    def new_row(self, body: TaskMessage) -> Row:
        backend, queue = self.runner.backend, self.queue
        return Row.from_message(
            body, backend=backend.alias, queue=queue, topic=backend.topic_of(queue)
        )

    def check(self, body: TaskMessage) -> None:
        if find_task(body.task) is None:
            raise UnknownTask(
                f"{body.task[:200]!r} is not a task in a module that the worker has imported"
            )

    def run(self, body: TaskMessage) -> None:
        """Make one attempt in this thread, and raise the task's exception for the worker."""
        with (attempt := as_attempt(body)).running():
            result = self._started_result(attempt)
            task, sender = result.task, type(self.runner.backend)
            task_started.send_robust(sender, task_result=result)
            context = [TaskContext(task_result=result)] if task.takes_context else []
            try:
                value = task.call(*context, *result.args, **result.kwargs)
                check_returned(value)
            except BaseException as error:
                _record_failure(attempt, result, unwrap_outcome(error))
                task_finished.send_robust(sender, task_result=result)  # They may use `exc_info`.
                raise
            _record_success(attempt, result, value)
            task_finished.send_robust(sender, task_result=result)

    def _started_result(self, attempt: Attempt) -> TaskResult:
        message, alias = attempt.message, self.runner.backend.alias
        try:
            task = as_enqueued(find_task(message.task), message, backend=alias, queue=self.queue)
        except InvalidTask as error:
            raise Reject(f"invalid task: {error}") from None
        result = as_result(message, task, attempt.row)
        if attempt.row is None:
            now, earlier = timezone.now(), ["unknown"] * (min(attempt.number, ATTEMPTS_MAX) - 1)
            update(result, status=TaskResultStatus.RUNNING, started_at=now, last_attempted_at=now)
            result.worker_ids.extend([*earlier, worker_id()])
        return result


def _record_failure(attempt: Attempt, result: TaskResult, error: BaseException) -> None:
    if not isinstance(error, Postpone):
        result.errors.append(TaskError(**describe_error(error)))
    if attempt.is_final(error):
        update(result, status=TaskResultStatus.FAILED, finished_at=timezone.now())
    else:
        update(result, status=TaskResultStatus.READY)
    _save(attempt, error)


def _record_success(attempt: Attempt, result: TaskResult, value: object) -> None:
    update(result, status=TaskResultStatus.SUCCESSFUL, finished_at=timezone.now())
    try:
        attempt.value = json.dumps(normalize_json(value))
        update(result, _return_value=json.loads(attempt.value))
    except Exception as error:
        logger.warning("task %s succeeded, but its result is not JSON: %s", result.task.name, error)
    _save(attempt, None)


def _save(attempt: Attempt, error: BaseException | None) -> None:
    """Save the outcome before the receivers look at it, unless the database is down."""
    attempt.save(error)
    if attempt.saved is not None and _has_receivers():
        with suppress(TimeoutError):
            attempt.saved.exception(max(0, min(SAVE_WAIT_S, attempt.remaining_s / 2)))


def _has_receivers() -> bool:
    """Check whether `task_finished` has a receiver besides Django's, which only logs."""
    return any(entry[0][0] != id(log_task_finished) for entry in task_finished.receivers)
