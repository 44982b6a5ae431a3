"""Distributes the messages of one consumer group to its handlers.

Invariants:

* A fixed number of tasks iterate over the group's consumer. They run none of the
  application's async code, which could cancel them.
"""

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Final

import anyio

from dledger_py.client import Client, Message
from dledger_py.client.failures import FailureReport
from dledger_py.client.worker_consumer import (
    HOLD_S_MAX,
    WorkerConsumer,
    is_suspect,
    open_worker_consumer,
)
from dledger_py.worker.deliveries import HandlerRunner, release
from dledger_py.worker.handlers import Handler, own_retries, subscriptions

COHORT_WAIT_S: Final = 0.5
"""How long a batch waits after its first suspect. The broker may withhold all further messages."""

HOLD_MARGIN_S: Final = 10.0
"""This exceeds the watchdog's margin, so a frozen process exits before it loses its messages."""


def hold_time_s(handlers: Sequence[Handler]) -> float:
    """Return how long any of a worker's *handlers* may freeze its process."""
    longest_s = max(handler.timeout_s or HOLD_S_MAX for handler in handlers)
    return min(HOLD_S_MAX, longest_s + HOLD_MARGIN_S)


def open_consumer(
    client: Client, handlers: Sequence[Handler], *, invisible_s: float, hold_s: float
) -> AbstractAsyncContextManager[WorkerConsumer]:
    """Return a context manager for the consumer that the *handlers* of one group share."""
    first = handlers[0]
    return open_worker_consumer(
        client,
        first.group,
        subscriptions(handlers),
        concurrency=sum(handler.concurrency * (handler.batch or 1) for handler in handlers),
        from_=first.from_,
        invisible_s=invisible_s,
        ordered=first.ordered,
        fair=first.fair,
        hold_s=hold_s,
        own_retries=own_retries(handlers),
        job_owner=first.job_owner,
    )


class GroupRunner:
    """Runs the handlers of one consumer group."""

    def __init__(self, consumer: WorkerConsumer, runners: Sequence[HandlerRunner]) -> None:
        self.consumer = consumer
        self.runners = runners
        self._scope = anyio.CancelScope()
        self._batch_lock = anyio.Lock()
        self._routes: dict[tuple[str, str], tuple[HandlerRunner, anyio.Semaphore]] = {}
        for runner in runners:
            slots = anyio.Semaphore(runner.handler.concurrency, fast_acquire=True)
            for tag in runner.handler.tags or ("*",):
                self._routes[runner.handler.topic, tag] = (runner, slots)
        consumer.amend, consumer.on_released = self._amend, self._record_release

    async def run(self) -> None:
        """Handle messages until the consumer has stopped and every handler has returned."""
        if len(self.runners) > 1:
            work = self._route_messages
        else:
            work = self._handle_batches if self.runners[0].handler.batch else self._handle_messages
        with self._scope:
            async with anyio.create_task_group() as tasks:
                for _ in range(sum(runner.handler.concurrency for runner in self.runners)):
                    tasks.start_soon(work, name=f"{self.consumer.group} handler")

    def cancel(self) -> None:
        """Cancel the running handlers. The consumer must have been stopped."""
        self._scope.cancel()

    async def _handle_messages(self) -> None:
        handle = self.runners[0].handle
        async for message in self.consumer:
            await handle(message)

    def _route(self, message: Message) -> tuple[HandlerRunner, anyio.Semaphore]:
        topic = message.queue.topic  # A dead letter's own `topic` is its original topic.
        return self._routes.get((topic, "*")) or self._routes[topic, message.tag or ""]

    async def _route_messages(self) -> None:
        async for message in self.consumer:
            runner, slots = self._route(message)
            try:
                if await self.consumer.acquire_or_release(message, slots):
                    try:
                        await runner.handle(message)
                    finally:
                        slots.release()
            except anyio.get_cancelled_exc_class() as cancellation:
                await release([message], cancellation)

    async def _handle_batches(self) -> None:
        while True:
            batch: list[Message] = []
            try:
                async with self._batch_lock:  # Otherwise, every task would collect a small batch.
                    await self._collect(batch)
                if not batch:
                    return
                await self.runners[0].handle_batch(batch)
            except anyio.get_cancelled_exc_class() as cancellation:
                await release(batch, cancellation)

    async def _collect(self, batch: list[Message]) -> None:
        """Add messages to *batch* until it is full, its time is up, or the consumer stops."""
        handler = self.runners[0].handler
        with anyio.CancelScope() as wait:
            async for message in self.consumer:
                if not batch:
                    wait.deadline = anyio.current_time() + handler.batch_wait_s
                batch.append(message)
                if len(batch) == handler.batch:
                    return
                if is_suspect(message):
                    wait.deadline = min(wait.deadline, anyio.current_time() + COHORT_WAIT_S)

    def _amend(self, message: Message, report: FailureReport) -> FailureReport:
        runner, _ = self._route(message)
        return runner.amend(message, report)

    def _record_release(self, message: Message) -> None:
        runner, _ = self._route(message)
        runner.record_release(message)
