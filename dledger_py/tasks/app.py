"""The `TaskApp`, a worker whose functions can be enqueued like calls."""

import logging
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Any, Final, Protocol, overload

from attrs import evolve

from dledger_py.readers.environment import DEFAULT_NAME_SERVERS
from dledger_py.tasks.arguments import TaskSignature
from dledger_py.tasks.definitions import HOOK_SUFFIX, TaskDefinition
from dledger_py.tasks.jobs import Job
from dledger_py.tasks.options import Duration, JobOptions
from dledger_py.tasks.sessions import SessionTable
from dledger_py.tasks.stores import Store
from dledger_py.tasks.table.sweeper import KEEP_FINISHED, Sweeper, check_keep_finished, sweeping
from dledger_py.tasks.tasks import Call, Task, check_call, enqueue_calls, enqueue_calls_async
from dledger_py.values.cluster_urls import ClusterUrl
from dledger_py.worker import RunningWorker, Worker
from dledger_py.worker.options import checked_seconds
from dledger_py.worker.signatures import (
    Function,
    UnresolvedAnnotation,
    check_runs_when_called,
    name_of,
    names_in_caller,
)

logger = logging.getLogger(__name__)

ATTEMPTS: Final = 5
BACKOFF: Final = ("10s", "1m", "10m", "1h")
"""By default, a job outlasts an outage of a little more than an hour."""

TOPIC_CHARACTERS_MAX: Final = 120 - len(HOOK_SUFFIX)
"""Brokers limit the name of a consumer group to 120 characters."""

_APP_NAME: Final = re.compile(r"[\w-]+", re.ASCII)
_TASK_NAME: Final = re.compile(r"\w+", re.ASCII)
"""It has no hyphen, so the tasks of different applications never have the same topic."""


