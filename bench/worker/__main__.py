"""Measure what an enqueue costs, how soon its job starts, and how fast a worker clears a backlog.

One process enqueues empty jobs one at a time. One worker then runs them, and afterwards receives a
job every 20 ms. Each system has new servers in each round: three brokers, or one Redis that syncs
its append-only file every second. Everything else has its default settings, except that Celery has
two processes and acknowledges late. Figures are medians of the rounds, and so are the ratios.
"""

import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from attrs import frozen

from bench.cluster import TIMEOUT_S, open_bench
from bench.errors import PeerMissing
from bench.peers.peer import require_tool
from bench.report import ROOT, Report, print_progress
from bench.runner import Benchmark, Run
from bench.worker import meter
from dledger_py.cluster.ports import PortReservations
from toolchain.children import open_children, run_tool, wait_until

BACKLOG_JOBS: Final = 3_000
PACED_JOBS: Final = 100
PAUSE_S: Final = 0.02
WARM_UP_SHARE: Final = 0.1

_WORKERS: Final = {
    "worker": "dledger_py.cli worker bench.worker.worker_app:app --log-level warning -n {address}",
    "celery": "celery --app bench.worker.celery_app worker --concurrency 2 --loglevel error",
    "dramatiq": "dramatiq bench.worker.dramatiq_app --processes 1",
}
"""The arguments of `python -m` that start each library's worker."""


@frozen
class System:
    """A library on a broker."""

    title: str
    library: str
    on_redis: bool = False
    is_async: bool = False


SYSTEMS: Final = {
    "ours": System("Our client and worker", "worker"),
    "ours-async": System("The same with an async handler", "worker", is_async=True),
    "celery": System("Celery on our brokers", "celery"),
    "celery-redis": System("Celery on Redis", "celery", on_redis=True),
    "dramatiq": System("Dramatiq on Redis", "dramatiq", on_redis=True),
}


class Figures(NamedTuple):
    """The results of one system in one round."""

    enqueue_us: float
    cpu_us: float
    start_ms: float
    jobs_per_s: float


class Goal(NamedTuple):
    """A limit on the ratio of one figure. It is a minimum for a rate, and otherwise a maximum."""

    figure: str
    system: str
    peer: str
    limit: float


GOALS: Final = (
    Goal("cpu_us", "ours", "dramatiq", 1),
    Goal("enqueue_us", "ours", "celery-redis", 1),
    Goal("start_ms", "ours", "celery-redis", 1),
    Goal("jobs_per_s", "ours", "dramatiq", 2),
    Goal("jobs_per_s", "ours-async", "dramatiq", 2),
    Goal("jobs_per_s", "celery", "celery-redis", 1),
    Goal("enqueue_us", "celery", "celery-redis", 1.5),
    Goal("start_ms", "celery", "celery-redis", 1.5),
)
_HEADINGS: Final = {
    "enqueue_us": "Enqueue (µs)",
    "cpu_us": "Caller's CPU time (µs)",
    "start_ms": "Start after (ms)",
    "jobs_per_s": "Backlog (jobs/s)",
}


async def measure(run: Run) -> None:
    for name in run.loads:
        _check_installed(SYSTEMS[name], run.report)
    results: dict[str, list[Figures]] = {name: [] for name in run.loads}
    for _ in range(run.rounds):
        for name in run.loads:
            async with _open_broker(run, SYSTEMS[name]) as address:
                results[name].append(await _measure_system(run, SYSTEMS[name], address))
            print_progress(f"{name}: {', '.join(f'{value:,.1f}' for value in results[name][-1])}")
    summarise(results, run.report)


