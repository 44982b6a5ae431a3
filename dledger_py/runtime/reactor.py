"""Calls a task's callback whenever a socket is readable, a deadline has passed or a signal is set.

`while_readable`, `repeat` and `Signal.serve` behave like a loop that waits and then makes the call,
and by default that is how they work. However, waking a Trio task takes four system calls and as
much Python code as Raft needs for a message. A standalone server therefore calls `install`, after
which the callbacks run directly from Trio's wait for I/O, and the waiting task is not woken.

Invariants:
- A callback runs as its task: it has the task's context variables, its exceptions are raised in the
  task, and it is not called again once the task is cancelled. Supervision is therefore unaffected.
- Callbacks cannot starve tasks. Each ready callback runs at most once before the reactor checks
  whether Trio has a runnable task, an event or an expired deadline.

See also: `docs/decisions/reactor.md` has the measurements, and explains the use of Trio's
internals.
"""

import select
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import floor, inf
from time import perf_counter
from typing import Any, Final

import trio

from dledger_py.library_checks import check_internals
from dledger_py.runtime.host import THREAD_CALLER, Host, Socket
from dledger_py.runtime.pollers import READABLE, Poller

EVENTS_MAX: Final = 256  # The number of events that one system call may return.

_REACTOR: Final[trio.lowlevel.RunVar[_Reactor | None]] = trio.lowlevel.RunVar("reactor", None)


async def while_readable(host: Host, waitable: Socket | int, read: Callable[[], bool]) -> None:
    """Call `read` whenever the socket or poller is readable, until it returns False.

    Meanwhile, no other task may wait for the descriptor or close it.
    """
    reactor = _REACTOR.get()
    if reactor is not None and host.wait_readable is trio.lowlevel.wait_readable:
        await reactor.watch(waitable if isinstance(waitable, int) else waitable.fileno(), read)
        return
    while True:
        await host.wait_readable(waitable)
        await trio.lowlevel.checkpoint_if_cancelled()  # Another task may have run since the wait.
        if not read():
            return


async def repeat(deadline: float, call: Callable[[], float | None]) -> None:
    """Call `call` at `deadline`, and again at each time that it returns, until it returns None."""
    if (reactor := _REACTOR.get()) is not None:
        await reactor.repeat(deadline, call)
        return
    while True:
        await trio.sleep_until(deadline)
        if (next_deadline := call()) is None:
            return
        deadline = next_deadline


async def sleep(seconds: float) -> None:
    """Like `trio.sleep`, at a fraction of its cost. This suits the loops that never stop."""
    await repeat(trio.current_time() + seconds, lambda: None)


def next_period(interval_s: float) -> float:
    """Return the multiple of `interval_s` that is nearest to one interval from now.

    Periodic work that waits for these times shares its wake-ups, which cost more than the work.
    """
    now = trio.current_time()
    return floor(now / interval_s + 1.5) * interval_s if interval_s else now


async def wait_period(interval_s: float) -> None:
    """Sleep until `next_period`."""
    await repeat(next_period(interval_s), lambda: None)


async def poll_until(condition: Callable[[], bool], interval_s: float) -> None:
    """Check `condition` at each `next_period`, and return once it is true."""
    await repeat(next_period(interval_s), lambda: None if condition() else next_period(interval_s))


class Signal:
    """Lets synchronous code have a task's callback called soon, but never from within `set`."""

    def __init__(self) -> None:
        self._is_set = False
        self._wake: Callable[[], object] = lambda: None

    def set(self) -> None:
        """Request a call. Requests that are made before the call starts share it."""
        if not self._is_set:
            self._is_set = True
            self._wake()

    async def serve(self, call: Callable[[], None]) -> None:
        """Call `call` after each `set`, until cancelled. Only one task may do this."""

        def clear_and_call() -> bool:
            self._is_set = False
            call()
            return True

        if (reactor := _REACTOR.get()) is not None:
            callback = _Callback(clear_and_call, lambda: None)
            self._wake = reactor.waker(callback)
            if self._is_set:
                self._wake()
            await callback.wait_finished()
            return
        lot = trio.lowlevel.ParkingLot()
        self._wake = lot.unpark
        while True:
            if self._is_set:
                await trio.lowlevel.checkpoint()
            else:
                await lot.park()
            clear_and_call()


def install() -> bool:
    """Run callbacks from Trio's wait for I/O for the rest of this run, which must use real time.

    Return False if that is impossible, because the system has no epoll or Trio has changed.
    """
    if not hasattr(select, "epoll"):
        return False
    if not check_internals("Trio", _probe_trio, otherwise="this server is slower than usual"):
        return False
    run: Any = trio._core._run.GLOBAL_RUN_CONTEXT
    reactor = run.runner.io_manager._epoll = _Reactor(run)
    _REACTOR.set(reactor)
    thread_calls = _ThreadCalls()
    trio.lowlevel.spawn_system_task(thread_calls.serve, reactor)
    THREAD_CALLER.set(thread_calls.add)
    return True


def _probe_trio() -> object:
    """Look up everything that `_Reactor` reads or replaces."""
    run: Any = trio._core._run.GLOBAL_RUN_CONTEXT
    return run.task, run.runner.runq, run.runner.deadlines._heap, run.runner.io_manager._epoll.poll


