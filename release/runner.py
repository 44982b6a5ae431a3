"""Installs what the parts need, and runs them in their lanes.

Invariants:
- Nothing is installed while a part runs, because pip may replace a package that it uses.
- A result is recorded for a commit only if the checkout still equals that commit.
"""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import trio
from attrs import frozen

from release.checkout import Checkout
from release.needs import Need, provide, tool_directories
from release.parts import Lane, Part
from release.results import Outcome, Result, Results, judge, minutes

SHARED_LANES: Final = 2
BACKGROUND_LANES: Final = 2
STOP_GRACE_S: Final = 30
"""An interrupted part has this long to stop its servers and to unmount its disks."""

HIDDEN_VARIABLES: Final = "MAKEFLAGS PYTEST_ADDOPTS DLEDGER_PURE APACHE_STORES APACHE_VERSIONS"
"""Like the Makefile's options, these would change what a part checks."""


@frozen(kw_only=True)
class Runner:
    root: Path
    results: Results
    pinned: Checkout | None
    """The checkout for whose commit the results count. A trial run has none."""

    def install(self, parts: Sequence[Part]) -> list[Part]:
        """Install what the parts need, and return the parts that can run."""

        @cache
        def obstacle_to(need: Need) -> str | None:
            _say(f"Preparing {need.name}")
            return provide(need, self._succeeds)

        ready = []
        for part in parts:
            obstacles: list[str] = []
            for need in part.needs:
                # A need without a probe is built with the others.
                if (need.probe or not obstacles) and (obstacle := obstacle_to(need)):
                    obstacles.append(obstacle)
            if obstacles:
                self._record(part, Result(outcome=Outcome.MISSING, remark="; ".join(obstacles)))
            else:
                ready.append(part)
        return ready

    async def run(self, parts: Sequence[Part]) -> None:
        """**Raises** CheckoutChanged, in a group, after stopping the parts that are running."""
        foreground_s = 60 * sum(part.minutes for part in parts if part.lane is not Lane.BACKGROUND)

        def waiting_in(lane: Lane) -> Iterator[Part]:
            """The longest parts start first, so that the lanes finish at about the same time."""
            chosen = (part for part in parts if part.lane is lane)
            return iter(sorted(chosen, key=lambda part: -part.minutes))

        async def work(waiting: Iterator[Part]) -> None:
            for part in waiting:
                # A part in the background may get no CPU time until all the others have finished.
                wait_s = 2 * foreground_s if part.lane is Lane.BACKGROUND else 0
                result = await self._run_part(part, part.limit_s + wait_s)
                if self.pinned is not None:
                    self.pinned.check_unchanged()
                self._record(part, result)

        async with trio.open_nursery() as background:
            simulations = waiting_in(Lane.BACKGROUND)
            for _ in range(BACKGROUND_LANES):
                background.start_soon(work, simulations)
            shared = waiting_in(Lane.SHARED)
            async with trio.open_nursery() as lanes:
                for _ in range(SHARED_LANES):
                    lanes.start_soon(work, shared)
            await work(waiting_in(Lane.ALONE))

    async def _run_part(self, part: Part, limit_s: float) -> Result:
        log_path, started_s = self.results.log_path(part), time.monotonic()
        _say(f"{part.name}: started, and logs to {log_path.relative_to(self.root)}")
        # `install` has done the work of the targets' own pip commands.
        commands = part.commands(self.results.seed)
        script = f"time ({' && '.join(f'{command} INSTALL=true' for command in commands)})"
        if part.lane is Lane.BACKGROUND:
            # Linux may schedule each session as a group, which has a priority of its own.
            script = f"renice -n 19 $$; echo 19 >/proc/self/autogroup; {script}"
        with log_path.open("a") as log, trio.move_on_after(limit_s) as limit:
            start = log.tell()  # The output of an interrupted attempt is kept, but not judged.
            print(*(f"$ {command}" for command in commands), sep="\n", file=log, flush=True)
            done = await trio.run_process(
                ["bash", "-c", script],
                cwd=self.root,
                env=self._environment(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=False,
                start_new_session=True,
                deliver_cancel=_interrupt,
            )
        duration_s = time.monotonic() - started_s
        if limit.cancelled_caught:
            return Result(outcome=Outcome.FAILED, duration_s=duration_s, remark="timed out")
        output = log_path.read_bytes()[start:].decode(errors="replace")
        return judge(part, done.returncode, output, duration_s)

    def _record(self, part: Part, result: Result) -> None:
        self.results.record(part, result)
        duration = f" after {minutes(result.duration_s)}" if result.duration_s else ""
        _say(f"{part.name}: {result.outcome}{duration} {result.remark}")

    def _succeeds(self, command: str) -> bool:
        with (self.results.directory / "install.log").open("a") as log:
            print(f"$ {command}", file=log, flush=True)
            return not subprocess.call(
                ["bash", "-c", command],
                cwd=self.root,
                env=self._environment() | {"DEBIAN_FRONTEND": "noninteractive"},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _environment(self) -> dict[str, str]:
        options = re.findall(r"\$\((\w+)\)", (self.root / "Makefile").read_text())
        venv = os.path.relpath(sys.prefix, self.root)
        hidden = {*options, *HIDDEN_VARIABLES.split()} - {"HOME"}
        return {name: value for name, value in os.environ.items() if name not in hidden} | {
            "PATH": os.pathsep.join([os.environ["PATH"], *tool_directories(self.root)]),
            "VENV": venv,
            "BIN": f"{venv}/bin",
            "PY_COLORS": "0",  # Colours would hide the skipped tests from `judge`.
            "BUILDAH_ISOLATION": "chroot",  # This also works inside a container.
        }


async def _interrupt(process: trio.Process) -> None:
    """Stop a part as Ctrl-C would. Bash exits only after the command that it waits for."""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGINT)
        await trio.sleep(STOP_GRACE_S)
        os.killpg(process.pid, signal.SIGKILL)


def _say(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text.strip(), flush=True)
