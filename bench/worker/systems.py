"""The job libraries on their brokers, and the programs that enqueue and run their jobs."""

import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from attrs import frozen

from bench.cluster import TIMEOUT_S
from bench.report import ROOT
from bench.worker import meter
from bench.worker.brokers import Environment
from toolchain.children import open_children, run_tool, wait_until

_WORKERS: Final = {
    "worker": "dledger_py.cli worker bench.worker.worker_app:app --log-level warning -n {address}",
    "celery": "celery --app bench.worker.celery_app worker -c 2 -l error --without-mingle",
    "dramatiq": "dramatiq bench.worker.dramatiq_app --processes 1",
}
"""The arguments of `python -m` that start each library's worker."""


@frozen
class System:
    """A library on one of `brokers.BROKERS`."""

    title: str
    library: str
    broker: str
    is_async: bool = False


SYSTEMS: Final = {
    "ours": System("Our client and worker", "worker", "plain"),
    "ours-secure": System("Our client and worker, secure", "worker", "secure"),
    "ours-async": System("With an async handler", "worker", "plain", is_async=True),
    "ours-async-secure": System("With an async handler, secure", "worker", "secure", is_async=True),
    "celery": System("Celery on our brokers", "celery", "plain"),
    "celery-secure": System("Celery on our brokers, secure", "celery", "secure"),
    "celery-rabbitmq": System("Celery on RabbitMQ quorum queues", "celery", "rabbitmq"),
    "celery-redis": System("Celery on Redis", "celery", "redis"),
    "dramatiq": System("Dramatiq on Redis", "dramatiq", "redis"),
    "dramatiq-always": System("Dramatiq on Redis, appendfsync always", "dramatiq", "redis-always"),
}


class Job(NamedTuple):
    """The times of a job that has started, in seconds since the epoch."""

    enqueued_at: float
    started_at: float


@frozen
class Application:
    """One system's application. Its queues are new, because they are named after its *folder*."""

    system: System
    broker: Environment
    folder: Path
    handlers: int = 1
    padding_bytes: int = 0

    @property
    def _env(self) -> dict[str, str]:
        return {
            **self.broker,
            "PYTHONPATH": str(ROOT),
            meter.IS_ASYNC: "1" * self.system.is_async,
            meter.QUEUE: self.folder.name,
            meter.HANDLERS: str(self.handlers),
            meter.PADDING_BYTES: str(self.padding_bytes),
        }

    async def enqueue(self, count: int, pause_s: float = 0) -> tuple[float, float]:
        """Enqueue jobs one at a time, and return the wall time and CPU time of one, in seconds."""
        command = [sys.executable, "-m", f"bench.worker.{self.system.library}_app"]
        env = self._env | {meter.JOBS: str(count), meter.PAUSE_S: str(pause_s)}
        wall_s, cpu_s = json.loads(await run_tool(command, timeout_s=TIMEOUT_S, env=env))
        return wall_s, cpu_s

    @asynccontextmanager
    async def working(self) -> AsyncIterator[Callable[[int], Awaitable[list[Job]]]]:
        """Run a worker. Yield a function that returns all jobs once that many have started."""
        file = self.folder / meter.STARTS_FILE
        file.touch()
        words = _WORKERS[self.system.library].format(address=self.broker[meter.ADDRESS]).split()

        async def wait_started(count: int) -> list[Job]:
            async def have_started() -> bool:
                children.check()
                return file.read_bytes().count(b"\n") >= count

            await wait_until(have_started, what=self.system.title, explain=children.tails)
            return [Job(*map(float, line.split())) for line in file.read_bytes().splitlines()]

        async with open_children() as children:
            command = [sys.executable, "-m", *words]
            children.start("worker", command, folder=self.folder, env=self._env)
            try:
                yield wait_started
            finally:
                with suppress(ProcessLookupError):  # The worker's own children are in its group.
                    os.killpg(children.pid("worker"), signal.SIGKILL)