class _ThreadCalls:
    """Makes the calls that worker threads request, in order, without waking a task."""

    def __init__(self) -> None:
        self._calls: deque[Callable[[], object]] = deque()
        self._receiver, self._sender = socket.socketpair()
        self._sender.setblocking(False)

    def add(self, call: Callable[[], object]) -> None:
        """Request a call from any thread. **Raises** RunFinishedError after the run has ended."""
        self._calls.append(call)
        try:
            with suppress(BlockingIOError):  # The event loop has yet to read many wake-ups.
                self._sender.send(b"\0")
        except OSError:
            raise trio.RunFinishedError from None

    async def serve(self, reactor: _Reactor) -> None:
        with self._receiver, self._sender:
            await reactor.watch(self._receiver.fileno(), self._make_calls)

    def _make_calls(self) -> bool:
        self._receiver.recv(EVENTS_MAX)
        for _ in range(len(self._calls)):
            self._calls.popleft()()
        return True


class _Callback:
    """A function that is called on behalf of the task that created this object."""

    def __init__(self, function: Callable[[], bool], remove: Callable[[], object]) -> None:
        self.task = trio.lowlevel.current_task()
        self.run: Callable[[], bool] = partial(self.task.context.run, function)
        self.is_active = True
        self._remove = remove
        self._error: BaseException | None = None

    async def wait_finished(self) -> None:
        """Sleep until `finish` is called or the task is cancelled."""
        try:
            await trio.lowlevel.wait_task_rescheduled(self._abort)
        finally:
            if self._error is not None:  # The function may have cancelled the task before failing.
                raise self._error

    def finish(self, error: BaseException | None) -> None:
        self._error = error
        if self.is_active:
            self._abort(None)
            trio.lowlevel.reschedule(self.task)

    def _abort(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self.is_active = False
        self._remove()
        return trio.lowlevel.Abort.SUCCEEDED


class _Reactor:
    """Replaces Trio's epoll object, and handles the events of the watched descriptors itself."""

    def __init__(self, run: Any) -> None:
        self._run = run  # Trio's thread-local state.
        self._runnable_tasks = run.runner.runq
        self._deadlines = run.runner.deadlines
        epoll: Poller = run.runner.io_manager._epoll
        self.register, self.modify, self.unregister = epoll.register, epoll.modify, epoll.unregister
        self.close, self._wait = epoll.close, epoll.poll
        self._clock_offset = trio.current_time() - perf_counter()
        self._watched: dict[int, _Callback] = {}
        # A heap of (deadline, tie-breaker, callback). A cancelled timer stays until its deadline.
        self._timers: list[tuple[float, int, _Callback]] = []
        self._timer_numbers = count()
        self._timers_due = inf

    async def watch(self, fd: int, read: Callable[[], bool]) -> None:
        def remove() -> None:
            del self._watched[fd]
            self.unregister(fd)

        try:
            self.register(fd, READABLE)
        except FileExistsError:  # Trio leaves a descriptor registered after waiting for it.
            self.modify(fd, READABLE)
        callback = self._watched[fd] = _Callback(read, remove)
        await callback.wait_finished()

    async def repeat(self, deadline: float, call: Callable[[], float | None]) -> None:
        def call_and_reschedule() -> bool:
            if (deadline := call()) is None:
                return False
            heappush(timers, (deadline, number, callback))
            return True

        timers, number = self._timers, next(self._timer_numbers)
        callback: _Callback = _Callback(call_and_reschedule, lambda: None)
        heappush(timers, (deadline, number, callback))
        self._timers_due = min(self._timers_due, deadline)
        await callback.wait_finished()

    def waker(self, callback: _Callback) -> Callable[[], None]:
        """Return a function that schedules one call of `callback` as a timer that is due."""
        timers, timer = self._timers, (-inf, next(self._timer_numbers), callback)

        def wake() -> None:
            heappush(timers, timer)
            self._timers_due = -inf

        return wake

    def poll(self, timeout_s: float, _events_max: int) -> list[tuple[int, int]]:
        """Run callbacks until Trio has something to do, and return the events that are Trio's."""
        events: list[tuple[int, int]] = []
        watched, offset = self._watched, self._clock_offset
        now = perf_counter() + offset
        until = now + timeout_s
        wait_s = max(min(until, self._timers_due) - now, 0)
        while True:
            for fd, mask in self._wait(wait_s, EVENTS_MAX):
                if fd in watched:
                    self._call(watched[fd])
                else:
                    events.append((fd, mask))
            if (now := perf_counter() + offset) >= self._timers_due:
                self._call_timers(now)
                now = perf_counter() + offset
            # A callback may have woken a task, or set a deadline in Trio.
            if (heap := self._deadlines._heap) and heap[0][0] < until:
                until = heap[0][0]
            wait_s = min(until, self._timers_due) - now
            if events or self._runnable_tasks or wait_s <= 0:
                return events

    def _call_timers(self, now: float) -> None:
        timers, due = self._timers, []
        while timers and timers[0][0] <= now:
            due.append(heappop(timers)[2])
        for callback in due:  # A timer that is due again waits for the next iteration.
            if callback.is_active:
                self._call(callback)
        self._timers_due = timers[0][0] if timers else inf

    def _call(self, callback: _Callback) -> None:
        self._run.task = callback.task
        try:
            if not callback.run():
                callback.finish(None)
        except BaseException as error:
            callback.finish(error)
        del self._run.task
