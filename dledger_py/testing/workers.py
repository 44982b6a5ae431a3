"""Runs a `Worker` against the cluster under test, and keeps the clock from overtaking it.

Invariants:

* Handlers take no virtual time. The clock does not move while a handler runs or a message is
  waiting for one, so a jump never ends a message's invisible time.
* If the worker does not become idle in time, the call fails instead of moving the clock.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
)
from copy import copy
from typing import TYPE_CHECKING, Any, Literal, NoReturn

import anyio
import pytest
import trio
from attrs import define, field, frozen

from dledger_py.broker.app import Broker
from dledger_py.broker.state import names
from dledger_py.client import Client, sync
from dledger_py.client.transport.loop_thread import LoopThread
from dledger_py.embedded.clock import REACTION_TIMEOUT_S, ROUND_MAX_S, Clock
from dledger_py.embedded.cluster_thread import ClusterThread, Handle, awaitable, blocking
from dledger_py.embedded.progress import ConsumerProgress
from dledger_py.embedded.reactions import Reaction, Reactions
from dledger_py.embedded.virtual_time import time_controls
from dledger_py.tasks.table.tables import is_sending
from dledger_py.testing.backends import Backend
from dledger_py.worker import RunningWorker, Worker, WorkerStatistics
from dledger_py.worker.handlers import Handler
from dledger_py.worker.selection import select_handlers

IDLE_ROUNDS = 2
"""The worker runs in another thread, so one look could fall between two of its steps."""


@define(eq=False)
class _WorkerWatch:
    """Observes the consumer groups of one worker. The methods run in the cluster's thread."""

    _backend: Backend
    _handlers: Sequence[Handler]
    _timeout_s: float
    running: RunningWorker | None = field(default=None, init=False)

    async def create_topics(self) -> None:
        """Create the missing topics, which a running consumer would take a second to discover."""
        if (cluster := self._backend.cluster) is not None:
            for topic in dict.fromkeys(handler.topic for handler in self._handlers):
                topics = (await cluster.clock.wait_arrived()).context.state.topics
                if topics.get(topic) is None and not names.is_dead_letter_topic(topic):
                    await self._backend.create_topic(topic)

    @contextmanager
    def holding_clock(self) -> Iterator[None]:
        """Make the clock wait for the worker during the block. Any thread may call this."""
        holds = self._backend.cluster.clock.holds if self._backend.cluster else []
        holds.append(self.wait_idle)
        try:
            yield
        finally:
            holds.remove(self.wait_idle)

    async def wait_idle(self, timeout_s: float | None = None) -> None:
        """Wait until the worker has handled every message that is due, and reported the outcomes.

        This includes the messages that its handlers send, but not the retries and delayed messages
        that are still scheduled. *timeout_s* is measured in real time, and its default is pytest's
        `rocketmq_timeout` setting.

        **Raises** AssertionError if the worker is still busy after *timeout_s*.
        """
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        if not timeout_s >= 0:
            raise ValueError(f"timeout_s must not be negative, got {timeout_s}")
        assert self._backend.cluster is not None
        clock = self._backend.cluster.clock
        started_s = certain_at_s = trio.current_time()
        idle_rounds = 0
        while idle_rounds < IDLE_ROUNDS:
            expected = set(self._expected(clock, await clock.wait_arrived()))
            idle_rounds = 0 if expected else idle_rounds + 1
            now_s = trio.current_time()
            if not expected or any(reaction.certain for reaction in expected):
                certain_at_s = now_s
            elif now_s - certain_at_s > REACTION_TIMEOUT_S:
                clock.missed |= expected  # An SQL92 filter may have excluded these messages.
            if expected and now_s - started_s >= timeout_s:
                raise AssertionError(
                    f"the worker is still busy after {timeout_s:g} s; waiting for "
                    f"{min(expected, key=lambda reaction: reaction.key is not None).text}. The "
                    "clock does not advance while a handler runs. If the handler is just slow, "
                    "increase rocketmq_timeout in pytest.ini"
                )
            if expected:
                await trio.sleep(min((now_s - started_s) / 10, ROUND_MAX_S / 2))  # Back off.

    def _expected(self, clock: Clock, broker: Broker) -> Iterator[Reaction]:
        context = broker.context
        reactions = Reactions(context, clock.watch, clock.journal, anyio.get_current_task())
        for group in dict.fromkeys(handler.group for handler in self._handlers):
            progress = ConsumerProgress(group, context, clock.watch, clock.journal)
            if any(activity.handling for activity in progress.activities):
                yield Reaction(f"the handlers of group {group} to return", certain=True)
            elif progress.probes:  # Otherwise, the worker has stopped.
                for reaction in reactions.consumer_reactions(progress):
                    if reaction.certain or reaction not in clock.missed:
                        yield reaction
        yield from reactions.pending_requests()
        if is_sending():
            yield Reaction("the table of tasks to send its jobs", certain=True)
        now_ms = context.now_ms()
        if any(scheduler.has_work(now_ms) for scheduler in time_controls(broker).schedulers):
            yield Reaction("the broker to deliver the messages that are due", certain=True)

    @property
    def is_embedded(self) -> bool:
        return self._backend.cluster is not None


