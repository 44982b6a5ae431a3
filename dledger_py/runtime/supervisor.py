"""Runs each broker group's server in a child process, and restarts those that exit.

The children are forked, so they share the memory of the imported modules and need no arguments.
Forking is safe because the supervisor starts no threads and no event loop.

Invariants:
- No child outlives the supervisor.
- A group's failure leaves the other groups running, unless the service as a whole cannot start.
- The supervisor is ready once every child has been ready, and exits after the last child.
- Every signal in `signals` reaches all children. Only the supervisor treats a second stop signal as
  a request to terminate, because systemd and terminals signal the children directly too.
"""

import gc
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final, NoReturn

import msgspec
import structlog
from attrs import define, field

from dledger_py.child_processes import READY_FD, restart_delay_s
from dledger_py.runtime import signals
from dledger_py.runtime.parent_death import die_with_parent
from dledger_py.runtime.process import EXIT_BY_SIGNAL, announce_ready
from dledger_py.runtime.settings import EXIT_SETTINGS

log = structlog.get_logger()

RESTART_DELAY_MIN_S: Final = 1.0

POLL_S: Final = 0.02  # The supervisor polls only while a child is starting or waits to restart.
PIPE_BYTES: Final = 64 << 10

_WAKEUPS: Final = (signal.SIGCHLD, signal.SIGALRM)
_SIGNALS: Final = (*signals.HANDLED_SIGNALS, *_WAKEUPS)


@define(eq=False)
class _Child:
    group: str
    main: Callable[[], int]
    pid: int | None = None
    started_s: float = 0.0
    start_at_s: float | None = 0.0
    """The time of the next start, or None if no start is planned."""
    delay_s: float = 0.0
    was_ready: bool = False
    has_exited: bool = False


def supervise(mains: Mapping[str, Callable[[], int]]) -> int:
    """Run each group's function in a process until a stop signal, and return the exit code.

    A function starts with the signals blocked, and returns its exit code (see `process.run`).
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    gc.freeze()  # A collection in a child would copy the shared pages.
    return _Supervisor([_Child(group, main) for group, main in mains.items()]).run()


@define(eq=False)
class _Supervisor:
    children: list[_Child]
    _ready_pipe: tuple[int, int] = field(factory=os.pipe)
    _stops_with_terminal: bool = field(factory=signals.stops_with_terminal)
    _is_stopping: bool = False
    _exit_code: int = 0

    def run(self) -> int:
        os.set_blocking(self._ready_pipe[0], False)
        while True:
            self._read_ready_lines()
            for child in self.children:
                self._reap(child)
                if child.start_at_s is not None and child.start_at_s <= time.monotonic():
                    self._start(child)
            is_planned = any(child.start_at_s is not None for child in self.children)
            running = [child for child in self.children if child.pid is not None]
            if not running and not is_planned:
                return self._exit_code if self._is_stopping else EXIT_SETTINGS
            polls = is_planned or not all(child.was_ready for child in running)
            signal.setitimer(signal.ITIMER_REAL, POLL_S if polls else 0)
            if (number := signal.sigwait(_SIGNALS)) not in _WAKEUPS:
                self._handle(signal.Signals(number))

    def _handle(self, number: signal.Signals) -> None:
        if number in signals.STOP_SIGNALS and self._is_stopping:
            log.warning("process.killed", signal=number.name)
            self._send(signal.SIGKILL)
            self._exit_code = EXIT_BY_SIGNAL + number
        elif number in signals.STOP_SIGNALS or (
            number == signal.SIGHUP and self._stops_with_terminal and not signals.has_terminal()
        ):
            log.info("process.stop_requested", signal=number.name)
            self._stop()
        else:
            self._send(number)

    def _stop(self) -> None:
        self._is_stopping = True
        for child in self.children:
            child.start_at_s = None
        self._send(signal.SIGTERM)
        self._send(signal.SIGCONT)

    def _send(self, number: signal.Signals) -> None:
        for child in self.children:
            if child.pid is not None:  # The id cannot be reused until the child is reaped.
                os.kill(child.pid, number)

    def _start(self, child: _Child) -> None:
        parent, child.started_s = os.getpid(), time.monotonic()
        try:
            pid = os.fork()
        except OSError as error:
            log.warning("supervisor.not_started", group=child.group, reason=str(error))
            self._exited(child, 1)
            return
        if not pid:
            self._run_child(child, parent)
        child.pid, child.start_at_s = pid, None
        log.info("supervisor.started", group=child.group, pid=pid)

    def _run_child(self, child: _Child, parent: int) -> NoReturn:
        exit_code = 1
        try:
            die_with_parent(parent)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _WAKEUPS)
            os.close(self._ready_pipe[0])
            with suppress(KeyError, ValueError, OSError):
                os.close(int(os.environ[READY_FD]))
            os.environ[READY_FD] = str(self._ready_pipe[1])
            structlog.contextvars.bind_contextvars(group=child.group)
            exit_code = child.main()
        except BaseException:
            traceback.print_exc()
        finally:
            with suppress(OSError):
                sys.stderr.flush()
            os._exit(exit_code)

    def _read_ready_lines(self) -> None:
        with suppress(BlockingIOError):
            lines = os.read(self._ready_pipe[0], PIPE_BYTES).splitlines()
            pids = {msgspec.json.decode(line)["pid"] for line in lines}
            for child in self.children:
                child.was_ready |= child.pid in pids
            if all(child.was_ready for child in self.children):
                announce_ready(processes={child.group: child.pid for child in self.children})

    def _reap(self, child: _Child) -> None:
        if child.pid is None:
            return
        pid, status = os.waitpid(child.pid, os.WNOHANG)
        if pid:
            code = os.waitstatus_to_exitcode(status)
            self._exited(child, code if code >= 0 else EXIT_BY_SIGNAL - code)

    def _exited(self, child: _Child, exit_code: int) -> None:
        child.pid, child.start_at_s, child.has_exited = None, None, True
        fields = {"group": child.group, "exit_code": exit_code}
        if self._is_stopping:
            if exit_code != EXIT_BY_SIGNAL + signal.SIGTERM:  # It had already shut down.
                self._exit_code = self._exit_code or exit_code
        elif not child.was_ready and self._is_startup_hopeless(exit_code):
            log.error("supervisor.startup_failed", **fields)
            self._exit_code = exit_code
            self._stop()
        elif exit_code == EXIT_SETTINGS:
            log.error("supervisor.gave_up", **fields, advice="correct the settings and restart")
        else:
            child.delay_s = restart_delay_s(
                child.delay_s, time.monotonic() - child.started_s, min_s=RESTART_DELAY_MIN_S
            )
            log.error("supervisor.exited", **fields, restart_in_s=child.delay_s)
            child.start_at_s = time.monotonic() + child.delay_s

    def _is_startup_hopeless(self, exit_code: int) -> bool:
        """Check whether the settings are wrong, a parent awaits all groups, or all have failed."""
        return (
            exit_code == EXIT_SETTINGS
            or READY_FD in os.environ
            or all(child.has_exited and not child.was_ready for child in self.children)
        )
