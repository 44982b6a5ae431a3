"""Runs an event loop in a background thread for the synchronous client.

Invariants:

* A call blocks the calling thread. If that thread is interrupted (Ctrl-C), the call is cancelled.
* When the loop stops, all its tasks are cancelled, and waiting threads receive ClientClosed.
* In a forked child, every call raises ClientForked, and leaving a block does nothing.
"""

import os
import select
import sys
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from threading import Thread
from typing import Any, Protocol

import anyio
import anyio.to_thread
from anyio.from_thread import BlockingPortal

from dledger_py.client.deadlines import GRACE_S, as_lock_timeout
from dledger_py.client.errors import CallTimedOut, ClientClosed, ClientForked
from dledger_py.client.transport.thread_calls import ThreadCalls, open_thread_calls

BLOCKED_LOOP_S = 1.0
"""How long after a call's timeout its thread stops waiting for the event loop."""


class _Call(Protocol):
    def ends_within(self, timeout_s: float) -> bool: ...

    def result(self) -> Any: ...

    def cancel(self) -> object: ...


class _Portal(Protocol):
    """An event loop in a thread."""

    def start(self, function: Callable[[], Any]) -> _Call: ...

    def wrap[T](self, manager: AbstractAsyncContextManager[T]) -> AbstractContextManager[T]: ...

    def end(self) -> None: ...


class LoopThread:
    """A handle that lets other threads run code in the event loop thread."""

    def __init__(self, backend: str | None = None, *, portal: _Portal | None = None) -> None:
        """Start a loop, unless *portal* leads to one that the application runs."""
        self._pid = os.getpid()
        self.ended = False
        self._portal = portal or _start_portal(backend)

    @property
    def forked(self) -> bool:
        """Whether this process is a fork of the one that started the thread."""
        return os.getpid() != self._pid

    def check(self) -> None:
        """Raise ClientForked or ClientClosed if the loop cannot be used."""
        if self.forked:
            raise ClientForked
        if self.ended:
            raise ClientClosed

    def end(self) -> None:
        """Stop the loop and cancel its tasks. Waiting threads receive ClientClosed."""
        self._portal.end()

    def call(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Run a sync or async *function* in the loop and return its result. Ctrl-C cancels it."""
        return self.call_within(None, partial(function, *arguments, **keywords))

    def call_within(
        self, timeout_s: float | None, function: Callable[[], Any], *, may_wait: bool = False
    ) -> Any:
        """Like `call`, for a *function* that ends within *timeout_s* unless the loop is blocked.

        With *may_wait*, it may take longer, so only a loop that does not respond is an error.
        """
        self.check()
        future = self._portal.start(function)
        try:
            while timeout_s is not None and not (
                future.ends_within(as_lock_timeout(max(0, timeout_s) + GRACE_S))
                or future.ends_within(BLOCKED_LOOP_S)  # The whole process may have been frozen.
            ):
                if may_wait and self._portal.start(lambda: None).ends_within(BLOCKED_LOOP_S):
                    continue
                raise CallTimedOut(
                    f"the client's event loop did not complete the call within {timeout_s:.3g} s",
                    hint="other code may be blocking that loop",
                )
            return future.result()
        except CancelledError as error:  # Another thread has closed the client.
            raise ClientClosed from error
        except BaseException:
            future.cancel()
            raise

    def call_soon(self, function: Callable[[], None]) -> None:
        """Schedule *function* in the loop without waiting. This is safe in a signal handler."""
        if not self.forked and not self.ended:
            self._portal.start(function)

    def open[T](self, manager: AbstractAsyncContextManager[T]) -> AbstractContextManager[T]:
        """Wrap *manager* so that it is entered and exited in the same event loop task."""
        return _BlockingContext(self, manager)


async def run_blocking[T](function: Callable[[], T]) -> T:
    """Call *function* without blocking the event loop. A cancellation leaves it running."""
    # AnyIO's worker threads cannot be greenlets if it was imported before gevent's patch.
    if is_patched_by_gevent():
        import asyncio

        return await asyncio.get_running_loop().run_in_executor(None, function)
    return await anyio.to_thread.run_sync(function, abandon_on_cancel=True)


def _start_portal(backend: str | None) -> _Portal:
    """Start an event loop. If *backend* is None, prefer Trio wherever it can run."""
    lacks_epoll = sys.platform == "linux" and not hasattr(select, "epoll")
    if backend == "trio" and (lacks_epoll or is_patched_by_gevent()):
        raise ValueError(
            "backend='trio' cannot run in a process that gevent or a similar library has patched; "
            "omit backend= to let the client choose"
        )
    if backend in (None, "asyncio") and is_patched_by_gevent():
        from dledger_py.client.transport.gevent_portal import GeventPortal

        return GeventPortal()
    return _ThreadPortal(backend or ("asyncio" if lacks_epoll else "trio"))


def is_patched_by_gevent() -> bool:
    """Check whether gevent has replaced the standard library's blocking functions."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("select"))


class AnyioPortal:
    """An event loop whose context managers are held open by AnyIO's portal."""

    def __init__(self, portal: BlockingPortal, calls: ThreadCalls) -> None:
        self._portal = portal
        self._calls = calls

    def start(self, function: Callable[[], Any]) -> _Call:
        return self._calls.start(function)

    def wrap[T](self, manager: AbstractAsyncContextManager[T]) -> AbstractContextManager[T]:
        return self._portal.wrap_async_context_manager(manager)

    def end(self) -> None:
        self._portal.call(self._portal.stop, True)


class _ThreadPortal(AnyioPortal):
    """An event loop in an ordinary thread.

    AnyIO's `start_blocking_portal` is unsuitable here. If its context manager were
    garbage-collected in a forked child, it would try to stop the parent's loop and hang.
    """

    def __init__(self, backend: str) -> None:
        portal_future: Future[tuple[BlockingPortal, ThreadCalls]] = Future()

        async def loop() -> None:
            async with BlockingPortal() as portal, open_thread_calls() as calls:
                portal_future.set_result((portal, calls))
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
        super().__init__(*portal_future.result())

    def end(self) -> None:
        super().end()
        self._thread.join()


class _BlockingContext[T]:
    """A synchronous wrapper for an async context manager that runs in the event loop thread."""

    def __init__(self, thread: LoopThread, manager: AbstractAsyncContextManager[T]) -> None:
        self._thread = thread
        self._manager = manager

    def __enter__(self) -> T:
        self._thread.check()
        self._wrapped = self._thread._portal.wrap(self._manager)
        return self._wrapped.__enter__()

    def __exit__(self, *exception: Any) -> bool | None:
        if self._thread.forked:
            return None  # The context belongs to the parent process.
        try:
            return self._wrapped.__exit__(*exception)
        except RuntimeError, CancelledError:
            if self._thread.ended:  # Stopping the loop has already exited the context manager.
                return None
            raise
