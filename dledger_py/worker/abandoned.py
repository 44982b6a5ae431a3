"""Tracks the threads that outlive an async call, so that its message can wait for them."""

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import anyio

Checks = set[Callable[[], bool]]
"""Each function returns whether one thread has finished its work for a call."""

abandoned_threads: Final = ContextVar[Checks]("abandoned threads")
"""The threads for which the current call no longer waits."""


def record_abandoned(is_finished: Callable[[], bool]) -> None:
    """Record that a thread works for the current call until *is_finished* returns True."""
    if (threads := abandoned_threads.get(None)) is not None:
        threads.add(is_finished)


def watch_executors() -> None:
    """Make the running asyncio loop record the executor work that a call stops waiting for.

    `asyncio.to_thread` calls the loop's `run_in_executor`, so this wraps that method for the rest
    of the loop's life. The executors belong to the application, which may replace them at any time.
    """
    if anyio.get_cancelled_exc_class() is asyncio.CancelledError:
        loop = asyncio.get_running_loop()
        if not isinstance(loop.run_in_executor, _RunInExecutor):
            vars(loop)["run_in_executor"] = _RunInExecutor(loop)


class _RunInExecutor:
    """A loop's `run_in_executor`. Outside of a handler's call, it only calls the original."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._original = loop.run_in_executor

    def __call__[T](
        self, executor: Executor | None, func: Callable[..., T], *args: object
    ) -> asyncio.Future[T]:
        if (threads := abandoned_threads.get(None)) is None:
            return self._original(executor, func, *args)
        work: Future[Any]
        if executor is None:  # A loop reveals neither its default executor nor that one's futures.
            work = Future()
            result = self._original(None, _run_as, work, func, *args)
        else:
            work = executor.submit(func, *args)
            result = asyncio.wrap_future(work, loop=self._loop)
        result.add_done_callback(partial(_record_if_abandoned, work, threads))
        return result


def _run_as(work: Future[None], function: Callable[..., Any], *arguments: object) -> Any:
    if not work.set_running_or_notify_cancel():
        return None
    try:
        return function(*arguments)
    finally:
        work.set_result(None)


def _record_if_abandoned(work: Future[Any], threads: Checks, result: asyncio.Future[Any]) -> None:
    if result.cancelled() and not work.cancel():
        threads.add(work.done)
        # A background task inherits the call's context, and may abandon work indefinitely.
        work.add_done_callback(lambda finished: threads.discard(finished.done))
