"""Distributes the messages of one consumer group to its handlers.

Invariants:

* A fixed number of tasks iterate over the group's consumer. They run none of the
  application's async code, which could cancel them.
"""

import shlex
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Final

import anyio

from dledger_py.client import Client, Message
from dledger_py.client.logs import escaping_logger
from dledger_py.client.worker_consumer import (
    HOLD_S_MAX,
    WorkerConsumer,
    is_suspect,
    open_worker_consumer,
)
from dledger_py.worker.deliveries import HandlerRunner, release
from dledger_py.worker.handlers import Handler, subscriptions

logger = escaping_logger(__name__)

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
        hold_s=hold_s,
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
        consumer.on_retries_exhausted(self._record_exhausted)
        consumer.before_nack = self._report_nack
        consumer.before_reject = self._report_reject

    async def run(self) -> None:
        """Handle messages until the consumer has stopped and every handler has returned."""
        if len(self.runners) > 1:
            work = self._route_messages
        else:
            work = self._handle_batches if self.runners[0].handler.batch else self._handle_messages
        async with anyio.create_task_group() as background:
            background.start_soon(self.consumer.keep_invisible)
            background.start_soon(self._check_attempts)
            with self._scope:
                async with anyio.create_task_group() as tasks:
                    for _ in range(sum(runner.handler.concurrency for runner in self.runners)):
                        tasks.start_soon(work, name=f"{self.consumer.group} handler")
            background.cancel_scope.cancel()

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

    def _report_nack(self, message: Message, after_s: float | None, reason: str | None) -> None:
        runner, _ = self._route(message)
        runner.report_nack(message, after_s, reason)

    def _report_reject(self, message: Message, reason: str | None) -> None:
        runner, _ = self._route(message)
        runner.report_reject(message, reason)

    def _record_exhausted(self, message: Message, reason: str | None) -> None:
        runner, _ = self._route(message)
        runner.record_exhausted(message, reason)

    async def _check_attempts(self) -> None:
        """Warn if the brokers allow fewer attempts than a handler asks for."""
        handlers = (runner.handler for runner in self.runners)
        handler = max(handlers, key=lambda handler: handler.attempts or 0)
        if handler.ordered or handler.attempts is None:
            return
        limit = await self.consumer.retry_limit()
        if limit is not None and limit.attempts < handler.attempts:
            logger.warning(
                "handler %s has attempts=%d, but the brokers allow consumer group %s only %d. To "
                "raise their limit, run: dledger admin updateSubGroup -c %s -g %s -r %d",
                handler.name,
                handler.attempts,
                handler.group,
                limit.attempts,
                shlex.quote(limit.cluster),
                shlex.quote(handler.group),
                handler.attempts - 1,
            )
