"""A Trio thread that keeps a context manager open and accepts calls from other threads.

`client.transport.loop_thread` is not suitable here, because it always blocks the caller and reports
failures only on exit.
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial, wraps
from typing import Any, Concatenate

import anyio
import anyio.lowlevel
import trio

from dledger_py.client.telemetry.probes import Caller
from dledger_py.embedded.clock import CALLER
from dledger_py.embedded.errors import ClusterError


class ClusterThread[T]:
    """Runs a Trio event loop in a thread that starts when the object is created.

    If a caller is cancelled or interrupted, the corresponding task in the Trio thread is also
    cancelled.
    """

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self.opened: Future[T] = Future()
        self.ended: Future[None] = Future()
        self.unawaited: list[str] = []
        """The names of async methods that were called but not awaited."""
        self._pid = os.getpid()
        self._token: Future[trio.lowlevel.TrioToken] = Future()
        self._scope = trio.CancelScope()
        self._calls: trio.Nursery | None = None
        self._thread = threading.Thread(
            target=self._run, args=(manager,), name="dledger embedded", daemon=True
        )
        self._thread.start()

    def wait_opened(self) -> T:
        """Block until the context manager is entered. On failure, stop the thread and re-raise."""
        try:
            return self.opened.result()
        except BaseException:
            self.stop()
            raise

    def stop_soon(self) -> None:
        self._cancel(self._scope)

    def stop(self) -> None:
        """Block until the thread has exited, and re-raise any error from the context manager."""
        if os.getpid() == self._pid:
            self.stop_soon()
            self._thread.join()
            self.ended.result()

    def call[R](self, function: Callable[[], Awaitable[R]]) -> R:
        """Run *function* in the cluster thread, and block until it returns."""
        __tracebackhide__ = True
        scope = trio.CancelScope()
        result = self._submit(function, threading.current_thread(), scope)
        try:
            result.exception()
        finally:
            self._cancel(scope)
        return self._outcome(result)

    async def call_async[R](self, name: str, function: Callable[[], Awaitable[R]]) -> R:
        """Run *function* in the cluster thread, and await its result on Trio or asyncio."""
        __tracebackhide__ = True
        self.unawaited.remove(name)
        await anyio.lowlevel.checkpoint()  # Give a newly started worker task a chance to run.
        scope = trio.CancelScope()
        result = self._submit(function, anyio.get_current_task(), scope)
        try:
            await wait_done(result)
        finally:
            self._cancel(scope)
        return self._outcome(result)

    def _outcome[R](self, result: Future[R]) -> R:
        __tracebackhide__ = True
        error = result.exception()
        if isinstance(error, trio.RunFinishedError):
            raise ClusterError(str(self.ended.exception() or "the cluster has stopped"))
        if isinstance(error, AssertionError):
            raise error.with_traceback(None)  # Show only the test's line in the traceback.
        return result.result()

    def _submit[R](
        self, function: Callable[[], Awaitable[R]], caller: Caller, scope: trio.CancelScope
    ) -> Future[R]:
        if os.getpid() != self._pid:
            raise ClusterError(
                "the cluster runs in the parent process; a forked child can connect to the "
                "cluster but cannot control it"
            )
        result: Future[R] = Future()

        async def run() -> None:
            CALLER.set(caller)
            try:
                with scope:
                    result.set_result(await function())
            except Exception as error:  # The caller re-raises it.
                result.set_exception(error)
            finally:
                if not result.done():
                    result.set_exception(trio.RunFinishedError())

        def start() -> None:
            if self._calls is None:
                result.set_exception(trio.RunFinishedError())
            else:
                self._calls.start_soon(run)

        try:
            self._token.result().run_sync_soon(start)
        except trio.RunFinishedError as error:
            result.set_exception(error)
        return result

    def _cancel(self, scope: trio.CancelScope) -> None:
        with suppress(trio.RunFinishedError):
            self._token.result().run_sync_soon(scope.cancel)

    def _run(self, manager: AbstractAsyncContextManager[T]) -> None:
        try:
            trio.run(self._hold, manager)
        except BaseException as error:  # The waiting thread re-raises it.
            for future in (self._token, self.opened, self.ended):
                if not future.done():
                    future.set_exception(error)
        else:
            self.ended.set_result(None)

    async def _hold(self, manager: AbstractAsyncContextManager[T]) -> None:
        self._token.set_result(trio.lowlevel.current_trio_token())
        with self._scope:
            async with manager as value, trio.open_nursery() as self._calls:
                self.opened.set_result(value)
                try:
                    await trio.sleep_forever()
                finally:
                    self._calls = None


async def wait_done(future: Future[Any]) -> None:
    """Wait for *future* on Trio or asyncio, without using a worker thread."""
    done = anyio.Event()
    call_soon: Callable[[Callable[[], None]], object]
    if trio.lowlevel.in_trio_task():
        call_soon = trio.lowlevel.current_trio_token().run_sync_soon
    else:
        call_soon = asyncio.get_running_loop().call_soon_threadsafe

    def wake(_future: object) -> None:
        with suppress(RuntimeError):  # The wait was cancelled, and its loop has closed.
            call_soon(done.set)

    future.add_done_callback(wake)
    await done.wait()


class Handle:
    """A proxy for an object in the cluster thread.

    Subclasses expose the object's methods with `blocking` or `awaitable`.
    """

    def __init__(self, thread: ClusterThread[Any], target: Any) -> None:
        self._thread = thread
        self._target = target

    def _bound(self, name: str) -> Any:
        return getattr(self._target, name)


def blocking[**P, R](
    method: Callable[Concatenate[Any, P], Awaitable[R]],
) -> Callable[Concatenate[Handle, P], R]:
    """Create a `Handle` method that calls *method* on the target and blocks until it returns."""

    @wraps(method)
    def call(self: Handle, /, *args: P.args, **kwargs: P.kwargs) -> R:
        __tracebackhide__ = True
        function: Callable[..., Awaitable[R]] = self._bound(method.__name__)
        return self._thread.call(partial(function, *args, **kwargs))

    return call


def awaitable[**P, R](
    method: Callable[Concatenate[Any, P], Awaitable[R]],
) -> Callable[Concatenate[Handle, P], Coroutine[Any, Any, R]]:
    """Create an async `Handle` method that calls *method* on the target."""

    @wraps(method)
    def call(self: Handle, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        function = partial(self._bound(method.__name__), *args, **kwargs)
        self._thread.unawaited.append(method.__name__)
        return self._thread.call_async(method.__name__, function)

    return call
