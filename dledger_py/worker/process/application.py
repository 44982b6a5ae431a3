"""Runs the application in this process, until a stop is requested.

Invariant: after a request to stop, the process exits within a bounded time, even if a handler
blocks the event loop or leaves a thread behind.
"""

import math
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import anyio
from attrs import define, field

from dledger_py.client import ClientError, InvalidAddress, Unreachable
from dledger_py.client.bridge import running_backend
from dledger_py.worker import RunningWorker, Worker
from dledger_py.worker.handlers import Handler
from dledger_py.worker.host import LeftCall
from dledger_py.worker.process.logs import configure_logging, format_traceback, logger
from dledger_py.worker.process.options import FAILED, UNREACHABLE, USAGE, Options, ProgramFailed
from dledger_py.worker.process.reports import Report
from dledger_py.worker.process.stopping import StopRequest, exit_immediately
from dledger_py.worker.running import SHUTDOWN_TIMEOUT_S
from dledger_py.worker.selection import select_handlers
from dledger_py.worker.threads import wait_threads_returned
from dledger_py.worker.tracking import flush_events
from dledger_py.worker.watchdog import Watchdog

HEARTBEAT_INTERVAL_S: Final = 1.0

BLOCKED_S_MAX: Final = 30.0
"""An event loop that is blocked for this long fails the liveness probe."""

EXIT_MARGIN_S: Final = 10.0
"""The time that a stop may take in addition to the limits of the drain and the shutdown hooks."""

THREAD_WAIT_S: Final = 3.0
"""How long a stopped worker waits for remaining threads. Python would wait for ever."""

DRAIN_CHECK_INTERVAL_S: Final = 0.05

REUSED_BLOCK_BYTES: Final = 4 * 1024 * 1024
"""Once a block of this size has been freed, glibc keeps and reuses the memory of smaller ones.

Otherwise, each large message costs dozens of page faults. See `M_MMAP_THRESHOLD` in mallopt(3).
"""


