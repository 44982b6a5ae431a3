"""Starts, monitors and stops one server process.

Invariants:
- A server counts as started when it is ready to serve. It reports this by writing one line of JSON
  to an inherited pipe, so no port needs to be polled. DLEDGER_READY_FD contains the pipe's
  descriptor. If the pipe closes without a line, startup has failed.
- A server never outlives this process (see `child`). It runs in a separate process group, so it
  does not receive Ctrl-C.
- Every wait has a deadline, and errors include the end of the process's log.
"""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import trio
from attrs import define, field

from dledger_py.child_processes import READY_FD, describe_exit
from dledger_py.cluster import child
from dledger_py.cluster.errors import ClusterError, NotRunning, ServerFailed
from dledger_py.cluster.processes import KILL_WAIT_S, ProcessId
from dledger_py.readers.environment import NAME_SERVER_VARIABLES
from dledger_py.runtime import system
from dledger_py.runtime.inherited_listeners import LISTENER_FDS

READY_LINE_MAX_BYTES = 4096
"""The size limit for a server's ready line. A typical line has about 200 bytes of addresses."""

TAIL_LINES = 15
TAIL_BYTES = 8192
"""The maximum number of bytes of log output to include in an error."""


@define(eq=False)
class ServerProcess:
    """A server process, which may or may not be running.

    Only one task at a time may start or stop it.
    """

    name: str
    module: str
    arguments: Sequence[str]
    log_path: Path
    on_exit: Callable[[ServerProcess, bool], None] = lambda server, expected: None
    """Called when the process exits.

    The second argument is True if the exit was requested or happened during startup.
    """
    listeners: Sequence[socket.socket] = ()
    """The listening sockets that the process inherits."""
    _popen: subprocess.Popen[bytes] | None = field(default=None, init=False)
    _exit_event: trio.Event = field(factory=trio.Event, init=False)
    _exit_is_expected: bool = field(default=False, init=False)
    paused: bool = field(default=False, init=False)
    process: ProcessId | None = field(default=None, init=False)
    exit_code: int | None = field(default=None, init=False)

    @property
    def running(self) -> bool:
        return self._popen is not None

    async def start(self, nursery: trio.Nursery, *, timeout_s: float) -> None:
        """Start the server and wait until it is ready. A task in `nursery` watches for its exit.

        **Raises** ServerFailed if the server exits or does not become ready in time. A server that
        times out is killed.
        """
        if self.running:
            raise ClusterError(f"{self.name} is already running (pid {self.pid})")
        read_end, write_end = os.pipe()
        async with trio.lowlevel.FdStream(read_end) as pipe:
            try:
                popen = self._spawn(write_end)
            finally:
                os.close(write_end)
            self._popen = popen
            self._exit_event = trio.Event()
            self._exit_is_expected = True  # Until the server is ready, `start` reports any exit.
            self.paused = False
            self.exit_code = None
            self.process = ProcessId.of(popen.pid)
            nursery.start_soon(self._watch, popen, system.open_pidfd(popen.pid))
            await self._wait_ready(pipe, timeout_s)
            self._exit_is_expected = False

    async def stop(self, *, grace_s: float) -> None:
        """Ask the server to exit, and kill it if it is still running after `grace_s`.

        Do nothing if the server is not running.
        """
        if not self.running:
            return
        self._exit_is_expected = True
        self._signal(signal.SIGTERM)
        self._signal(signal.SIGCONT)
        with trio.move_on_after(grace_s):
            await self._exit_event.wait()
            return
        await self.kill()

    async def kill(self) -> None:
        """Send SIGKILL. This resembles a power failure, except that the page cache survives."""
        self._exit_is_expected = True
        children = self._signal_all(signal.SIGKILL)
        with trio.move_on_after(KILL_WAIT_S):
            await self._exit_event.wait()
            for process in children:
                await trio.to_thread.run_sync(process.wait_ended, KILL_WAIT_S)
            return
        raise ServerFailed(f"{self.name} (pid {self.pid}) was killed but has not exited")

    def pause(self) -> None:
        """Pause the server with SIGSTOP. The process stays alive but does not respond."""
        self._signal_all(signal.SIGSTOP)
        self.paused = True

    def resume(self) -> None:
        self._signal_all(signal.SIGCONT)
        self.paused = False

    @property
    def pid(self) -> int:
        return self._require_popen().pid

    def tail(self) -> str:
        """Return the last lines of the server's log, with a heading that names the file."""
        return f"last lines of {self.log_path}:\n{log_tail(self.log_path)}"

    def _require_popen(self) -> subprocess.Popen[bytes]:
        if self._popen is None:
            raise NotRunning(f"{self.name} is not running")
        return self._popen

    def _signal(self, number: signal.Signals) -> None:
        # Popen never signals a process that it has reaped.
        self._require_popen().send_signal(number)

    def _signal_all(self, number: signal.Signals) -> list[ProcessId]:
        """Also signal the processes of a server's broker groups, and return those."""
        children = self.process.children() if self.process else []
        self._signal(number)
        return [process for process in children if process.signal(number)]

    def _spawn(self, ready_fd: int) -> subprocess.Popen[bytes]:
        # This must not run in a worker thread, because the child dies with the thread that started
        # it.
        self.log_path.parent.mkdir(parents=True, exist_ok=True)
        # -P prevents a user's `broker.py` or `trio.py` in the current directory from being
        # imported.
        command = [sys.executable, "-P", "-m", child.__name__, str(os.getpid()), self.module]
        descriptors = [listener.fileno() for listener in self.listeners]
        extra_environment = {READY_FD: str(ready_fd), LISTENER_FDS: ",".join(map(str, descriptors))}
        # A broker would prefer these to its file, and join the cluster that the user's tools use.
        inherited = {k: v for k, v in os.environ.items() if k not in NAME_SERVER_VARIABLES}
        with self.log_path.open("ab") as log:
            return subprocess.Popen(
                [*command, *self.arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=(ready_fd, *descriptors),
                env=inherited | extra_environment,
                process_group=0,
            )

    async def _wait_ready(self, pipe: trio.lowlevel.FdStream, timeout_s: float) -> None:
        line = b""
        with trio.move_on_after(timeout_s):
            while b"\n" not in line and len(line) <= READY_LINE_MAX_BYTES:
                chunk = await pipe.receive_some(READY_LINE_MAX_BYTES)
                if not chunk:
                    break
                line += chunk
        if b"\n" in line:
            return
        with trio.move_on_after(1):  # The pipe may close shortly before the process exits.
            await self._exit_event.wait()
        if self.running:
            await self.kill()
            problem = f"did not become ready within {timeout_s:g} s"
        else:
            problem = f"terminated with {describe_exit(self.exit_code)}"
        raise ServerFailed(f"{self.name} {problem}", hint=self.tail())

    async def _watch(self, popen: subprocess.Popen[bytes], pidfd: int) -> None:
        try:
            # The wait ends when the process exits, which `LocalCluster.running` guarantees.
            with trio.CancelScope(shield=True):
                await trio.lowlevel.wait_readable(pidfd)
        finally:
            os.close(pidfd)
        self.exit_code = popen.wait()
        self._popen = None
        self.process = None
        self.paused = False
        self._exit_event.set()
        self.on_exit(self, self._exit_is_expected)


def log_tail(path: Path) -> str:
    """Return the last lines of a log file."""
    try:
        with path.open("rb") as log:
            log.seek(max(0, path.stat().st_size - TAIL_BYTES))
            lines = log.read().decode(errors="replace").splitlines()
    except OSError as error:
        return f"(no log: {error})"
    return "\n".join(f"  {line}" for line in lines[-TAIL_LINES:]) or "  (the log is empty)"
