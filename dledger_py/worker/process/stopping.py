"""Turns signals into a request to stop, in the same way on every operating system.

The event loops' own signal receivers are not used, because asyncio has none on Windows, and because
a second signal must also work while a handler blocks the event loop.
"""

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, NoReturn

import anyio
from attrs import define, field

from dledger_py.worker.process.options import INTERRUPTED

STOP_SIGNALS: Final = tuple(
    getattr(signal, name) for name in ("SIGINT", "SIGTERM", "SIGBREAK") if hasattr(signal, name)
)
"""SIGBREAK is Ctrl-Break, which exists only on Windows."""

SIGNAL_CHECK_INTERVAL_S: Final = 0.5
"""Python runs signal handlers only in the main thread, so that thread must wake up regularly."""


@define(eq=False)
class StopRequest:
    """A request for a graceful stop, which any thread or signal handler can make."""

    _event: threading.Event = field(factory=threading.Event)
    is_requested: bool = False

    def request(self) -> None:
        # The flag keeps a signal handler from waiting for the event's lock in its own thread.
        if not self.is_requested:
            self.is_requested = True
            self._event.set()

    def wait_blocking(self) -> None:
        self._event.wait()

    async def wait(self) -> None:
        limiter = anyio.CapacityLimiter(1)  # The application may exhaust the default limiter.
        while not self.is_requested:
            await anyio.to_thread.run_sync(
                self._event.wait, SIGNAL_CHECK_INTERVAL_S, abandon_on_cancel=True, limiter=limiter
            )


def stop_on_signals(stop: StopRequest) -> None:
    """Make the first signal request a graceful stop, and the second one end the process."""

    def handle(_number: int, _frame: object) -> None:
        if stop.is_requested:
            exit_immediately("stopped by a second signal", INTERRUPTED)
        stop.request()

    _install(handle)


@contextmanager
def signals_deferred() -> Iterator[None]:
    """Start a child in this block to defer its signals until it calls `stop_child_on_signals`.

    The child would otherwise die with a traceback if Ctrl-C arrived during its imports. Windows
    cannot defer signals.
    """
    if sys.platform == "win32":
        yield
        return
    from multiprocessing import resource_tracker

    resource_tracker.ensure_running()  # The first child would start it, which unblocks signals.
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def stop_child_on_signals(stop: StopRequest) -> None:
    """Make every signal request a graceful stop, including one that has been deferred.

    A terminal or systemd signals the supervisor and its children together, and the supervisor then
    stops the children too. Only the supervisor can tell that this is not a second request.
    """
    _install(lambda _number, _frame: stop.request())


def _install(handler: Callable[[int, object], None]) -> None:
    """Handle the stop signals in this process, but not in those that the application forks."""
    previous = {number: signal.signal(number, handler) for number in STOP_SIGNALS}
    if sys.platform == "win32":
        return
    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, STOP_SIGNALS)
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, STOP_SIGNALS)
    unblock()  # See `signals_deferred`.

    def reset() -> None:
        signal.set_wakeup_fd(-1)  # It would pass the child's signals to the parent's event loop.
        for number in STOP_SIGNALS:
            if signal.getsignal(number) is handler:  # The application may have installed its own.
                signal.signal(number, previous[number])
        unblock()

    # Without `block`, a child would lose a signal that arrived before `reset`.
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


def exit_immediately(reason: str, exit_code: int) -> NoReturn:
    """End this process and its worker processes without running any clean-up code."""
    if multiprocessing := sys.modules.get("multiprocessing"):
        for child in multiprocessing.active_children():
            child.kill()
    with suppress(OSError):  # The interrupted code may hold the lock of `sys.stderr`.
        os.write(2, f"dledger: {reason}; unfinished messages will be redelivered\n".encode())
    os._exit(exit_code)