@define(eq=False)
class Application:
    """The user's `Worker`, with its state in this process. It is the worker's `Host`."""

    _options: Options
    _stop: StopRequest
    _process_name: str | None = None
    _notify_supervisor: Callable[[LeftCall | None], None] = lambda _call: None
    """Receives None when this process is to be replaced, and later each call that it leaves."""
    watchdog: Watchdog | None = field(default=None, init=False)
    overdue_calls: int = field(default=0, init=False)
    startup_s: float = field(default=0.0, init=False)
    _created_at_s: float = field(factory=time.monotonic, init=False)
    _is_replaced: bool = field(default=False, init=False)
    _has_left_overdue_call: bool = field(default=False, init=False)
    _replacement: anyio.Event = field(init=False)
    _call_in_loop: Callable[[Callable[[], None]], object] = field(init=False)
    _worker: Worker | None = field(default=None, init=False)
    _selected: list[Handler] = field(factory=list, init=False)
    _connection: dict[str, Any] = field(factory=dict, init=False)
    _running: RunningWorker | None = field(default=None, init=False)
    _timer: Watchdog = field(factory=Watchdog, init=False)
    _heartbeat_s: float | None = field(default=None, init=False)

    @property
    def has_started(self) -> bool:
        return self._running is not None

    @property
    def has_time_limit(self) -> bool:
        assert self._worker is not None, "`load` comes first"
        return any(handler.timeout_s for handler in self._selected)

    def load(self) -> None:
        """Import the application and configure logging. **Raises** ProgramFailed."""
        threading.Thread(target=self._limit_stop, name="stop limit", daemon=True).start()
        self._worker, self._connection = self._options.load(self._options)
        try:
            self._selected = select_handlers(self._worker.handlers, self._options.handlers or None)
        except ValueError as error:
            raise ProgramFailed(f"{self._options.application}: {error}", USAGE) from None
        configure_logging(self._options.log_level, self._process_name)

    def run(self, on_started: Callable[[], None] = lambda: None) -> None:
        """Run the loaded application until it has stopped. **Raises** ProgramFailed."""
        bytes(REUSED_BLOCK_BYTES)
        try:
            anyio.run(self._run, on_started, backend=self._options.backend)
        except Exception as error:
            raise _explain(error) from None
        finally:
            self._stop.request()
            # Python would not wait for a plain handler, because AnyIO may use daemon threads.
            threading.Thread(target=wait_threads_returned, name="handlers", daemon=False).start()
            threading.Thread(target=_abandon_threads, name="thread limit", daemon=True).start()
        logger.info("the worker has stopped")

    def report(self, with_metrics: bool) -> Report:
        """Return the state of the application. Any thread may call this method."""
        running, why_not_ready, why_not_live = self._running, [], []
        if self._stop.is_requested or (running and not running.is_ready):
            why_not_ready.append("the worker is stopping")
        elif running is None:
            why_not_ready.append("the worker is starting")
        if running and not running.is_live and not self._is_replaced:
            why_not_live.append("the worker has failed, or overdue threads occupy a handler")
        blocked_s = 0 if self._heartbeat_s is None else time.monotonic() - self._heartbeat_s
        if blocked_s > BLOCKED_S_MAX:
            why_not_live.append(f"the event loop has been blocked for {blocked_s:.0f} s")
        metrics = []
        if with_metrics:
            from dledger_py.worker.process.metrics import collect

            metrics = collect(running.statistics() if running else None)
        return Report(
            why_not_ready=why_not_ready + why_not_live, why_not_live=why_not_live, metrics=metrics
        )

    def replace(self) -> None:
        self._is_replaced = True
        self._replacement.set()

    def leave(self, call: LeftCall) -> None:
        self._timer.end_process(SHUTDOWN_TIMEOUT_S + EXIT_MARGIN_S)
        if call.is_overdue:
            self._has_left_overdue_call = True
            self._notify_supervisor(call)

    def fail_left_call(self, call: LeftCall) -> None:
        """Report the time-out of a call in a process that has ended. Any thread may call this."""
        assert self._running is not None
        with suppress(RuntimeError):  # The event loop has ended.
            self._call_in_loop(partial(self._running._fail_left_call, call))

    async def _run(self, on_started: Callable[[], None]) -> None:
        assert self._worker is not None, "`load` precedes `run`"
        options = self._options
        self._replacement, self._call_in_loop = anyio.Event(), running_backend().scheduler()
        self.watchdog = self._timer if self.has_time_limit else None
        self._worker._host = self
        try:
            context = self._worker.running(handlers=options.handlers or None, **self._connection)
        except (TypeError, ValueError) as error:
            raise ProgramFailed(f"{options.application}: {error}") from None
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._stop_on_request, tasks.cancel_scope)
            async with context as running:
                self._running, self.startup_s = running, time.monotonic() - self._created_at_s
                tasks.start_soon(self._beat)
                tasks.start_soon(self._stop_for_replacement, running)
                on_started()
                await running.wait()
            if self._has_left_overdue_call:  # The retry waits for the end of this process.
                flush_events()
                with suppress(OSError, ValueError):
                    sys.stdout.flush()
                exit_immediately("a handler has exceeded its time limit", FAILED)
            tasks.cancel_scope.cancel()

    async def _stop_for_replacement(self, running: RunningWorker) -> None:
        """Once a call is overdue, let the other calls finish, however long they take."""
        await self._replacement.wait()
        running.stop(math.inf)
        self._notify_supervisor(None)
        while True:
            await anyio.sleep(DRAIN_CHECK_INTERVAL_S)
            if _count_calls(running) == self.overdue_calls:
                running.stop(0)
                self._stop.request()  # This limits the duration of the shutdown.
                return

    async def _stop_on_request(self, startup: anyio.CancelScope) -> None:
        await self._stop.wait()
        if self._running is None:
            startup.cancel()
            return
        calls = _count_calls(self._running) - self.overdue_calls
        # Only the supervisor knows whether this is a reload, or the next signal is the second.
        advice = "" if self._options.is_supervised else "; press Ctrl-C to stop now"
        logger.info("stopping after the calls in progress (%d)%s", calls, advice)
        self._running.stop()

    async def _beat(self) -> None:
        while True:
            self._heartbeat_s = time.monotonic()
            self._timer.reset()
            await anyio.sleep(HEARTBEAT_INTERVAL_S)

    def _limit_stop(self) -> None:
        self._stop.wait_blocking()
        limit_s = EXIT_MARGIN_S
        if self._worker is not None:
            limit_s += self._worker.drain_timeout_s + SHUTDOWN_TIMEOUT_S
        time.sleep(min(limit_s, threading.TIMEOUT_MAX / 2))  # The drain may have no limit.
        exit_immediately(f"the worker did not stop within {limit_s:g} s", FAILED)


def _count_calls(running: RunningWorker) -> int:
    return sum(handler.in_progress for handler in running.statistics().handlers.values())


def _abandon_threads() -> None:
    """End the process if a thread, such as a plain handler's, keeps it from exiting."""
    time.sleep(THREAD_WAIT_S)
    main_thread = threading.main_thread()
    if any(not thread.daemon and thread is not main_thread for thread in threading.enumerate()):
        exit_immediately("a handler or another thread is still running", FAILED)


def _explain(error: Exception) -> ProgramFailed:
    """Convert the error that ended the worker. Only errors in the user's code need a traceback."""
    while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    if isinstance(error, ProgramFailed):
        return error
    if isinstance(error, InvalidAddress):
        return ProgramFailed(str(error), USAGE)
    if isinstance(error, ClientError):
        return ProgramFailed(str(error), UNREACHABLE if isinstance(error, Unreachable) else FAILED)
    return ProgramFailed(f"the worker failed:\n{format_traceback(error)}")