def summarise(results: Mapping[str, Sequence[Figures]], report: Report) -> None:
    """Report each system's medians, and the goals whose systems have both run."""
    table = report.table("Empty jobs", " | ".join(["System", *_HEADINGS.values()]))
    for name, rounds in results.items():
        table.add(SYSTEMS[name].title, *map(median, zip(*rounds, strict=True)))
    for figure, system, peer, limit in GOALS:
        if system in results and peer in results:
            pairs = zip(results[system], results[peer], strict=True)
            ratios = [getattr(own, figure) / getattr(other, figure) for own, other in pairs]
            ratio, is_rate = median(ratios), figure == "jobs_per_s"
            report.goal(
                f"{_HEADINGS[figure]}: {system} against {peer}",
                f"{ratio:.2f} ({min(ratios):.2f}-{max(ratios):.2f})",
                goal=f"at {'least' if is_rate else 'most'} {limit:g}",
                is_met=ratio >= limit if is_rate else ratio <= limit,
            )


@asynccontextmanager
async def _open_broker(run: Run, system: System) -> AsyncIterator[str]:
    """Yield the address of a new broker, in the form that the system's library expects."""
    if not system.on_redis:
        async with open_bench(run) as bench:
            yield "dledger://" * (system.library == "celery") + bench.cluster.namesrv_address
        return
    with closing(PortReservations()) as ports:
        port = ports.reserve_any()
        async with open_children() as children:
            command = f"redis-server --bind 127.0.0.1 --port {port} --appendonly yes"
            children.start("redis", command.split(), folder=run.new_directory())

            async def is_ready() -> bool:
                children.check()
                return "Ready to accept connections" in children.tail("redis")

            await wait_until(is_ready, what="Redis", explain=children.tails)
            yield f"redis://127.0.0.1:{port}"


async def _measure_system(run: Run, system: System, address: str) -> Figures:
    folder = run.new_directory()
    env = {"PYTHONPATH": str(ROOT), meter.ADDRESS: address, meter.IS_ASYNC: "1" * system.is_async}
    backlog, paced = run.scaled(BACKLOG_JOBS, minimum=20), run.scaled(PACED_JOBS, minimum=5)

    async def enqueue(count: int, pause_s: float) -> list[float]:
        command = [sys.executable, "-m", f"bench.worker.{system.library}_app"]
        options = env | {meter.JOBS: str(count), meter.PAUSE_S: str(pause_s)}
        costs: list[float] = json.loads(await run_tool(command, timeout_s=TIMEOUT_S, env=options))
        return costs

    enqueue_s, cpu_s = await enqueue(backlog, 0)
    async with open_children() as children:

        async def wait_started(count: int) -> None:
            async def have_started() -> bool:
                children.check()
                return _read_starts(folder).count(b"\n") >= count

            await wait_until(have_started, what=system.title, explain=children.tails)

        arguments = _WORKERS[system.library].format(address=address).split()
        children.start("worker", [sys.executable, "-m", *arguments], folder=folder, env=env)
        try:
            await wait_started(backlog)
            await enqueue(paced, PAUSE_S)
            await wait_started(backlog + paced)
        finally:
            with suppress(ProcessLookupError):  # The worker's own children are in its group.
                os.killpg(children.pid("worker"), signal.SIGKILL)
    jobs = [[*map(float, line.split())] for line in _read_starts(folder).splitlines()]
    starts = sorted(started for _, started in jobs[int(backlog * WARM_UP_SHARE) : backlog])
    wait_s = median(started - enqueued for enqueued, started in jobs[backlog:])
    rate = (len(starts) - 1) / (starts[-1] - starts[0])
    return Figures(enqueue_s * 1e6, cpu_s * 1e6, wait_s * 1e3, rate)


def _read_starts(folder: Path) -> bytes:
    file = folder / meter.STARTS_FILE
    return file.read_bytes() if file.exists() else b""


def _check_installed(system: System, report: Report) -> None:
    packages = [system.library] if system.library != "worker" else []
    if system.on_redis:
        require_tool("redis-server", install="apt-get install redis-server")
        packages.append("redis")
    for name in packages:
        try:
            report.header[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            raise PeerMissing(f"{name} is not installed: pip install '.[bench-worker]'") from None


BENCHMARK = Benchmark("worker", __doc__, measure, flush="sync", rounds=5, loads=SYSTEMS)

if __name__ == "__main__":
    BENCHMARK.main()
