"""Starts, monitors and kills the server processes of other systems.

Invariants:
- Each server is killed when the block that started it exits, or when this process dies for any
  reason. In the second case, the kernel sends a parent-death signal (see
  `dledger_py.cluster.child`).
- Servers are stopped with SIGKILL. Their data is discarded, so a clean shutdown would only waste
  time.
- This module signals only the processes that it started, and addresses them by process id.
"""

import os
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import trio
from attrs import define, field

from dledger_py.child_processes import describe_exit
from dledger_py.cluster.servers import log_tail
from dledger_py.runtime import system

_EXEC_SERVER = (
    "import os, sys; from dledger_py.runtime.parent_death import die_with_parent;"
    " die_with_parent(int(sys.argv[1])); os.execvp(sys.argv[2], sys.argv[2:])"
)

KILL_TIMEOUT_S = 20.0
"""How long to wait for a killed server to exit. A JVM first has to unmap gigabytes of files."""

READY_TIMEOUT_S = 90.0
"""The time limit for a cluster to become ready. Three JVMs or Erlang nodes need about 40 s."""

READY_POLL_INTERVAL_S = 0.05


class ChildFailed(Exception):
    """A server or a tool failed to start, crashed or timed out."""


@define(eq=False)
class Children:
    """The processes of one cluster."""

    _processes: dict[str, subprocess.Popen[bytes]] = field(factory=dict, init=False)
    _logs: dict[str, Path] = field(factory=dict, init=False)

    def start(
        self,
        name: str,
        command: Sequence[str],
        *,
        folder: Path,
        env: Mapping[str, str] | None = None,
        pass_fds: Sequence[int] = (),
    ) -> None:
        """Start `command` in `folder`, and write its output to a log there."""
        assert name not in self._processes, f"{name} was already started"
        folder.mkdir(parents=True, exist_ok=True)
        self._logs[name] = folder / f"{name}.out"
        with self._logs[name].open("ab") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-c", _EXEC_SERVER, str(os.getpid()), *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=folder,
                env={**os.environ, **(env or {})},
                pass_fds=pass_fds,
                process_group=0,  # Only this process should receive Ctrl-C.
            )

    def pid(self, name: str) -> int:
        return self._processes[name].pid

    async def kill(self, name: str) -> None:
        """SIGKILL a server and wait until it has exited."""
        child = self._processes[name]
        child.send_signal(signal.SIGKILL)  # Popen never signals a process that it has reaped.
        await _wait_exited(child)

    async def remove(self, name: str) -> None:
        """Kill a server and forget it, so that `check` ignores it and it can be started again."""
        await self.kill(name)
        del self._processes[name]

    def __contains__(self, name: str) -> bool:
        return name in self._processes

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stop all servers with SIGSTOP for the duration of the block."""
        self._signal_all(signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal_all(signal.SIGCONT)

    def check(self) -> None:
        """Raise ChildFailed if a server has exited."""
        for name, child in self._processes.items():
            if (code := child.poll()) is not None:
                raise ChildFailed(f"{name} exited with {describe_exit(code)}\n{self.tail(name)}")

    def tail(self, name: str) -> str:
        return f"the last lines of {self._logs[name]}:\n{log_tail(self._logs[name])}"

    def tails(self) -> str:
        return "\n".join(self.tail(name) for name in self._processes)

    async def kill_all(self) -> None:
        self._signal_all(signal.SIGKILL)
        for child in self._processes.values():
            await _wait_exited(child)

    def _signal_all(self, number: signal.Signals) -> None:
        for child in self._processes.values():
            child.send_signal(number)


@asynccontextmanager
async def open_children() -> AsyncIterator[Children]:
    """Yield a set of processes that are killed when the block exits."""
    children = Children()
    try:
        yield children
    finally:
        with trio.CancelScope(shield=True):  # Each wait is bounded by KILL_TIMEOUT_S.
            await children.kill_all()


async def run_tool(
    command: Sequence[str],
    *,
    timeout_s: float,
    folder: Path | None = None,
    env: Mapping[str, str] | None = None,
    explain: Callable[[], str] = lambda: "",
) -> str:
    """Run a program to completion, and return its output.

    Unlike a server, the program gets no parent-death signal. The kernel sends that signal when the
    thread that started the program exits, and Trio's worker threads exit after ten idle seconds.

    **Raises** ChildFailed if the program fails or times out.
    """
    with trio.move_on_after(timeout_s):
        process = await trio.run_process(
            command,
            capture_stdout=True,
            capture_stderr=True,
            check=False,
            cwd=folder,
            env={**os.environ, **(env or {})},
        )
        if process.returncode == 0:
            return process.stdout.decode()
        output = (process.stdout + process.stderr).decode(errors="replace")[-2000:]
        raise ChildFailed(
            f"{' '.join(command)}: {describe_exit(process.returncode)}\n{output}{explain()}"
        )
    raise ChildFailed(f"{' '.join(command)}: timed out after {timeout_s:g} s\n{explain()}")


async def wait_until(
    condition: Callable[[], Awaitable[bool]],
    *,
    what: str,
    explain: Callable[[], str],
    timeout_s: float = READY_TIMEOUT_S,
) -> None:
    """Poll `condition` until it returns true.

    **Raises** ChildFailed on timeout. `explain` supplies the details of the message.
    """
    with trio.move_on_after(timeout_s):
        while True:
            if await condition():
                return
            await trio.sleep(READY_POLL_INTERVAL_S)
    raise ChildFailed(f"{what}: timed out after {timeout_s:g} s\n{explain()}")


async def _wait_exited(child: subprocess.Popen[bytes]) -> None:
    if child.poll() is not None:
        return
    pidfd = system.open_pidfd(child.pid)
    try:
        with trio.move_on_after(KILL_TIMEOUT_S):
            await trio.lowlevel.wait_readable(pidfd)
            child.wait()
            return
    finally:
        os.close(pidfd)
    raise ChildFailed(f"process {child.pid} was killed but has not exited")
