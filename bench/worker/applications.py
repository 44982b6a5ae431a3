"""Runs the programs that enqueue and run an application's jobs, and times those jobs."""

import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from attrs import frozen

from bench.cluster import TIMEOUT_S
from bench.errors import PeerMissing
from bench.report import ROOT, Report
from bench.worker import meter
from toolchain.children import open_children, run_tool, wait_until

PAUSE_S: Final = 0.02
"""The time between the jobs that show how soon a job starts."""

WARM_UP_SHARE: Final = 0.1

ENQUEUE: Final = "Enqueue (µs)"
CPU: Final = "Caller's CPU time (µs)"
START: Final = "Start after (ms)"
BACKLOG: Final = "Backlog (jobs/s)"

type Figures = dict[str, float]
"""The results of one system in one round, by their headings."""


class Job(NamedTuple):
    """The times of a job that has started, in seconds since the epoch."""

    enqueued_at: float
    started_at: float


@frozen(kw_only=True)
class Application:
    """A producer and a worker, which name their queues after their *folder*."""

    title: str
    producer: Sequence[str]
    """The arguments of `python` that enqueue jobs."""
    worker: str
    """The arguments of `python -m` that start the worker."""
    env: Mapping[str, str]
    folder: Path
    handlers: int = 1
    padding_bytes: int = 0

    @property
    def _all_env(self) -> dict[str, str]:
        return {
            **self.env,
            "PYTHONPATH": str(ROOT),
            meter.QUEUE: self.folder.name,
            meter.HANDLERS: str(self.handlers),
            meter.PADDING_BYTES: str(self.padding_bytes),
        }

    async def measure(self, *, backlog: int, paced: int = 0) -> Figures:
        """Enqueue a backlog, and let a new worker clear it. Then send it *paced* jobs slowly."""
        enqueue_s, cpu_s = await self.enqueue(backlog)
        figures = {ENQUEUE: enqueue_s * 1e6, CPU: cpu_s * 1e6}
        async with self.working() as wait_started:
            rate = _rate(await wait_started(backlog))
            if paced:
                await self.enqueue(paced, PAUSE_S)
                jobs = (await wait_started(backlog + paced))[backlog:]
                figures[START] = median(job.started_at - job.enqueued_at for job in jobs) * 1e3
        return figures | {BACKLOG: rate}

    async def enqueue(self, count: int, pause_s: float = 0) -> tuple[float, float]:
        """Enqueue jobs one at a time, and return the wall time and CPU time of one, in seconds."""
        env = self._all_env | {meter.JOBS: str(count), meter.PAUSE_S: str(pause_s)}
        output = await run_tool([sys.executable, *self.producer], timeout_s=TIMEOUT_S, env=env)
        wall_s, cpu_s = json.loads(output)
        return wall_s, cpu_s

    @asynccontextmanager
    async def working(self) -> AsyncIterator[Callable[[int], Awaitable[list[Job]]]]:
        """Run a worker. Yield a function that returns all jobs once that many have started."""
        file = self.folder / meter.STARTS_FILE
        file.touch()

        async def wait_started(count: int) -> list[Job]:
            async def have_started() -> bool:
                children.check()
                return file.read_bytes().count(b"\n") >= count

            await wait_until(have_started, what=self.title, explain=children.tails)
            return [Job(*map(float, line.split())) for line in file.read_bytes().splitlines()]

        async with open_children() as children:
            command = [sys.executable, "-m", *self.worker.split()]
            children.start("worker", command, folder=self.folder, env=self._all_env)
            try:
                yield wait_started
            finally:
                with suppress(ProcessLookupError):  # The worker's own children are in its group.
                    os.killpg(children.pid("worker"), signal.SIGKILL)


def medians(rounds: Sequence[Figures]) -> Figures:
    """Return the median of each figure."""
    return {heading: median(figures[heading] for figures in rounds) for heading in rounds[0]}


def add_goal(
    report: Report, subject: str, figure: str, ratios: Sequence[float], limit: float
) -> None:
    """Compare the median ratio with its limit, which is a minimum only for a rate."""
    ratio, is_rate = median(ratios), figure == BACKLOG
    report.goal(
        subject,
        f"{ratio:.2f} ({min(ratios):.2f}-{max(ratios):.2f})",
        goal=f"at {'least' if is_rate else 'most'} {limit:g}",
        is_met=ratio >= limit if is_rate else ratio <= limit,
    )


def require_packages(report: Report, names: Iterable[str], *, extra: str) -> None:
    """Record the versions of these packages. **Raises** PeerMissing if one is not installed."""
    for name in names:
        try:
            report.header[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            raise PeerMissing(f"{name} is not installed: pip install '.[{extra}]'") from None


def _rate(jobs: Sequence[Job]) -> float:
    starts = sorted(job.started_at for job in jobs)[int(len(jobs) * WARM_UP_SHARE) :]
    return (len(starts) - 1) / (starts[-1] - starts[0])