class TaskDecorator(Protocol):
    """What `TaskApp.task` returns if it is given options."""

    @overload
    def __call__[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Task[P, R, Coroutine[Any, Any, R]]: ...

    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> Task[P, R, R]: ...


class TaskApp(Worker):
    """A `Worker` with tasks. Creating it does not connect to anything.

    Jobs are sent to the cluster that `DLEDGER_URL` names, or while the application's worker runs in
    this process, to the cluster of that worker.

    - *name*: the start of the name of each task's topic. Applications and environments that share a
      cluster or a database must have different names.
    - *table*: a `dledger_py.integrations.sqlalchemy.TaskTable`, which then has a row for each job.
    - *keep_finished*: how long the row of a finished job is kept, at least an hour.
    - *invisible_s*, *drain_timeout_s*: as for `Worker`.
    """

    def __init__(
        self,
        name: str,
        *,
        table: SessionTable | None = None,
        keep_finished: Duration = KEEP_FINISHED,
        invisible_s: float | str = 30.0,
        drain_timeout_s: float | str = 25.0,
    ) -> None:
        super().__init__(invisible_s=invisible_s, drain_timeout_s=drain_timeout_s)
        if not isinstance(name, str) or not _APP_NAME.fullmatch(name):
            raise ValueError(
                f"invalid application name {name!r:.80}; use only ASCII letters, digits, - and _"
            )
        if table is not None and not hasattr(table, "run_async"):
            raise TypeError(f"table must be a TaskTable(metadata, engine), not {table!r:.80}")
        self.name = name
        self._keep_finished = timedelta(seconds=checked_seconds("keep_finished", keep_finished))
        check_keep_finished("keep_finished", self._keep_finished)
        self._store = Store(name=name, session_table=table)
        self._tasks: dict[str, TaskDefinition] = {}
        self.lifespan(self._serving)

    @overload
    def task[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> Task[P, R, Coroutine[Any, Any, R]]: ...

    @overload
    def task[**P, R](self, function: Callable[P, R], /) -> Task[P, R, R]: ...

    @overload
    def task(
        self,
        /,
        *,
        name: str | None = None,
        attempts: int | None = ATTEMPTS,
        backoff: Duration | Sequence[Duration] | None = None,
        timeout_s: float | str | None = None,
        expires: Duration | None = None,
        priority: int = 0,
        concurrency: int = 16,
    ) -> TaskDecorator: ...

    def task(
        self,
        function: Function | None = None,
        /,
        *,
        name: str | None = None,
        attempts: int | None = ATTEMPTS,
        backoff: Duration | Sequence[Duration] | None = None,
        timeout_s: float | str | None = None,
        expires: Duration | None = None,
        priority: int = 0,
        concurrency: int = 16,
    ) -> Any:
        """Turn a plain or async function into a `Task`. Use it with or without options.

        Each parameter needs an annotation whose values JSON can represent.

        - *name*: identifies the task, and is by default that of the function. Jobs that are waiting
          under one name do not run under another.
        - *attempts*, *timeout_s*, *concurrency*: as for `Worker.handler`.
        - *backoff*: as for `Worker.handler`. The default is 10 s, 1 min, 10 min, and then 1 h.
        - *expires*, *priority*: the defaults for `Task.using`.

        **Raises** TypeError or ValueError if an option or the function is unsuitable.
        """
        options = JobOptions().changed(expires=expires, priority=priority)
        if backoff is None:
            backoff = () if attempts == 1 else BACKOFF
        names = names_in_caller(2)

        def register(function: Function) -> Task[..., Any, Any]:
            check_runs_when_called(function)
            definition = self._define(name or name_of(function), function, names)
            definition.add_handler(
                attempts=attempts, backoff=backoff, timeout_s=timeout_s, concurrency=concurrency
            )
            self._tasks[definition.name] = definition
            return Task(definition, options)

        return register if function is None else register(function)

    def enqueue_many[R](self, calls: Iterable[Call[R]]) -> list[Job[R]]:
        """Enqueue *calls*, which `Task.prepare` returns, and return their jobs in the same order.

        With the table, this takes one statement, and either all calls are enqueued or none is.
        Without it, some may have been enqueued if it fails. The errors are those of `Task.enqueue`.
        """
        return enqueue_calls(self._store, calls)

    async def aenqueue_many[R](self, calls: Iterable[Call[R]]) -> list[Job[R]]:
        """Like `enqueue_many`, for async code and for an async session."""
        return await enqueue_calls_async(self._store, calls)

    def schedule(
        self,
        call: Call[Any],
        *,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        every: Duration | None = None,
        name: str | None = None,
    ) -> None:
        """Add a periodic job that enqueues *call*, which `Task.prepare` returns, at each tick.

        - *cron*, *timezone*, *every*: as for `Worker.periodic`.
        - *name*: tells several schedules of one task apart.

        **Raises** TypeError or ValueError if an argument is unsuitable.
        """
        check_call(self._store, call)
        if call._options.session is not None or call._options.idempotency_key is not None:
            raise ValueError("a scheduled call can have neither session= nor idempotency_key=")
        job = call._definition.topic if name is None else f"{call._definition.topic}-{name}"

        @self.periodic(
            job, cron=cron, timezone=timezone, every=every, attempts=None, owner=self.name
        )
        def enqueue(tick: datetime) -> None:
            options = evolve(call._options, idempotency_key=f"{job}-{tick.timestamp():.0f}")
            if isinstance(options.expires, timedelta):  # A missed tick has used up some of that.
                left = options.expires - max(timedelta(), datetime.now(UTC) - tick)
                if left <= timedelta():
                    logger.warning("%s skips its tick of %s, which has expired", job, tick)
                    return
                options = evolve(options, expires=left)
            self.enqueue_many([evolve(call, options=options)])

    def running(
        self,
        name_servers: str | Sequence[str] | ClusterUrl = DEFAULT_NAME_SERVERS,
        **options: Any,
    ) -> AbstractAsyncContextManager[RunningWorker]:
        """Like `Worker.running`. During the block, jobs are sent to the worker's cluster."""
        for definition in self._tasks.values():
            definition.signature.check()
        return self._sending_to(name_servers, options, super().running(name_servers, **options))

    def _define(self, name: str, function: Function, names: Any) -> TaskDefinition:
        topic = f"{self.name}-{name}"
        if not _TASK_NAME.fullmatch(name) or len(topic) > TOPIC_CHARACTERS_MAX:
            raise ValueError(
                f"invalid task name {name!r}; pass a name= of ASCII letters, digits and "
                f"underscores, with at most {TOPIC_CHARACTERS_MAX - len(self.name) - 1} characters"
            )
        if name in self._tasks:
            raise ValueError(f"the application already has a task {name}(); pass another name=")
        signature = TaskSignature(function, names)
        with suppress(UnresolvedAnnotation):  # The module may define the name further down.
            signature.check()
        return TaskDefinition(
            worker=self,
            store=self._store,
            name=name,
            topic=topic,
            function=function,
            signature=signature,
        )

    @asynccontextmanager
    async def _sending_to(
        self,
        name_servers: str | Sequence[str] | ClusterUrl,
        options: dict[str, Any],
        worker: AbstractAsyncContextManager[RunningWorker],
    ) -> AsyncIterator[RunningWorker]:
        async with self._store.clients.of_worker(name_servers, options), worker as running:
            yield running

    async def _serving(self) -> AsyncIterator[None]:
        """Create the tasks' topics, and sweep their rows while the worker runs."""
        topics, names = self._store.topics(), [task.topic for task in self._tasks.values()]
        await topics.declare_early(names)
        sweepers = []
        if self._store.session_table is not None:
            await self._store.table().wait_reachable()
            sweeper = Sweeper(
                table=self._store.table(),
                topics=topics,
                topic_names=names,
                backend=self.name,
                keep_finished=self._keep_finished,
            )
            sweepers.append(sweeper)
        async with sweeping(sweepers):
            yield
