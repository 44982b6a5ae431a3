"""A task, which enqueues calls of its function."""

from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Concatenate, Self, cast

import anyio.to_thread
import msgspec
from attrs import evolve, field, frozen

from dledger_py.tasks.definitions import TaskDefinition
from dledger_py.tasks.errors import UnknownJob
from dledger_py.tasks.jobs import Job
from dledger_py.tasks.messages import TaskMessage, create_id
from dledger_py.tasks.options import Duration, JobOptions
from dledger_py.tasks.stores import NewJob, Store
from dledger_py.tasks.table.requests import is_valid_id


@frozen(eq=False)
class Task[**P, R, C]:
    """What `TaskApp.task` returns. Calling it calls the function directly.

    `P` are the function's parameters and `R` is its result. `C` is what a direct call returns,
    which is a coroutine for an async function.

    :meta private-constructor:
    """

    _definition: TaskDefinition
    _options: JobOptions

    @property
    def name(self) -> str:
        """The name that identifies the task in its application."""
        return self._definition.name

    @property
    def topic(self) -> str:
        """The name of the task's topic, which is also that of its consumer group."""
        return self._definition.topic

    def __repr__(self) -> str:
        return f"<Task {self.topic}>"

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> C:
        """Call the function here and now, as a unit test would."""
        return cast(C, self._definition.function(*args, **kwargs))

    def using(
        self,
        *,
        session: object | None = None,
        delay: Duration | datetime | None = None,
        expires: Duration | datetime | None = None,
        priority: int | None = None,
        fair_key: str | None = None,
        unique_key: str | None = None,
        idempotency_key: str | None = None,
    ) -> Self:
        """Return a copy of the task whose jobs have these options.

        - *session*: the job is part of this session's transaction. This needs the table.
        - *delay*: how long the job waits, as in `"10m"`, or the time at which it is due.
        - *expires*: how long after it is due the job may still start an attempt, or until when.
        - *priority*: from -5 to 5. Among the jobs of this task, higher numbers run first.
        - *fair_key*: names a tenant. The keys of one task and priority are served in turn.
        - *unique_key*: if a job of this task with this key has not started yet, `enqueue` returns
          that job. Jobs with one key do not overlap. This needs the table.
        - *idempotency_key*: the job is enqueued once for this key, for as long as its row is kept,
          or for an hour without the table.

        **Raises** TypeError or ValueError if an option is unsuitable.
        """
        if session is not None:
            self._definition.store.require_table("session=")
        if unique_key is not None:
            self._definition.store.require_table("unique_key=")
        options = self._options.changed(
            session=session,
            delay=delay,
            expires=expires,
            priority=priority,
            fair_key=fair_key,
            unique_key=unique_key,
            idempotency_key=idempotency_key,
        )
        return evolve(self, options=options)

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Enqueue a call with these arguments, and return its job.

        **Blocks** until the job has been inserted into the table, or without one, until the brokers
        have stored it.

        **Raises** TypeError or ValueError if the arguments do not suit the function's annotations,
        or are larger than 4 MiB as JSON. Raises the database's errors with the table, and
        ClientError without it.
        """
        return enqueue_calls(self._definition.store, [self.prepare(*args, **kwargs)])[0]

    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Job[R]:
        """Like `enqueue`, for async code and for an async session."""
        calls = [self.prepare(*args, **kwargs)]
        return (await enqueue_calls_async(self._definition.store, calls))[0]

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        """Return a call for `TaskApp.enqueue_many` or `TaskApp.schedule`, without enqueuing it."""
        return Call(
            self._definition, self._options, *self._definition.signature.encode(args, kwargs)
        )

    def job(self, job_id: str) -> Job[R]:
        """Return the job with this id, without reading it. This needs the table.

        **Raises** UnknownJob if no job could have this id.
        """
        self._definition.store.require_table("job()")
        if not is_valid_id(job_id):
            raise UnknownJob(f"{self.topic} has no job {job_id!r:.80}")
        return _job(self._definition, job_id)

    def on_dead[T](
        self, function: Callable[Concatenate[str, P], T]
    ) -> Callable[Concatenate[str, P], T]:
        """Register a function that runs when a job has failed for good, and return it unchanged.

        It receives the reason, followed by the job's arguments, and may be plain or async. It runs
        at least once for each dead letter, and is retried if it fails.
        """
        self._definition.add_hook(function)
        return function


@frozen(eq=False)
class Call[R]:
    """A task with its options and arguments, which has not been enqueued.

    :meta private-constructor:
    """

    _definition: TaskDefinition
    _options: JobOptions = field(repr=False)
    _args: list[msgspec.Raw] = field(repr=False)
    _kwargs: dict[str, msgspec.Raw] = field(repr=False)

    def _as_new_job(self) -> NewJob:
        options, topic = self._options, self._definition.topic
        idempotency_key = options.idempotency_key and f"{topic}:{options.idempotency_key}"
        now, run_after, expires_at = options.times()
        message = TaskMessage(
            id=create_id(idempotency_key),
            task=self._definition.name,
            args=self._args,
            kwargs=self._kwargs,
            priority=options.priority,
            run_after=run_after,
            enqueued_at=now,
            expires_at=expires_at,
            fair_key=options.fair_key,
        )
        message.check_size()
        return NewJob(
            topic=topic,
            message=message,
            unique_key=options.unique_key and f"{topic}:{options.unique_key}",
            idempotency_key=idempotency_key,
        )


def enqueue_calls[R](store: Store, calls: Iterable[Call[R]]) -> list[Job[R]]:
    """See `TaskApp.enqueue_many`."""
    if not (listed := list(calls)):
        return []
    session, new_jobs = _read_calls(store, listed)
    if store.session_table is not None:
        rows = store.apply(store.insertion(new_jobs), session)
        return _jobs(listed, [row.id for row in rows])
    return [
        _job(call._definition, new_job.message.id, receipt.recall_handle)
        for call, new_job, receipt in zip(listed, new_jobs, store.send(new_jobs), strict=True)
    ]


async def enqueue_calls_async[R](store: Store, calls: Iterable[Call[R]]) -> list[Job[R]]:
    """Like `enqueue_calls`."""
    if not (listed := list(calls)):
        return []
    if store.session_table is None:
        return await anyio.to_thread.run_sync(partial(enqueue_calls, store, listed))
    session, new_jobs = _read_calls(store, listed)
    rows = await store.apply_async(store.insertion(new_jobs), session)
    return _jobs(listed, [row.id for row in rows])


def check_call(store: Store, call: object) -> None:
    """Raise TypeError or ValueError unless *call* is a call of a task that uses *store*."""
    if not isinstance(call, Call):
        raise TypeError(f"expected a call such as task.prepare(...), not {call!r:.80}")
    if call._definition.store is not store:
        raise ValueError(
            f"{call._definition.topic} is not a task of the application {store.name!r}"
        )


def _read_calls(store: Store, calls: Sequence[Call[Any]]) -> tuple[object | None, list[NewJob]]:
    for call in calls:
        check_call(store, call)
    session = calls[0]._options.session
    if any(call._options.session is not session for call in calls):
        raise ValueError("calls that are enqueued together must all have the same session=")
    return session, [call._as_new_job() for call in calls]


def _jobs[R](calls: Sequence[Call[R]], ids: Sequence[str]) -> list[Job[R]]:
    return [_job(call._definition, job_id) for call, job_id in zip(calls, ids, strict=True)]


def _job(definition: TaskDefinition, job_id: str, recall_handle: str | None = None) -> Job[Any]:
    return Job(
        id=job_id,
        topic=definition.topic,
        signature=definition.signature,
        store=definition.store,
        recall_handle=recall_handle,
    )
