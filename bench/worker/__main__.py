"""`python -m bench.worker`: measure how fast one worker process completes empty tasks.

    python -m bench.worker                     # all systems, in about two minutes
    python -m bench.worker ours --scale 0.5    # only the plain loop and our worker

Each worker drains a backlog that was stored beforehand. The exit status is 1 if a run fails or the
worker misses a goal.

See also: the section "Workers" in docs/performance.md describes the configuration.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Final

import trio
from attrs import define, field, frozen

from bench.errors import PeerMissing
from bench.peers.rabbitmq import RabbitMQ
from bench.work_queues.harness import TIMEOUT_S, Bench, Report, numbered_send
from bench.worker import meter
from dledger_py.cluster.local import LocalCluster
from dledger_py.runtime import logs
from dledger_py.runtime.interpreter import describe_interpreter
from toolchain.children import ChildFailed, open_children, run_tool, wait_until

ROOT: Final = Path(__file__).resolve().parents[2]
SYSTEMS: Final = ("ours", "celery", "dramatiq")

# These backlogs keep each worker busy for a few seconds.
OUR_TASKS: Final = 10_000
PEER_TASKS: Final = 4_000

OUR_ROUNDS: Final = 3
"""Our runs take turns and are repeated, because their results are close to each other."""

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

    scratch: Path
    scale: float
    results: dict[Contender, list[dict[str, float]]] = field(factory=dict)

    async def run_ours(self) -> None:
        cluster = LocalCluster(self.scratch / "ours", flush="sync")
        async with cluster.running():
            bench = Bench(cluster=cluster, scale=self.scale)
            await bench.create_topic(meter.TOPIC, queues=1)
            await bench.fill([numbered_send(meter.TOPIC, {})], self._scaled(OUR_TASKS))
            for _ in range(OUR_ROUNDS):
                for contender in (LOOP, *WORKERS):  # Each run is a new consumer group.
                    env = self._environment(contender, cluster.namesrv_address, OUR_TASKS)
                    await self._drain(contender, env)
            await bench.on_all_members(cluster.kill)  # A graceful stop would write a snapshot.

    async def run_peers(self, names: Sequence[str]) -> None:
        (self.scratch / "rabbitmq").mkdir()
        async with RabbitMQ().running(self.scratch / "rabbitmq") as cluster:
            print(f"  RabbitMQ {cluster.version} has started", flush=True)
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
        return max(2 * meter.PREFETCH, round(tasks * self.scale))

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
        folder = self.scratch / env[meter.NAME]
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
        print(f"  {contender.title:<34} {result['tasks_per_s']:7,.0f}/s", flush=True)


def main() -> int:
    """Run the benchmark and return the exit status."""
    options = _options()
    logs.configure(level="error")
    systems = options.systems or SYSTEMS
    peers = [name for name in PEER_ARGUMENTS if name in systems]
    print(f"three nodes, one worker process, {os.cpu_count()} cores, {describe_interpreter()}")
    with tempfile.TemporaryDirectory(prefix="dledger-bench-", dir=options.scratch) as folder:
        runs = Runs(Path(folder), options.scale)
        try:
            if peers:
                _check_installed(peers)
            if "ours" in systems:
                trio.run(runs.run_ours)
            if peers:
                trio.run(runs.run_peers, peers)
        except (PeerMissing, ChildFailed) as error:
            print(f"bench.worker: {error}", file=sys.stderr)
            return 1
    return 1 if summarise(runs).missed else 0


def summarise(runs: Runs) -> Report:
    """Print the median of each contender, and the worker's results beside their goals."""
    report = Report()
    report.title("Empty tasks per second, and the worker's CPU time per task")
    for contender in runs.results:
        rate, cpu_us = runs.median(contender), runs.median(contender, "cpu_us")
        report.figure(contender.title, f"{rate:7,.0f}/s {cpu_us:6.0f} µs")
    if LOOP not in runs.results:
        return report
    peers = [contender for contender in runs.results if contender not in (LOOP, *WORKERS)]
    for worker in WORKERS:
        report.title(worker.title)
        share = runs.median(worker) / runs.median(LOOP)
        goal = f"at least {SHARE_OF_LOOP_MIN:.0%}"
        is_met = share >= SHARE_OF_LOOP_MIN
        report.goal("share of the plain loop", f"{share:.0%}", goal=goal, is_met=is_met)
        if peers:
            ratio = runs.median(worker) / max(map(runs.median, peers))
            name = "against the fastest other system"
            report.goal(name, f"{ratio:.1f} times", goal="more than 1", is_met=ratio > 1)
    return report


def _check_installed(peers: Sequence[str]) -> None:
    trio.run(RabbitMQ().prepare)
    for name in peers:
        try:
            metadata.version(name)
        except metadata.PackageNotFoundError:
            raise PeerMissing(f"{name} is not installed: pip install '.[bench-worker]'") from None


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="bench.worker", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("systems", nargs="*", metavar="SYSTEM", help=f"any of {', '.join(SYSTEMS)}")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the backlogs")
    parser.add_argument("--scratch", type=Path, help="the directory for the servers' data")
    options = parser.parse_args()
    if unknown := [name for name in options.systems if name not in SYSTEMS]:
        parser.error(f"unknown system {unknown[0]!r} (expected any of {', '.join(SYSTEMS)})")
    if not 0 < options.scale <= 100:
        parser.error(f"invalid scale {options.scale:g} (expected more than 0, and at most 100)")
    return options


if __name__ == "__main__":
    raise SystemExit(main())
