"""Runs plain functions in threads that share one queue of calls.

A thread takes calls until the queue is empty, and the event loop collects all results that are
ready when it wakes up. Quick calls therefore share their hand-overs between threads.

Invariants:

* While a call is queued, one more thread is *summoned*: it has been woken or requested, and has not
  looked at the queue yet. A call therefore never waits for another call.
* A thread notifies the event loop of a result before it starts its next call.
* A thread is added only if all others are running a call. The thread that has been idle for the
  shortest time is woken first, so that the others can end and release their resources.
* The threads are borrowed from AnyIO, so a function can use `anyio.from_thread`.
"""

import math
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import Context, copy_context
from threading import Condition, Lock, get_ident
from typing import Any, Final

import anyio
import anyio.to_thread
import sniffio
from attrs import define

from dledger_py.client import open_tasks
from dledger_py.client.bridge import Event, running_backend

IDLE_S: Final = 1.0
"""How long a thread waits for a call before it returns to AnyIO, which ends it some time later."""

_borrowed: set[int] = set()
"""The ids of the threads that the workers in this process have borrowed from AnyIO."""
_borrowed_changed: Final = Condition()


@define(eq=False)
class ThreadCall:
    """One call of a plain function."""

    function: Callable[..., Any]
    arguments: tuple[object, ...]
    context: Context
    done: Event
    result: Any = None
    error: BaseException | None = None

    def run(self) -> None:
        try:
            self.result = self.context.run(self.function, *self.arguments)
        except BaseException as error:
            self.error = error


class Threads:
    """The threads of one worker. The caller limits how many calls are in progress."""

    def __init__(self) -> None:
        backend = running_backend()
        self._new_event, self._call_in_loop = backend.Event, backend.scheduler()
        self._thread_needed = self._new_event()
        self._lock = Lock()  # It protects the remaining attributes.
        self._queued: deque[ThreadCall] = deque()
        self._finished: list[ThreadCall] = []
        self._idle: list[Lock] = []  # Each idle thread waits for a lock of its own.
        self._is_summoning = False
        self._is_closed = False

    def start(self, function: Callable[..., Any], *arguments: object) -> ThreadCall:
        """Queue a call of *function* in a copy of the task's context."""
        call = ThreadCall(function, arguments, copy_context(), self._new_event())
        call.context.run(sniffio.current_async_library_cvar.set, None)  # It may run its own loop.
        with self._lock:
            self._queued.append(call)
            self._summon()
        return call

    def withdraw(self, call: ThreadCall) -> bool:
        """Keep *call* from starting, or return False if it has started."""
        with self._lock:
            if is_queued := call in self._queued:
                self._queued.remove(call)
        return is_queued

    async def run(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Call *function*, and return its result. A cancellation abandons the call."""
        call = self.start(function, *arguments)
        try:
            await call.done.wait()
        except BaseException:
            self.withdraw(call)
            raise
        if call.error is not None:
            raise call.error
        return call.result

    def _summon(self) -> None:
        """Make sure that a thread will look at the queued calls. The caller holds the lock."""
        if self._queued and not self._is_summoning and not self._is_closed:
            self._is_summoning = True
            if self._idle:
                self._idle.pop().release()
            else:
                self._call_in_loop(self._thread_needed.set)

    # --- in the event loop -----------------------------------------------------------------------

    async def _add_threads(self) -> None:
        limiter = anyio.CapacityLimiter(math.inf)  # The application needs the default's 40 tokens.
        async with anyio.create_task_group() as threads:
            while True:
                await self._thread_needed.wait()
                self._thread_needed = self._new_event()
                threads.start_soon(self._borrow_thread, limiter)

    async def _borrow_thread(self, limiter: anyio.CapacityLimiter) -> None:
        try:
            await anyio.to_thread.run_sync(
                _run_borrowed, self._serve, abandon_on_cancel=True, limiter=limiter
            )
        except RuntimeError as error:  # The process cannot start a thread, which fails one call.
            with self._lock:
                if self._queued:
                    call = self._queued.popleft()
                    call.error = error
                    call.done.set()
                self._is_summoning = False
                self._summon()

    def _collect(self) -> None:
        with self._lock:
            finished, self._finished = self._finished, []
        for call in finished:
            call.done.set()

    def _close(self) -> None:
        with self._lock:
            self._is_closed = True
            self._queued.clear()
            while self._idle:
                self._idle.pop().release()

    # --- in a thread -----------------------------------------------------------------------------

    def _serve(self) -> None:
        wakeup = Lock()
        wakeup.acquire()
        call = None
        while not self._is_closed:
            if call := self._exchange(call, wakeup):
                call.run()
            elif self._is_closed or not self._wait_summoned(wakeup):
                return

    def _exchange(self, finished: ThreadCall | None, wakeup: Lock) -> ThreadCall | None:
        """Pass on the *finished* call, if any, and either take the next call or become idle."""
        must_notify = False
        with self._lock:
            if finished is None:  # This is the summoned thread.
                self._is_summoning = False
            else:
                must_notify = not self._finished
                self._finished.append(finished)
            if call := self._queued.popleft() if self._queued else None:
                self._summon()
            else:
                self._idle.append(wakeup)
        if must_notify:
            with suppress(RuntimeError):  # The event loop has ended.
                self._call_in_loop(self._collect)
        return call

    def _wait_summoned(self, wakeup: Lock) -> bool:
        """Return False if this idle thread has not been needed for `IDLE_S`."""
        if wakeup.acquire(timeout=IDLE_S):
            return True
        with self._lock:
            is_summoned = wakeup.acquire(blocking=False)
            if not is_summoned:
                self._idle.remove(wakeup)
            return is_summoned


@asynccontextmanager
async def open_threads() -> AsyncIterator[Threads]:
    """Yield threads for the duration of the block. Calls that are still running are abandoned."""
    threads = Threads()
    async with open_tasks() as tasks:
        tasks.start_soon(threads._add_threads, name="handler threads")
        try:
            yield threads
        finally:
            threads._close()


def wait_threads_returned() -> None:
    """Block until the abandoned calls of the stopped workers in this process have ended."""
    with _borrowed_changed:
        _borrowed_changed.wait_for(lambda: not _borrowed)


def _run_borrowed(serve: Callable[[], None]) -> None:
    _borrowed.add(get_ident())
    try:
        serve()
    finally:
        with _borrowed_changed:
            _borrowed.discard(get_ident())
            _borrowed_changed.notify_all()
