"""Runs the synchronous client's event loop in a process that gevent has patched.

Trio cannot run there, because gevent removes `select.epoll`. An asyncio loop could run in a
greenlet, but every other greenlet would then see a running loop. Django would refuse database
queries, a second client could not start, and a forked child would continue its parent's loop.

Invariants:

* The loop runs under asyncio in a thread of the operating system, which has its own gevent hub.
* A waiting call blocks only its greenlet.
* The threads wake each other only through their loops' thread-safe callbacks. AnyIO's portal waits
  on locks instead, and gevent does not expect another thread to end such a wait.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AbstractContextManager, closing, suppress
from functools import partial
from inspect import isawaitable
from typing import Any

import anyio
import gevent
from gevent.event import Event
from gevent.monkey import get_original


class GeventPortal:
    """Starts the event loop's thread, and lets greenlets run code in it."""

    def __init__(self) -> None:
        # gevent imports its loop and resolver on first use, and deadlocks if two threads do so.
        _ = gevent.get_hub().resolver
        self.ended = _Outcome()
        started = _Outcome()
        get_original("_thread", "start_new_thread")(self._run, (started,))
        self._loop: asyncio.AbstractEventLoop
        self._calls: asyncio.Queue[_Call | None]
        self._loop, self._calls = started.result()

    def _run(self, started: _Outcome) -> None:
        async def serve() -> None:
            loop = asyncio.get_running_loop()
            loop.set_default_executor(_GreenletExecutor())
            calls: asyncio.Queue[_Call | None] = asyncio.Queue()
            started.resolve((loop, calls))
            async with anyio.create_task_group() as tasks:
                while (call := await calls.get()) is not None:
                    tasks.start_soon(call.run)
                tasks.cancel_scope.cancel()

        try:
            asyncio.run(serve())
        except BaseException as error:
            started.fail(error)
            self.ended.fail(error)
        finally:
            gevent.get_hub().destroy(destroy_loop=True)
            self.ended.resolve(None)

    def start(self, function: Callable[[], Any]) -> _Call:
        """Run a sync or async *function* in a new task."""
        call = _Call(self._loop, self.ended, function)
        self._loop.call_soon_threadsafe(self._calls.put_nowait, call)
        return call

    def wrap[T](self, manager: AbstractAsyncContextManager[T]) -> AbstractContextManager[T]:
        """Return a blocking context manager that enters and exits *manager* in one task."""
        return _Context(self, manager)

    def end(self) -> None:
        """Cancel all tasks, and wait until the loop has stopped."""
        self._loop.call_soon_threadsafe(self._calls.put_nowait, None)
        self.ended.result()


class _Outcome:
    """A result that the loop's thread sets once, and for which greenlets of any thread can wait."""

    def __init__(self) -> None:
        self._outcome: tuple[Any, BaseException | None] | None = None
        self._callbacks: set[Callable[[], object]] = set()

    def resolve(self, value: object, error: BaseException | None = None) -> None:
        if self._outcome is None:
            self._outcome = (value, error)
            for callback in tuple(self._callbacks):
                callback()

    def fail(self, error: BaseException) -> None:
        self.resolve(None, error)

    def wait(self, *others: _Outcome, timeout_s: float | None = None) -> None:
        """Block the greenlet until this outcome or one of *others* is set."""
        outcomes, hub_loop, done = (self, *others), gevent.get_hub().loop, Event()

        def wake() -> None:
            with suppress(ValueError):  # The waiting thread has exited and destroyed its hub.
                hub_loop.run_callback_threadsafe(done.set)

        for outcome in outcomes:  # Register before checking, because `resolve` does the opposite.
            outcome._callbacks.add(wake)
        try:
            if not any(outcome.is_set() for outcome in outcomes):
                # Without an active watcher, the hub would conclude that nothing can end this wait.
                with closing(hub_loop.async_()) as watcher:
                    watcher.start(lambda: None)
                    done.wait(timeout_s)
        finally:
            for outcome in outcomes:
                outcome._callbacks.discard(wake)

    def is_set(self) -> bool:
        return self._outcome is not None

    def result(self) -> Any:
        if self._outcome is None:
            self.wait()
        assert self._outcome is not None
        value, error = self._outcome
        if error is not None:
            raise error
        return value


class _Call(_Outcome):
    """A function that runs in the event loop. It fails with CancelledError if it is cancelled."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, loop_ended: _Outcome, function: Callable[[], Any]
    ) -> None:
        super().__init__()
        self._loop_ended = loop_ended
        self._loop = loop
        self._function = function
        self._scope: anyio.CancelScope | None = None
        self._is_cancelled = False

    async def run(self) -> None:
        try:
            with anyio.CancelScope() as self._scope:
                if not self._is_cancelled:
                    result = self._function()
                    self.resolve(await result if isawaitable(result) else result)
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # The waiting greenlet raises it.
            self.fail(error)
        finally:
            self.fail(CancelledError())

    def ends_within(self, timeout_s: float) -> bool:
        self.wait(self._loop_ended, timeout_s=timeout_s)
        return self.is_set() or self._loop_ended.is_set()

    def result(self) -> Any:
        self.wait(self._loop_ended)
        if not self.is_set():  # The loop stopped before the call started.
            raise CancelledError
        return super().result()

    def cancel(self) -> None:
        with suppress(RuntimeError):  # The loop has closed.
            self._loop.call_soon_threadsafe(self._cancel_in_loop)

    def _cancel_in_loop(self) -> None:
        self._is_cancelled = True
        if self._scope is not None:
            self._scope.cancel()


class _Context[T]:
    """A blocking wrapper for an async context manager. Stopping the loop also exits it."""

    def __init__(self, portal: GeventPortal, manager: AbstractAsyncContextManager[T]) -> None:
        self._portal = portal
        self._manager = manager

    def __enter__(self) -> T:
        entered = _Outcome()
        self._holder = self._portal.start(partial(self._hold, entered))
        try:
            entered.wait(self._holder, self._portal.ended)
        except BaseException:
            self._holder.cancel()
            raise
        value: T = (entered if entered.is_set() else self._holder).result()
        return value

    async def _hold(self, entered: _Outcome) -> bool | None:
        """Keep the context open, and return whether it suppressed the block's exception."""
        self._exit_requested = anyio.Event()
        entered.resolve(await self._manager.__aenter__())
        try:
            await self._exit_requested.wait()
        except asyncio.CancelledError as error:
            await self._manager.__aexit__(type(error), error, error.__traceback__)
            raise
        return await self._manager.__aexit__(*self._exception)

    def __exit__(self, *exception: Any) -> bool:
        self._exception = exception
        self._portal.start(self._exit_requested.set)
        return bool(self._holder.result())


class _GreenletExecutor(ThreadPoolExecutor):
    """Runs blocking functions, such as name lookups, in greenlets of the event loop's thread.

    The standard executor joins its patched threads from the main thread when the process exits.
    """

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        loop = asyncio.get_running_loop()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(fn(*args, **kwargs))
                except Exception as error:
                    future.set_exception(error)
                # asyncio may assume that its loop is awake, because this is the loop's thread.
                with suppress(RuntimeError):  # The loop has closed.
                    loop.call_soon_threadsafe(lambda: None)

        gevent.spawn(run)
        return future
