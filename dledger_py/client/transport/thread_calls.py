"""Lets other threads run functions in the event loop, with one hand-over in each direction.

AnyIO's portal also waits until its task has been created, which doubles the hand-overs.

Invariants:

* A function has the context variables of the calling thread. An async one runs in a task of its
  own. Plain ones run without a task, which is cheaper, in the order in which they were started.
* Every call ends. If it is cancelled or the block has exited, it raises CancelledError.
* Starting a call does not block, so it is safe in a signal handler.
"""

from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import CancelledError
from contextlib import asynccontextmanager, closing, suppress
from contextvars import copy_context
from functools import partial
from threading import Lock, get_ident
from types import CoroutineType
from typing import Any

import anyio
import sniffio
from anyio.abc import TaskGroup

from dledger_py.client.transport.pending_call import running_backend


class Call:
    """A call that a thread has started."""

    _value: Any = None
    _error: Exception | None = None
    _has_returned = False
    _is_cancelled = False
    _scope: anyio.CancelScope | None = None

    def __init__(self, calls: ThreadCalls, function: Callable[[], Any]) -> None:
        self._calls = calls
        self._function = function
        self._running = Lock()
        self._running.acquire()

    def ends_within(self, timeout_s: float) -> bool:
        """Wait for the function for at most *timeout_s*, and return whether it has ended."""
        if has_ended := self._running.acquire(timeout=timeout_s):
            self._running.release()
        return has_ended

    def result(self) -> Any:
        """Wait for the function, and return its result or raise its exception. Call this once."""
        self._running.acquire()
        if self._has_returned:
            return self._value
        try:
            raise self._error or CancelledError
        finally:
            self._error = None  # A reference cycle would keep the caller's variables alive.

    def cancel(self) -> None:
        with suppress(RuntimeError):  # The event loop has ended.
            self._calls._call_in_loop(self._cancel_in_loop)

    def _cancel_in_loop(self) -> None:
        self._is_cancelled = True
        if self._scope is not None:
            self._scope.cancel()

    def _begin(self) -> None:
        try:
            value = self._function()
        except Exception as error:
            self._error = error
        else:
            if isinstance(value, CoroutineType):
                self._calls._tasks.start_soon(self._await, value)
                return
            self._value, self._has_returned = value, True
        self._calls._finish(self)

    async def _await(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        try:
            with closing(coroutine), self._calls._new_scope() as self._scope:
                if not self._is_cancelled:
                    self._value, self._has_returned = await coroutine, True
        except Exception as error:
            self._error = error
        finally:
            self._calls._finish(self)


class ThreadCalls:
    """The calls from other threads into one event loop."""

    def __init__(self, tasks: TaskGroup) -> None:
        self._tasks = tasks
        backend = running_backend()
        self._call_in_loop, self._new_scope = backend.scheduler(), backend.CancelScope
        self._library = sniffio.current_async_library()
        self._loop_thread = get_ident()
        self._unfinished: set[Call] = set()
        self._is_closed = False

    def start(self, function: Callable[[], Any]) -> Call:
        """Run a sync or async *function*. **Raises** RuntimeError in the event loop's thread."""
        if get_ident() == self._loop_thread and not self._is_closed:
            raise RuntimeError("a blocking call cannot be made from the client's own event loop")
        call = Call(self, function)
        self._unfinished.add(call)  # This precedes the check, and closing does the opposite.
        if self._is_closed:
            self._finish(call)
        else:
            with suppress(RuntimeError):  # The block has exited meanwhile, and finished the call.
                self._call_in_loop(partial(copy_context().run, self._begin, call))
        return call

    def _begin(self, call: Call) -> None:
        if not self._is_closed:
            sniffio.current_async_library_cvar.set(self._library)
            call._begin()

    def _finish(self, call: Call) -> None:
        try:
            self._unfinished.remove(call)
        except KeyError:  # Another thread has finished it.
            return
        call._running.release()


@asynccontextmanager
async def open_thread_calls() -> AsyncIterator[ThreadCalls]:
    """Accept calls for the duration of the block, whose exception is not wrapped in a group."""
    group = running_backend().create_task_group()
    tasks = await group.__aenter__()
    calls = ThreadCalls(tasks)
    try:
        yield calls
    finally:
        calls._is_closed = True
        tasks.cancel_scope.cancel()
        try:
            await group.__aexit__(None, None, None)
        finally:
            for call in calls._unfinished.copy():
                calls._finish(call)
