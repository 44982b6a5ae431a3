"""Signal handling for server programs.

- SIGTERM and SIGINT shut the server down.
- SIGHUP reloads the certificates. If the terminal has closed, it shuts the server down instead.
- SIGUSR1 and SIGUSR2 are ignored, because log rotation tools send them.
- SIGQUIT writes the stacks of all threads to standard error, as a JVM does.
"""

import faulthandler
import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Final

import structlog
import trio
from attrs import frozen

log = structlog.get_logger()

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
IGNORED_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2)
HANDLED_SIGNALS: Final = (*STOP_SIGNALS, *IGNORED_SIGNALS, signal.SIGHUP, signal.SIGQUIT)
STDERR: Final = 2

_RELOAD: Final = trio.lowlevel.RunVar[trio.lowlevel.ParkingLot]("tasks that wait for a reload")


@frozen
class Signals:
    """The signals that this process receives."""

    _receiver: AsyncIterator[int]
    _stops_with_terminal: bool

    async def wait_stop(self) -> signal.Signals:
        """Handle signals until one requests a shutdown, and return that signal."""
        while True:
            number = signal.Signals(await anext(self._receiver))
            if number in STOP_SIGNALS:
                return number
            if number != signal.SIGHUP:
                log.info("process.signal_ignored", signal=number.name)
            elif self._stops_with_terminal and not has_terminal():
                _discard_output()
                return number
            else:
                log.info(
                    "process.reload_requested",
                    signal=number.name,
                    note="reloading certificates; changes to settings or the cluster key "
                    "require a restart",
                )
                _RELOAD.get().unpark_all()


@contextmanager
def open_signals() -> Iterator[Signals]:
    """Receive signals in the main thread's event loop for the duration of the block."""
    stops = stops_with_terminal()
    _RELOAD.set(trio.lowlevel.ParkingLot())
    # faulthandler dumps the stacks even if the event loop is stuck.
    faulthandler.register(signal.SIGQUIT, file=STDERR)
    try:
        with trio.open_signal_receiver(*STOP_SIGNALS, *IGNORED_SIGNALS, signal.SIGHUP) as receiver:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, HANDLED_SIGNALS)  # See `supervisor`.
            yield Signals(receiver, stops)
    finally:
        faulthandler.unregister(signal.SIGQUIT)


async def wait_reload() -> None:
    """Wait for the next SIGHUP. Outside a server program, this never returns."""
    await _RELOAD.get(trio.lowlevel.ParkingLot()).park()


def stops_with_terminal() -> bool:
    """Check whether this process has a terminal and does not run under nohup."""
    return has_terminal() and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN


def has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


def _discard_output() -> None:
    """Redirect output to /dev/null. Writing to a closed terminal would abort the shutdown."""
    with open(os.devnull, "wb") as devnull:
        for descriptor in (1, STDERR):
            if not os.path.isfile(descriptor):
                os.dup2(devnull.fileno(), descriptor)
