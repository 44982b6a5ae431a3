"""An event loop in a thread of its own, for programs that have none.

Invariants:

* A call blocks the thread that makes it; if that thread is interrupted (Ctrl-C), the call is
  cancelled.
* When the loop ends, everything that runs there is cancelled, and threads that wait for it get
  ClientClosed.
* The thread belongs to its process: in a forked child every call raises ClientForked, and leaving a
  block does nothing.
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
    """The thread with the event loop, as other threads use it.

    AnyIO has a context manager for this. In a forked child, that generator would end the parent's
    loop, or wait for it, when it is garbage-collected.
    """

    def __init__(self, backend: str) -> None:
        self._forks = forks()
        self.ended = False
        started: Future[BlockingPortal] = Future()

        async def loop() -> None:
            async with BlockingPortal() as portal:
                started.set_result(portal)
                await portal.sleep_until_stopped()

        def run() -> None:
            try:
                anyio.run(loop, backend=backend)
            except BaseException as error:
                if started.done():
                    raise
                started.set_exception(error)

        self._thread = Thread(target=run, name="dledger client", daemon=True)
        self._thread.start()
        self._portal = started.result()

    @property
    def forked(self) -> bool:
        """Whether this process is not the one in which the thread runs."""
        return forks() != self._forks

    def check(self) -> None:
        """**Raises** ClientForked or ClientClosed if calls are not possible."""
        if self.forked:
            raise ClientForked
        if self.ended:
            raise ClientClosed

    def end(self) -> None:
        """Cancel everything that still runs there; waiting threads get ClientClosed."""
        self._portal.call(self._portal.stop, True)
        self._thread.join()

    def call(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Run *function*, async or not, in the event loop, and wait for the result. Ctrl-C cancels
        it."""
        self.check()
        future = self._portal.start_task_soon(partial(function, *arguments, **keywords))
        try:
            return future.result()
        except CancelledError as error:  # the block ended meanwhile, in another thread
            raise ClientClosed from error
        except BaseException:
            future.cancel()
            raise

    def tell(self, function: Callable[[], None]) -> None:
        """Run *function* in the event loop soon, without waiting for it. Signal handlers may call
        this."""
        if not self.forked and not self.ended:
            self._portal.start_task_soon(function)

    def open(self, manager: AbstractAsyncContextManager[T]) -> AbstractContextManager[T]:
        """*manager*, entered and left in the event loop, in one task."""
        return _There(self, self._portal, manager)


class _There(Generic[T]):
    """An async context manager, entered and left in the thread with the event loop."""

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
            return None  # it belongs to the parent process
        try:
            return self._wrapped.__exit__(kind, error, trace)
        except (RuntimeError, CancelledError):
            if self._thread.ended:  # the manager has ended with the loop
                return None
            raise
