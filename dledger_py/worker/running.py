"""Starts, supervises and stops a worker.

Invariants:

* Start-up connects, runs the hooks, and then joins the consumer groups. Shutdown is the reverse,
  so a hook can use the client, and no async handler runs outside the hooks.
* One task directs all of these steps. Once start-up is complete, that task is shielded from the
  application's cancellation, so outcomes are reported and shutdown hooks run.
* The consumers open and close concurrently, so they wait for a silent broker only once.
"""

import logging
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Final

import anyio

from dledger_py.client import Client, NoNameServer, open_tasks
from dledger_py.client.bridge import open_bridge
from dledger_py.worker.abandoned import watch_executors
from dledger_py.worker.calls import Caller
from dledger_py.worker.cancellation import check_anyio
from dledger_py.worker.deliveries import HandlerRunner
from dledger_py.worker.groups import GroupRunner, hold_time_s, open_consumer
from dledger_py.worker.handlers import Handler
from dledger_py.worker.hooks import Hook, start_hooks
from dledger_py.worker.host import Host, LeftCall
from dledger_py.worker.options import checked_seconds
from dledger_py.worker.statistics import WorkerStatistics
from dledger_py.worker.threads import open_threads
from dledger_py.worker.together import first_error, open_together

logger = logging.getLogger(__name__)

RECONNECT_PAUSE_S: Final = 1.0

SHUTDOWN_TIMEOUT_S: Final = 30.0
"""The time limit for the shutdown hooks, so that a hook cannot prevent the program from exiting."""

THREAD_NOTICE_S: Final = 1.0
"""How long after the drain the worker explains what it is still waiting for."""

Connect = Callable[[], AbstractAsyncContextManager[Client]]


