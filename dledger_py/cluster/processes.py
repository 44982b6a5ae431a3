"""Identifies processes so that a signal never reaches the wrong process.

A process is identified by its id *and* its start time, because ids are reused and
`dledger cluster down` must not kill an unrelated process. Signals are sent through a pidfd. The
pidfd is opened before the start time is checked, so the id cannot be reused between the check and
the signal.
"""

import os
import select
import signal
from pathlib import Path

from attrs import frozen

from dledger_py.cluster.errors import ClusterError
from dledger_py.runtime import system

KILL_WAIT_S = 10.0
"""How long a killed process may take to exit.

A process exceeds this time only if it is stuck in the kernel, for example on a failed disk.
"""


def check_system() -> None:
    """Raise ClusterError if this system cannot supervise servers as separate processes."""
    hint = "`dledger dev --nodes 3` runs the same servers in one process."
    if not system.IS_LINUX:
        raise ClusterError("a cluster of separate processes needs Linux", hint=hint)
    try:
        os.close(system.open_pidfd(os.getpid()))
    except OSError as error:
        raise ClusterError(
            "a cluster of separate processes needs the system call pidfd_open (Linux 5.3 or "
            f"newer), which this kernel or container does not provide: {error.strerror}",
            hint=hint,
        ) from error


@frozen(kw_only=True)
class ProcessId:
    """The identity of a process. The combination of the three fields is unique."""

    pid: int
    start_ticks: int
    boot: str

    @classmethod
    def of(cls, pid: int) -> ProcessId | None:
        """Return the process that currently has this id, or None if there is none."""
        state, ticks = _state_and_start(pid)
        if state in "ZX":
            return None
        return cls(pid=pid, start_ticks=ticks, boot=system.boot_id())

    @property
    def alive(self) -> bool:
        """Whether the process is running or paused. A zombie process is not alive."""
        return ProcessId.of(self.pid) == self

    @property
    def paused(self) -> bool:
        """Whether the process is stopped by a signal (SIGSTOP)."""
        return self.alive and _state_and_start(self.pid)[0] == "T"

    def children(self) -> list[ProcessId]:
        """Return the running processes that this process's main thread has started."""
        try:
            pids = Path(f"/proc/{self.pid}/task/{self.pid}/children").read_text().split()
        except OSError:
            return []
        return [child for pid in pids if (child := ProcessId.of(int(pid)))] if self.alive else []

    def signal(self, number: signal.Signals) -> bool:
        """Send a signal, and return False if the process has already exited."""
        fd = self._open()
        if fd is None:
            return False
        try:
            system.signal_pidfd(fd, number)
        except ProcessLookupError:
            return False
        finally:
            os.close(fd)
        return True

    def wait_ended(self, timeout_s: float) -> bool:
        """Block until the process exits, and return False if *timeout_s* expires first."""
        fd = self._open()
        if fd is None:
            return True
        try:
            poll = select.poll()
            poll.register(fd, select.POLLIN)
            return bool(poll.poll(timeout_s * 1000))
        finally:
            os.close(fd)

    def _open(self) -> int | None:
        try:
            fd = system.open_pidfd(self.pid)
        except ProcessLookupError:
            return None
        if not self.alive:
            os.close(fd)
            return None
        return fd


def _state_and_start(pid: int) -> tuple[str, int]:
    """Return a process's state letter (X if the process does not exist) and start time."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return "X", 0
    # The name in parentheses may contain spaces and parentheses, so fields are counted from the
    # last closing parenthesis.
    state, *fields = stat.rpartition(")")[2].split()
    return state, int(fields[18])
