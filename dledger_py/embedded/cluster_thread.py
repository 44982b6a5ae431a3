"""A thread with a Trio loop that holds a context manager open, and calls into it from outside.

`client.transport.loop_thread` does not serve here: its callers always block, and a failure inside
the manager reaches them only at the end.
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial, wraps
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

import anyio
import anyio.lowlevel
import trio

from dledger_py.client.telemetry.probes import Caller
from dledger_py.embedded.clock import CALLER
from dledger_py.embedded.errors import ClusterError

P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")


class ClusterThread(Generic[T]):
    """Starts at once. A call that is cancelled or interrupted is cancelled in the thread, too."""

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self.opened: Future[T] = Future()
        self.ended: Future[None] = Future()
        self.unawaited: list[str] = []
        """The names of async methods that were called and not awaited."""
        self._pid = os.getpid()
        self._token: Future[trio.lowlevel.TrioToken] = Future()
        self._scope = trio.CancelScope()
        self._calls: trio.Nursery | None = None
        self._thread = threading.Thread(
            target=self._run, args=(manager,), name="dledger embedded", daemon=True
        )
        self._thread.start()

    def wait_opened(self) -> T:
        """**Blocks** until the manager is entered. If that fails, the thread has ended."""
        try:
            return self.opened.result()
        except BaseException:
            self.stop()
            raise

    def stop_soon(self) -> None:
        self._cancel(self._scope)

    def stop(self) -> None:
        """**Blocks** until the thread has ended. **Raises** what the manager raised."""
        if os.getpid() == self._pid:
            self.stop_soon()
            self._thread.join()
            self.ended.result()

    def call(self, function: Callable[[], Awaitable[R]]) -> R:
        """**Blocks** this thread."""
        __tracebackhide__ = True
        scope = trio.CancelScope()
        result = self._submit(function, threading.current_thread(), scope)
        try:
            result.exception()
        finally:
            self._cancel(scope)
        return self._outcome(result)

    async def call_async(self, name: str, function: Callable[[], Awaitable[R]]) -> R:
        """Under Trio or asyncio."""
        __tracebackhide__ = True
        self.unawaited.remove(name)
        await anyio.lowlevel.checkpoint()  # a worker that was just started takes its first step
        scope = trio.CancelScope()
        result = self._submit(function, anyio.get_current_task(), scope)
        try:
            await wait_done(result)
        finally:
            self._cancel(scope)
        return self._outcome(result)

    def _outcome(self, result: Future[R]) -> R:
        __tracebackhide__ = True
        error = result.exception()
        if isinstance(error, trio.RunFinishedError):
            raise ClusterError(str(self.ended.exception() or "the cluster has ended"))
        if isinstance(error, AssertionError):
            raise error.with_traceback(None)  # the test's own line is the one to show
        return result.result()

    def _submit(
        self, function: Callable[[], Awaitable[R]], caller: Caller, scope: trio.CancelScope
    ) -> Future[R]:
        if os.getpid() != self._pid:
            raise ClusterError("the cluster runs in the parent process: only its addresses work")
        result: Future[R] = Future()

        async def run() -> None:
            CALLER.set(caller)
            try:
                with scope:
                    result.set_result(await function())
            except Exception as error:  # raised in the caller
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
        except BaseException as error:  # raised in the thread that waits
            for each in (self._token, self.opened, self.ended):
                if not each.done():
                    each.set_exception(error)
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
    """Under Trio or asyncio, without a worker thread."""
    done = anyio.Event()
    call_soon: Callable[[Callable[[], None]], object]
    if trio.lowlevel.in_trio_task():
        call_soon = trio.lowlevel.current_trio_token().run_sync_soon
    else:
        call_soon = asyncio.get_running_loop().call_soon_threadsafe

    def wake(_future: object) -> None:
        with suppress(RuntimeError):  # the wait was cancelled, and its loop has ended
            call_soon(done.set)

    future.add_done_callback(wake)
    await done.wait()


class Handle:
    """Stands for an object in the thread; subclasses offer its methods by `blocking` or
    `awaitable`."""

    def __init__(self, thread: ClusterThread[Any], target: Any) -> None:
        self._thread = thread
        self._target = target

    def _bound(self, name: str) -> Any:
        return getattr(self._target, name)


def blocking(
    method: Callable[Concatenate[Any, P], Awaitable[R]],
) -> Callable[Concatenate[Handle, P], R]:
    """A method of a `Handle` that waits for `method` of its target."""

    @wraps(method)
    def call(self: Handle, /, *args: P.args, **kwargs: P.kwargs) -> R:
        __tracebackhide__ = True
        function: Callable[..., Awaitable[R]] = self._bound(method.__name__)
        return self._thread.call(partial(function, *args, **kwargs))

    return call


def awaitable(
    method: Callable[Concatenate[Any, P], Awaitable[R]],
) -> Callable[Concatenate[Handle, P], Coroutine[Any, Any, R]]:
    """The same as an async method."""

    @wraps(method)
    def call(self: Handle, /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        function = partial(self._bound(method.__name__), *args, **kwargs)
        self._thread.unawaited.append(method.__name__)
        return self._thread.call_async(method.__name__, function)

    return call