class RunningWorker:
    """A started worker, which `Worker.running` yields.

    `statistics`, `is_ready` and `is_live` may be used from any thread.

    :meta private-constructor:
    """

    client: Client
    """The worker's client, which the rest of the application may use to send messages."""

    def __init__(
        self,
        handlers: Sequence[Handler],
        hooks: list[Hook],
        *,
        invisible_s: float,
        drain_timeout_s: float,
        host: Host | None = None,
    ) -> None:
        self._handlers = handlers
        self._hooks = hooks
        self._invisible_s = invisible_s
        self._drain_timeout_s = drain_timeout_s
        self._host = host
        self._groups: list[GroupRunner] = []
        self._scope = anyio.CancelScope()
        self._drain = anyio.CancelScope()
        self._started = anyio.Event()
        self._drained = anyio.Event()
        self._released = anyio.Event()
        self._finished = anyio.Event()
        self._is_stopping = False
        self._error: Exception | None = None

    @property
    def is_ready(self) -> bool:
        """Whether the worker is accepting messages. An outage of the brokers does not affect it."""
        return not self._is_stopping

    @property
    def is_live(self) -> bool:
        """False if the worker has failed, or if overdue threads occupy all slots of a handler."""
        return self._error is None and all(
            handler.overdue < handler.concurrency for handler in self.statistics().handlers.values()
        )

    def statistics(self) -> WorkerStatistics:
        """Return what each handler has done so far."""
        runners = (runner for group in self._groups for runner in group.runners)
        return WorkerStatistics(
            handlers={runner.handler.name: runner.counters.statistics() for runner in runners}
        )

    def stop(self, drain_timeout_s: float | None = None) -> None:
        """Stop accepting messages, and cancel the handlers that exceed *drain_timeout_s*.

        The default is the worker's `drain_timeout_s`. Another call can only shorten the drain.
        A thread cannot be cancelled, so the worker waits for it and keeps its message.
        """
        if drain_timeout_s is None:
            drain_timeout_s = self._drain_timeout_s
        deadline = anyio.current_time() + checked_seconds("drain_timeout_s", drain_timeout_s)
        self._drain.deadline = min(self._drain.deadline, deadline)
        self._is_stopping = True
        for group in self._groups:
            group.consumer.stop()

    async def wait(self) -> None:
        """Wait until the worker has been stopped and its handlers have finished.

        **Raises** ConsumerFailed if the worker stopped because a broker refused a consumer.
        """
        await self._drained.wait()
        if self._error is not None:
            raise self._error

    def _fail_left_call(self, call: LeftCall) -> None:
        for group in self._groups:
            for runner in group.runners:
                if runner.handler.name == call.handler_name:
                    runner.fail_left_call(call, group.consumer)

    async def _stop_and_drain(self) -> None:
        self.stop()
        await self._drained.wait()

    async def _close(self) -> None:
        """Cancel the start-up or any remaining handlers, and wait for the shutdown."""
        self.stop(0)
        self._released.set()
        if not self._started.is_set():
            self._scope.cancel()
        with anyio.CancelScope(shield=True):
            await self._finished.wait()

    async def _run(self, connect: Connect, connect_wait_s: float) -> None:
        try:
            with self._scope:
                async with AsyncExitStack() as stack:
                    self.client = await _connect(connect, connect_wait_s, stack)
                    bridge = await stack.enter_async_context(open_bridge())
                    threads = await stack.enter_async_context(open_threads())
                    caller = Caller(self.client, bridge, threads)
                    await start_hooks(self._hooks, caller, stack)
                    await self._consume(caller)
                    self._drained.set()
                    await self._released.wait()  # The application may still be using the client.
                    self._scope.deadline = anyio.current_time() + SHUTDOWN_TIMEOUT_S
            if self._scope.cancelled_caught and self._started.is_set():
                logger.warning("the shutdown hooks were cancelled after %g s", SHUTDOWN_TIMEOUT_S)
        except Exception as error:
            if self._error is not None:  # It may have been only a consequence of this one.
                logger.exception("the worker has met a further error")
            self._error = self._error or error
        finally:
            self._is_stopping = True
            for event in (self._started, self._drained, self._finished):
                event.set()

    async def _consume(self, caller: Caller) -> None:
        invisible_s, hold_s = self._invisible_s, hold_time_s(self._handlers)
        await check_anyio()
        watch_executors()
        by_group: dict[str, list[Handler]] = {}
        for handler in self._handlers:
            by_group.setdefault(handler.group, []).append(handler)
        managers = [
            open_consumer(self.client, handlers, invisible_s=invisible_s, hold_s=hold_s)
            for handlers in by_group.values()
        ]
        async with AsyncExitStack() as stack:
            if self._host and (watchdog := self._host.watchdog):
                stack.callback(watchdog.reset)  # A shutdown hook may block the loop.
            consumers = await stack.enter_async_context(open_together(managers))
            for consumer, handlers in zip(consumers, by_group.values(), strict=True):
                runners = [HandlerRunner(handler, caller, self._host) for handler in handlers]
                self._groups.append(GroupRunner(consumer, runners))
            self._started.set()
            for handler in self._handlers:
                logger.info(
                    "handler %s is consuming topic %s in group %s, with concurrency %d",
                    handler.name,
                    handler.topic,
                    handler.group,
                    handler.concurrency,
                )
            async with anyio.create_task_group() as timer:
                timer.start_soon(self._cancel_after_drain)
                async with anyio.create_task_group() as tasks:
                    for group in self._groups:
                        tasks.start_soon(self._run_group, group)
                timer.cancel_scope.cancel()

    async def _cancel_after_drain(self) -> None:
        with self._drain:
            await anyio.sleep_forever()
        for group in self._groups:
            group.cancel()
        await anyio.sleep(THREAD_NOTICE_S)
        for name, handler in self.statistics().handlers.items():
            if handler.overdue:
                logger.warning("the worker stops when the threads of handler %s return", name)

    async def _run_group(self, group: GroupRunner) -> None:
        try:
            await group.run()
        except Exception as errors:
            self._fail(first_error(errors))
        finally:
            if not self._is_stopping:
                name = group.consumer.group
                self._fail(RuntimeError(f"the tasks of consumer group {name} ended unexpectedly"))

    def _fail(self, error: Exception) -> None:
        self._error = self._error or error
        logger.error("the worker is stopping: %s", error)
        self.stop()


@asynccontextmanager
async def open_worker(
    create_worker: Callable[[], RunningWorker], connect: Connect, connect_wait_s: float | None
) -> AsyncIterator[RunningWorker]:
    """Run the worker for the duration of the block, whose exception propagates unchanged."""
    running = create_worker()
    async with open_tasks() as tasks:
        tasks.start_soon(
            running._run, connect, math.inf if connect_wait_s is None else connect_wait_s
        )
        try:
            await running._started.wait()
            if running._error is None:
                yield running
                await running._stop_and_drain()
        except Exception:
            await running._stop_and_drain()
            raise
        finally:
            await running._close()
    if running._error is not None:
        raise running._error


async def _connect(connect: Connect, wait_s: float, stack: AsyncExitStack) -> Client:
    deadline, level = anyio.current_time() + wait_s, logging.WARNING
    while True:
        try:
            return await stack.enter_async_context(connect())
        except NoNameServer as error:
            if not error.retryable or anyio.current_time() >= deadline:
                raise
            logger.log(level, "the worker cannot connect and will keep trying: %s", error)
            level = logging.DEBUG
        await anyio.sleep(RECONNECT_PAUSE_S)
