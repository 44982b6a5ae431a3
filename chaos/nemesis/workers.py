"""Starts and signals `dledger worker` processes, and restarts those that a handler has crashed."""

import os
import signal
import sys
from pathlib import Path
from typing import Final

import trio
from attrs import define, field

from chaos.load import RECOVERY_TIMEOUT_S
from chaos.workloads.worker_journal import Journal

ROOT: Final = Path(__file__).resolve().parents[2]

CRASH_STATUS: Final = 99
"""The exit status of a process that a poison message has crashed."""

BUSY_AFTER_STEPS: Final = 50
"""A new worker counts as busy once it has written this many lines to the journal."""


@define(eq=False)
class Workers:
    """The worker processes, oldest first. The nursery kills those that are left."""

    nursery: trio.Nursery
    name_servers: str
    journal: Journal
    running: list[trio.Process] = field(factory=list)
    graceful_pids: set[int] = field(factory=set)
    killed_pids: set[int] = field(factory=set)
    findings: list[str] = field(factory=list)
    started: int = 0
    crashes: int = 0

    async def start(self) -> None:
        """Start a worker, and wait until it is busy. **Raises** TimeoutError."""
        await self.nursery.start(self._run)
        await self.wait_busy()

    async def wait_busy(self) -> None:
        """Wait until every worker handles messages. **Raises** TimeoutError."""
        lines = self.journal.lines_by_pid
        if not await self.journal.wait_until(
            lambda: all(lines[process.pid] >= BUSY_AFTER_STEPS for process in self.running)
        ):
            raise TimeoutError(f"worker {self.started} did not start to handle messages")

    async def pause_oldest_in_handler(self) -> None:
        """Pause the oldest worker so that a kill interrupts a handler. **Raises** TimeoutError."""
        process = self.running[0]

        def try_to_pause() -> bool:
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            self.journal.read()
            if self.journal.unfinished_by_pid[process.pid]:
                return True
            process.send_signal(signal.SIGCONT)
            return False

        if not await self.journal.wait_until(try_to_pause):
            raise TimeoutError(f"process {process.pid} no longer handles messages")

    async def end_oldest(self, number: signal.Signals) -> None:
        """Signal the oldest worker, and wait until it has exited. **Raises** TooSlowError."""
        process = self.running.pop(0)
        process.send_signal(number)
        with trio.fail_after(RECOVERY_TIMEOUT_S):
            exit_code = await process.wait()
        (self.graceful_pids if number == signal.SIGTERM else self.killed_pids).add(process.pid)
        if exit_code != (0 if number == signal.SIGTERM else -number):
            self.findings.append(f"crashed: process {process.pid} exited with {exit_code}")

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        """Run a worker, and replace it after each crash, as a service manager would."""
        process = await self._spawn()
        task_status.started()
        while await process.wait() == CRASH_STATUS and process in self.running:
            self.crashes += 1
            crashed, process = process, await self._spawn()
            self.running.remove(crashed)

    async def _spawn(self) -> trio.Process:
        self.started += 1
        process: trio.Process = await self.nursery.start(self._run_process, self.started)
        self.running.append(process)
        return process

    async def _run_process(self, number: int, task_status: trio.TaskStatus[trio.Process]) -> None:
        folder = self.journal.path.parent
        command = [
            *(sys.executable, "-m", "dledger_py.cli", "worker", "chaos.workloads.worker_app:app"),
            *("-n", self.name_servers, "--backend", "asyncio" if number % 2 else "trio"),
            *("--log-level", "warning"),
        ]
        with (folder / f"worker-{number}.log").open("wb") as log:
            await trio.run_process(
                command,
                cwd=folder,
                env={**os.environ, "PYTHONPATH": str(ROOT)},
                stdout=log,
                stderr=log,
                check=False,
                task_status=task_status,
            )
