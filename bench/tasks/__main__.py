"""Measure a task's enqueue, how soon it starts, and how fast one worker clears a backlog.

One process enqueues empty jobs one at a time, each in a transaction of its own. One worker with 16
slots then runs them, and afterwards receives a job every 20 ms. All systems use psycopg and the
same PostgreSQL over TCP, with its default settings. Ours run on a plain cluster of three brokers,
and on one with TLS and access control. The caller's CPU time includes that of background threads.
Figures are medians of the rounds, and so are the ratios.
"""

import json
import shutil
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from attrs import frozen

from bench.cluster import TIMEOUT_S, open_bench, wait_feature_level
from bench.errors import PeerMissing
from bench.report import ROOT, Report, print_progress
from bench.runner import Benchmark, Run
from bench.security import secure_settings
from bench.tasks import programs
from bench.worker import meter
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.cluster.ports import PortReservations
from toolchain.children import open_children, run_tool, wait_until
from toolchain.postgres import Postgres

BACKLOG_JOBS: Final = 800
PACED_JOBS: Final = 30
PAUSE_S: Final = 0.02
WARM_UP_SHARE: Final = 0.1

PACKAGES: Final = ("django", "procrastinate", "psycopg", "sqlalchemy")

PEER: Final = "Procrastinate"

type Environment = Mapping[str, str]


@frozen
class Application:
    """A module of this package, and the arguments of `python -m` that start its worker."""

    library: str
    module: str
    worker: str = "dledger_py.cli worker {module}:app --log-level warning"

    def command(self, function: str) -> list[str]:
        """Return the command that calls a function of the module."""
        return [sys.executable, "-c", f"import {self.module} as app; app.{function}()"]


@frozen
class Load:
    """Our application, and its peer."""

    title: str
    ours: Application
    peer: Application | None = None
    is_async: bool = False


_SQLALCHEMY: Final = Application(programs.TABLE, "bench.tasks.sqlalchemy_app")
_PROCRASTINATE: Final = Application(
    programs.PROCRASTINATE,
    "bench.tasks.procrastinate_app",
    "procrastinate --log-level warning --app {module}.app worker --concurrency 16",
)

LOADS: Final = {
    "django": Load(
        "Django",
        Application(programs.TABLE, "bench.tasks.django_app"),
        Application(
            programs.PROCRASTINATE,
            "bench.tasks.procrastinate_django_app",
            "django procrastinate worker --concurrency 16",
        ),
    ),
    "sqlalchemy": Load("SQLAlchemy", _SQLALCHEMY, _PROCRASTINATE),
    "sqlalchemy-async": Load("SQLAlchemy, async", _SQLALCHEMY, _PROCRASTINATE, is_async=True),
    "no-table": Load("No table", Application(programs.NO_TABLE, _SQLALCHEMY.module)),
}


class Figures(NamedTuple):
    """The results of one system in one round."""

    enqueue_us: float
    cpu_us: float
    start_ms: float
    jobs_per_s: float


_HEADINGS: Final = {
    "enqueue_us": "Enqueue (µs)",
    "cpu_us": "Caller's CPU time (µs)",
    "start_ms": "Start after (ms)",
    "jobs_per_s": "Backlog (jobs/s)",
}

GOALS: Final = {"enqueue_us": 1, "start_ms": 1, "jobs_per_s": 2}
"""The limit on each ratio to the peer. It is a minimum for a rate, and otherwise a maximum."""


async def measure(run: Run) -> None:
    _check_installed(run.report)
    results = {name: defaultdict[str, list[Figures]](list) for name in run.loads}
    with _open_postgres() as postgres:
        async with _open_clusters(run) as clusters:
            systems = {name: await _prepare(name, postgres, clusters) for name in run.loads}
            for _ in range(run.rounds):
                for name in run.loads:
                    for system, (application, env) in systems[name].items():
                        figures = await _measure_system(run, application, env)
                        results[name][system].append(figures)
                        values = ", ".join(f"{value:,.1f}" for value in figures)
                        print_progress(f"{name}, {system}: {values}")
    for name, rounds in results.items():
        summarise(LOADS[name], rounds, run.report)


def summarise(load: Load, results: Mapping[str, Sequence[Figures]], report: Report) -> None:
    """Report each system's medians, and the goals if the load has a peer."""
    table = report.table("Empty jobs", " | ".join(["Load", "System", *_HEADINGS.values()]))
    for system, rounds in results.items():
        table.add(load.title, system, *map(median, zip(*rounds, strict=True)))
        if system == PEER or PEER not in results:
            continue
        for figure, limit in GOALS.items():
            pairs = zip(rounds, results[PEER], strict=True)
            ratios = [getattr(own, figure) / getattr(peer, figure) for own, peer in pairs]
            ratio, is_rate = median(ratios), figure == "jobs_per_s"
            report.goal(
                f"{_HEADINGS[figure]}: {load.title}, {system.lower()}, against {PEER}",
                f"{ratio:.2f} ({min(ratios):.2f}-{max(ratios):.2f})",
                goal=f"at {'least' if is_rate else 'most'} {limit:g}",
                is_met=ratio >= limit if is_rate else ratio <= limit,
            )