class _WorkerHandle(Handle):
    _target: _WorkerWatch

    def statistics(self) -> WorkerStatistics:
        """Return what each handler has done so far."""
        assert self._target.running is not None
        return self._target.running.statistics()

    def _bound(self, name: str) -> Any:
        __tracebackhide__ = True
        if name == "wait_idle" and not self._target.is_embedded:
            pytest.skip(f"{name} is not available on the external cluster given by --rocketmq")
        return super()._bound(name)


class WorkerUnderTest(_WorkerHandle):
    """The value of `with rocketmq_worker(app)`."""

    client: sync.Client
    """The worker's client, which the test may use to send messages."""

    wait_idle = blocking(_WorkerWatch.wait_idle)


class AsyncWorkerUnderTest(_WorkerHandle):
    """The value of `async with rocketmq_worker(app)`."""

    client: Client
    """The worker's client, which the test may use to send messages."""

    wait_idle = awaitable(_WorkerWatch.wait_idle)
    _create_topics = awaitable(_WorkerWatch.create_topics)


@frozen
class WorkerFixture:
    """The value of the `rocketmq_worker` fixture."""

    _thread: ClusterThread[Backend]
    _timeout_s: float

    def __call__(
        self, app: Worker, *, backend: Literal["asyncio", "trio"] = "asyncio", **options: Any
    ) -> _WorkerContext:
        """Return a context manager that runs *app*, and drains it on exit.

        With `async with`, the worker runs in the test's event loop. With a plain `with`, it runs in
        a background thread under *backend*. *options* are the arguments of `Worker.running`.
        """
        if not isinstance(app, Worker):
            raise TypeError(f"rocketmq_worker() needs a dledger_py.worker.Worker, not {app!r:.80}")
        cluster = self._thread.opened.result()
        handlers = select_handlers(app.handlers, options.get("handlers"))
        watch = _WorkerWatch(cluster, handlers, self._timeout_s)
        async_worker = AsyncWorkerUnderTest(self._thread, watch)
        running = _creating_topics(app, async_worker).running(
            cluster.address, **{"connect_wait_s": self._timeout_s, **options}
        )
        return _WorkerContext(
            _open_blocking(WorkerUnderTest(self._thread, watch), running, backend),
            _open_async(async_worker, running),
        )


def _creating_topics(app: Worker, worker: AsyncWorkerUnderTest) -> Worker:
    """Return a copy of *app* that creates the topics which its own hooks have not created."""

    async def create_topics() -> AsyncIterator[None]:
        await worker._create_topics()
        yield

    app = copy(app)
    app._hooks = app._hooks.copy()
    app.lifespan(create_topics)
    return app


@contextmanager
def _open_blocking(
    worker: WorkerUnderTest, running: AbstractAsyncContextManager[RunningWorker], backend: str
) -> Iterator[WorkerUnderTest]:
    watch = worker._target
    loop = LoopThread(backend)
    try:
        with watch.holding_clock(), loop.open(running) as watch.running:
            worker.client = sync.Client(loop, watch.running.client)
            yield worker
    finally:
        loop.ended = True
        loop.end()


@asynccontextmanager
async def _open_async(
    worker: AsyncWorkerUnderTest, running: AbstractAsyncContextManager[RunningWorker]
) -> AsyncIterator[AsyncWorkerUnderTest]:
    watch = worker._target
    with watch.holding_clock():
        async with running as watch.running:
            worker.client = watch.running.client
            yield worker


@frozen
class _WorkerContext:
    """A context manager that supports both `with` and `async with`."""

    _blocking: AbstractContextManager[WorkerUnderTest]
    _awaitable: AbstractAsyncContextManager[AsyncWorkerUnderTest]

    def __enter__(self) -> WorkerUnderTest:
        return self._blocking.__enter__()

    def __exit__(self, *exception: Any) -> bool | None:
        return self._blocking.__exit__(*exception)

    async def __aenter__(self) -> AsyncWorkerUnderTest:
        return await self._awaitable.__aenter__()

    async def __aexit__(self, *exception: Any) -> bool | None:
        return await self._awaitable.__aexit__(*exception)

    if not TYPE_CHECKING:  # Type checkers should still report unknown attributes.

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"the context manager has no attribute {name!r}; use `with rocketmq_worker(app) as "
                "worker:`, or `async with` in an async test"
            )
