"""Runs an event loop in a background thread for the synchronous client.

Invariants:

* A call blocks the calling thread. If that thread is interrupted (Ctrl-C), the call is cancelled.
* When the loop stops, all its tasks are cancelled, and waiting threads receive ClientClosed.
* In a forked child, every call raises ClientForked, and leaving a block does nothing.
"""

from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from threading import Thread
from types import TracebackType
from typing import Any, Generic, TypeVar

import anyio
from anyio.from_thread import BlockingPortal

from dledger_py.client.errors import ClientClosed, ClientForked
from dledger_py.client.produce.unique_ids import forks

T = TypeVar("T")


class LoopThread:
    """A handle that lets other threads run code in the event loop thread.

    AnyIO's `start_blocking_portal` is unsuitable here. If its context manager were
    garbage-collected in a forked child, it would try to stop the parent's loop and hang.
    """

    def __init__(self, backend: str) -> None:
        self._forks = forks()
        self.ended = False
        portal_future: Future[BlockingPortal] = Future()

        async def loop() -> None:
            async with BlockingPortal() as portal:
                portal_future.set_result(portal)
                await portal.sleep_until_stopped()

        def run() -> None:
            try:
                anyio.run(loop, backend=backend)
            except BaseException as error:
                if portal_future.done():
                    raise
                portal_future.set_exception(error)

        self._thread = Thread(target=run, name="dledger client", daemon=True)
        self._thread.start()
        self._portal = portal_future.result()

    @property
    def forked(self) -> bool:
        """Whether this process is a fork of the one that started the thread."""
        return forks() != self._forks

    def check(self) -> None:
        """Raise ClientForked or ClientClosed if the loop cannot be used."""
        if self.forked:
            raise ClientForked
        if self.ended:
            raise ClientClosed

    def end(self) -> None:
        """Stop the loop and cancel its tasks. Waiting threads receive ClientClosed."""
        self._portal.call(self._portal.stop, True)
        self._thread.join()

    def call(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Run a sync or async *function* in the loop and return its result. Ctrl-C cancels it."""
        self.check()
        future = self._portal.start_task_soon(partial(function, *arguments, **keywords))
        try:
            return future.result()
        except CancelledError as error:  # Another thread has closed the client.
            raise ClientClosed from error
        except BaseException:
            future.cancel()
            raise

    def call_soon(self, function: Callable[[], None]) -> None:
        """Schedule *function* in the loop without waiting. This is safe in a signal handler."""
        if not self.forked and not self.ended:
            self._portal.start_task_soon(function)

    def open(self, manager: AbstractAsyncContextManager[T]) -> AbstractContextManager[T]:
        """Wrap *manager* so that it is entered and exited in the same event loop task."""
        return _BlockingContext(self, self._portal, manager)


class _BlockingContext(Generic[T]):
    """A synchronous wrapper for an async context manager that runs in the event loop thread."""

    def __init__(
        self, thread: LoopThread, portal: BlockingPortal, manager: AbstractAsyncContextManager[T]
    ) -> None:
        self._thread = thread
        self._portal = portal
        self._manager = manager

    def __enter__(self) -> T:
        self._thread.check()
        self._wrapped = self._portal.wrap_async_context_manager(self._manager)
        return self._wrapped.__enter__()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        if self._thread.forked:
            return None  # The context belongs to the parent process.
        try:
            return self._wrapped.__exit__(kind, error, trace)
        except (RuntimeError, CancelledError):
            if self._thread.ended:  # Stopping the loop has already exited the context manager.
                return None
            raise