@contextmanager
def _open_postgres() -> Iterator[Postgres]:
    with closing(PortReservations()) as ports:
        postgres = Postgres(
            ("-h", "127.0.0.1", "-c", "log_min_messages=panic"), port=ports.reserve_any()
        )
        try:
            postgres.start()
            yield postgres
        finally:
            postgres.stop()
            shutil.rmtree(postgres.folder)


@asynccontextmanager
async def _open_clusters(run: Run) -> AsyncIterator[dict[str, Environment]]:
    """Yield the variables with which a program reaches each cluster."""
    folder = run.new_directory()
    ClusterKeys.create(folder / "cluster.key")
    async with (
        open_bench(run) as plain,
        open_bench(run, settings=secure_settings(folder)) as secure,
    ):
        for bench in (plain, secure):
            await wait_feature_level(bench.cluster.admin(), await bench.leader())
        env = {"DLEDGER_NAMESRV": secure.cluster.namesrv_address, "DLEDGER_TLS_CA": f"{folder}/ca"}
        command = "-m dledger_py.cli access init --key-file cluster.key --save user"
        await run_tool(
            [sys.executable, *command.split()], timeout_s=TIMEOUT_S, folder=folder, env=env
        )
        yield {
            "Plain cluster": {"DLEDGER_NAMESRV": plain.cluster.namesrv_address},
            "Secure cluster": env | {"DLEDGER_CREDENTIALS_FILE": f"{folder}/user"},
        }


async def _prepare(
    name: str, postgres: Postgres, clusters: Mapping[str, Environment]
) -> dict[str, tuple[Application, Environment]]:
    """Create a load's database, and return the application and the variables of each system."""
    load = LOADS[name]
    postgres.execute(f'CREATE DATABASE "{name}"')
    shared = {"PGHOST": "127.0.0.1", "PGPORT": str(postgres.port), "PGUSER": "postgres"}
    shared |= {"PGDATABASE": name, "PYTHONPATH": str(ROOT), meter.IS_ASYNC: "1" * load.is_async}
    if name == "django":
        shared["DJANGO_SETTINGS_MODULE"] = "bench.tasks.django_settings"
    systems = {cluster: (load.ours, env) for cluster, env in clusters.items()}
    if load.peer is not None:
        systems[PEER] = (load.peer, {})
        for application in (load.ours, load.peer):
            env = shared | {programs.LIBRARY: application.library, programs.NAME: name}
            env |= clusters["Plain cluster"]
            await run_tool(application.command("create_table"), timeout_s=TIMEOUT_S, env=env)
    return {
        system: (application, {**shared, **env, programs.LIBRARY: application.library})
        for system, (application, env) in systems.items()
    }


async def _measure_system(run: Run, application: Application, env: Environment) -> Figures:
    folder = run.new_directory()
    env = {**env, programs.NAME: folder.name}
    backlog, paced = run.scaled(BACKLOG_JOBS, minimum=20), run.scaled(PACED_JOBS, minimum=5)

    async def enqueue(count: int, pause_s: float) -> list[float]:
        options = {meter.JOBS: str(count - programs.WARM_UP_JOBS), meter.PAUSE_S: str(pause_s)}
        output = await run_tool(application.command("main"), timeout_s=TIMEOUT_S, env=env | options)
        costs: list[float] = json.loads(output)
        return costs

    enqueue_s, cpu_s = await enqueue(backlog, 0)
    async with open_children() as children:

        async def wait_started(count: int) -> None:
            async def have_started() -> bool:
                children.check()
                return _read_starts(folder).count(b"\n") >= count

            await wait_until(have_started, what=application.module, explain=children.tails)

        arguments = application.worker.format(module=application.module).split()
        children.start("worker", [sys.executable, "-m", *arguments], folder=folder, env=env)
        await wait_started(backlog)
        await enqueue(paced, PAUSE_S)
        await wait_started(backlog + paced)
    jobs = [[*map(float, line.split())] for line in _read_starts(folder).splitlines()]
    starts = sorted(started for _, started in jobs[int(backlog * WARM_UP_SHARE) : backlog])
    waits_s = [started - enqueued for enqueued, started in jobs[backlog + programs.WARM_UP_JOBS :]]
    rate = (len(starts) - 1) / (starts[-1] - starts[0])
    return Figures(enqueue_s * 1e6, cpu_s * 1e6, median(waits_s) * 1e3, rate)


def _read_starts(folder: Path) -> bytes:
    file = folder / meter.STARTS_FILE
    return file.read_bytes() if file.exists() else b""


def _check_installed(report: Report) -> None:
    for name in PACKAGES:
        try:
            report.header[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            raise PeerMissing(f"{name} is not installed: pip install '.[bench-tasks]'") from None


BENCHMARK = Benchmark("tasks", __doc__, measure, flush="sync", rounds=5, loads=LOADS)

if __name__ == "__main__":
    BENCHMARK.main()
