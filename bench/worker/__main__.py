"""Measure how fast one worker process completes empty tasks.

Each worker drains a backlog that was stored beforehand on three servers. Our programs take turns,
and their figures are the medians of the rounds. Celery and Dramatiq run once for each type of queue
in RabbitMQ. The section "Workers" in docs/reference/performance.md describes the configuration.
"""

import json
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib import metadata
from statistics import median
from typing import Final

from attrs import define, field, frozen

from bench.cluster import TIMEOUT_S, open_bench
from bench.errors import PeerMissing
from bench.load import numbered_send
from bench.peers.rabbitmq import RabbitMQ
from bench.report import ROOT, Report, print_progress
from bench.runner import Benchmark, Run
from bench.worker import meter
from toolchain.children import open_children, run_tool, wait_until

SYSTEMS: Final = ("ours", "celery", "dramatiq")

# These backlogs keep each worker busy for a few seconds.
OUR_TASKS: Final = 10_000
PEER_TASKS: Final = 4_000

SHARE_OF_LOOP_MIN: Final = 0.8


@frozen
class Contender:
    """A worker program in one configuration."""

    title: str
    arguments: str
    """The arguments that follow `python -m`."""
    variant: str = ""


_WORKER: Final = "dledger_py.cli worker bench.worker.worker_app:app"
LOOP: Final = Contender("plain pop consumer loop", "bench.worker.plain_loop")
WORKERS: Final = (
    Contender("worker, async handler", _WORKER, "async"),
    Contender("worker, plain handler", _WORKER, "plain"),
)
PEER_ARGUMENTS: Final = {
    "celery": "celery --app bench.worker.celery_app worker --pool solo --concurrency 1"
    " --loglevel warning --without-gossip --without-mingle --without-heartbeat",
    "dramatiq": "dramatiq bench.worker.dramatiq_app --processes 1 --threads 8",
}


@define
class Runs:
    """Runs workers, and keeps their results."""

    run: Run
    results: dict[Contender, list[dict[str, float]]] = field(factory=dict)

    async def run_ours(self) -> None:
        async with open_bench(self.run) as bench:
            await bench.create_topic(meter.TOPIC, queues=1)
            await bench.fill([numbered_send(meter.TOPIC, {})], self._scaled(OUR_TASKS))
            for _ in range(self.run.rounds):
                for contender in (LOOP, *WORKERS):  # Each run is a new consumer group.
                    env = self._environment(contender, bench.cluster.namesrv_address, OUR_TASKS)
                    await self._drain(contender, env)

    async def run_peers(self, names: Sequence[str]) -> None:
        async with RabbitMQ().running(self.run.new_directory()) as cluster:
            self.run.report.header["RabbitMQ"] = cluster.version
            address = await cluster.find_client_address()
            for name in names:
                for queue_type in ("quorum", "classic"):
                    title = f"{name.title()} {metadata.version(name)}, {queue_type} queue"
                    contender = Contender(title, PEER_ARGUMENTS[name], queue_type)
                    env = self._environment(contender, address, PEER_TASKS)
                    sender = [sys.executable, "-m", f"bench.worker.{name}_app"]
                    await run_tool(sender, timeout_s=TIMEOUT_S, env=env)
                    await self._drain(contender, env)

    def median(self, contender: Contender, figure: str = "tasks_per_s") -> float:
        return median(result[figure] for result in self.results[contender])

    def _scaled(self, tasks: int) -> int:
        return self.run.scaled(tasks, minimum=2 * meter.PREFETCH)

    def _environment(self, contender: Contender, address: str, tasks: int) -> dict[str, str]:
        return {
            "PYTHONPATH": str(ROOT),
            "DLEDGER_NAMESRV": address,
            "dramatiq_queue_prefetch": str(meter.PREFETCH),
            meter.ADDRESS: address,
            meter.NAME: f"run-{sum(map(len, self.results.values()))}",
            meter.TASKS: str(self._scaled(tasks)),
            meter.VARIANT: contender.variant,
        }

    async def _drain(self, contender: Contender, env: dict[str, str]) -> None:
        """Run a worker until it has completed the whole backlog."""
        folder = self.run.scratch / env[meter.NAME]
        result_file = folder / meter.RESULT_FILE
        async with open_children() as children:
            command = [sys.executable, "-m", *contender.arguments.split()]
            children.start("worker", command, folder=folder, env=env)

            async def is_done() -> bool:
                children.check()
                return result_file.exists()

            try:
                await wait_until(is_done, what=contender.title, explain=children.tails)
            finally:
                with suppress(ProcessLookupError):  # Dramatiq has a child in its process group.
                    os.killpg(children.pid("worker"), signal.SIGKILL)
        result = json.loads(result_file.read_text())
        self.results.setdefault(contender, []).append(result)
        print_progress(f"{contender.title}: {result['tasks_per_s']:,.0f}/s")


async def measure(run: Run) -> None:
    peers, runs = [name for name in PEER_ARGUMENTS if name in run.loads], Runs(run)
    if peers:
        await _check_installed(peers)
    if "ours" in run.loads:
        await runs.run_ours()
    if peers:
        await runs.run_peers(peers)
    summarise(runs, run.report)


def summarise(runs: Runs, report: Report) -> None:
    """Report the median of each contender, and the worker's results beside their goals."""
    table = report.table("Empty tasks", "Worker | Rate (tasks/s) | Worker's CPU time (µs/task)")
    for contender in runs.results:
        table.add(contender.title, runs.median(contender), runs.median(contender, "cpu_us"))
    if LOOP not in runs.results:
        return
    peers = [contender for contender in runs.results if contender not in (LOOP, *WORKERS)]
    for worker in WORKERS:
        ratio = runs.median(worker) / runs.median(LOOP)
        name, goal = f"{worker.title}, against the loop", f"at least {SHARE_OF_LOOP_MIN:.0%}"
        report.goal(name, f"{ratio:.0%}", goal=goal, is_met=ratio >= SHARE_OF_LOOP_MIN)
        if peers:
            ratio = runs.median(worker) / max(map(runs.median, peers))
            name = f"{worker.title}, against the fastest other"
            report.goal(name, f"{ratio:.2f} times", goal="more than 1", is_met=ratio > 1)


async def _check_installed(peers: Sequence[str]) -> None:
    await RabbitMQ().prepare()
    for name in peers:
        try:
            metadata.version(name)
        except metadata.PackageNotFoundError:
            raise PeerMissing(f"{name} is not installed: pip install '.[bench-worker]'") from None


BENCHMARK = Benchmark("worker", __doc__, measure, flush="sync", rounds=3, loads=SYSTEMS)

if __name__ == "__main__":
    BENCHMARK.main()
