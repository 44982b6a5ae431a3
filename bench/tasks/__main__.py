"""Measure a task's enqueue, how soon it starts, and how fast one worker clears a backlog.

One process enqueues empty jobs one at a time, each in a transaction of its own. One worker with 16
slots then runs them, and afterwards receives a job every 20 ms. All systems use psycopg and the
same PostgreSQL over TCP, with its default settings. Ours run on a plain cluster of three brokers,
and on one with TLS and access control. The caller's CPU time includes that of background threads.
Figures are medians of the rounds, and so are the ratios.
"""

import shutil
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from typing import Final

from attrs import frozen

from bench.cluster import TIMEOUT_S
from bench.report import ROOT, Report, print_progress
from bench.runner import Benchmark, Run
from bench.tasks import programs
from bench.worker import meter
from bench.worker.applications import (
    BACKLOG,
    ENQUEUE,
    START,
    Application,
    Figures,
    add_goal,
    medians,
    require_packages,
)
from bench.worker.brokers import BROKERS, Environment
from dledger_py.cluster.ports import PortReservations
from toolchain.children import run_tool
from toolchain.postgres import Postgres

BACKLOG_JOBS: Final = 800
PACED_JOBS: Final = 30

PACKAGES: Final = ("django", "procrastinate", "psycopg", "sqlalchemy")

PEER: Final = "Procrastinate"


@frozen
class Program:
    """A module of this package, and the arguments of `python -m` that start its worker."""

    library: str
    module: str
    worker: str = "dledger_py.cli worker {module}:app --log-level warning"

    def calling(self, function: str) -> list[str]:
        """Return the arguments of `python` that call a function of the module."""
        return ["-c", f"import {self.module} as app; app.{function}()"]


@frozen
class Load:
    """Our application, and its peer."""

    title: str
    ours: Program
    peer: Program | None = None
    is_async: bool = False


_SQLALCHEMY: Final = Program(programs.TABLE, "bench.tasks.sqlalchemy_app")
_PROCRASTINATE: Final = Program(
    programs.PROCRASTINATE,
    "bench.tasks.procrastinate_app",
    "procrastinate --log-level warning --app {module}.app worker --concurrency 16",
)

LOADS: Final = {
    "django": Load(
        "Django",
        Program(programs.TABLE, "bench.tasks.django_app"),
        Program(
            programs.PROCRASTINATE,
            "bench.tasks.procrastinate_django_app",
            "django procrastinate worker --concurrency 16",
        ),
    ),
    "sqlalchemy": Load("SQLAlchemy", _SQLALCHEMY, _PROCRASTINATE),
    "sqlalchemy-async": Load("SQLAlchemy, async", _SQLALCHEMY, _PROCRASTINATE, is_async=True),
    "no-table": Load("No table", Program(programs.NO_TABLE, _SQLALCHEMY.module)),
}


GOALS: Final = {ENQUEUE: 1, START: 1, BACKLOG: 2}
"""The limit on each ratio to the peer. It is a minimum for a rate, and otherwise a maximum."""


async def measure(run: Run) -> None:
    require_packages(run.report, PACKAGES, extra="bench-tasks")
    results = {name: defaultdict[str, list[Figures]](list) for name in run.loads}
    with _open_postgres() as postgres:
        async with BROKERS["plain"](run) as plain, BROKERS["secure"](run) as secure:
            clusters = {"Plain cluster": plain, "Secure cluster": secure}
            systems = {name: await _prepare(name, postgres, clusters) for name in run.loads}
            for _ in range(run.rounds):
                for name in run.loads:
                    for system, (program, env) in systems[name].items():
                        results[name][system].append(figures := await _measure(run, program, env))
                        values = ", ".join(f"{value:,.1f}" for value in figures.values())
                        print_progress(f"{name}, {system}: {values}")
    for name, rounds in results.items():
        summarise(LOADS[name], rounds, run.report)


def summarise(load: Load, results: Mapping[str, Sequence[Figures]], report: Report) -> None:
    """Report each system's medians, and the goals if the load has a peer."""
    for system, rounds in results.items():
        table = report.table("Empty jobs", " | ".join(["Load", "System", *rounds[0]]))
        table.add(load.title, system, *medians(rounds).values())
        if system == PEER or PEER not in results:
            continue
        for figure, limit in GOALS.items():
            pairs = zip(rounds, results[PEER], strict=True)
            ratios = [own[figure] / peer[figure] for own, peer in pairs]
            subject = f"{figure}: {load.title}, {system.lower()}, against {PEER}"
            add_goal(report, subject, figure, ratios, limit)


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


async def _prepare(
    name: str, postgres: Postgres, clusters: Mapping[str, Environment]
) -> dict[str, tuple[Program, Environment]]:
    """Create a load's database, and return the program and the variables of each system."""
    load = LOADS[name]
    postgres.execute(f'CREATE DATABASE "{name}"')
    shared = {"PGHOST": "127.0.0.1", "PGPORT": str(postgres.port), "PGUSER": "postgres"}
    shared |= {"PGDATABASE": name, meter.IS_ASYNC: "1" * load.is_async}
    if name == "django":
        shared["DJANGO_SETTINGS_MODULE"] = "bench.tasks.django_settings"
    systems: dict[str, tuple[Program, Environment]] = {
        title: (load.ours, {**shared, **env, "DLEDGER_URL": env[meter.ADDRESS]})
        for title, env in clusters.items()
    }
    if load.peer is not None:
        systems[PEER] = (load.peer, shared)
        for program in (load.ours, load.peer):
            env = shared | {programs.LIBRARY: program.library, meter.QUEUE: name}
            command = [sys.executable, *program.calling("create_table")]
            await run_tool(command, timeout_s=TIMEOUT_S, folder=ROOT, env=env)
    return systems


async def _measure(run: Run, program: Program, env: Environment) -> Figures:
    application = Application(
        title=program.module,
        producer=program.calling("main"),
        worker=program.worker.format(module=program.module),
        env={**env, programs.LIBRARY: program.library},
        folder=run.new_directory(),
    )
    backlog, paced = run.scaled(BACKLOG_JOBS, minimum=20), run.scaled(PACED_JOBS, minimum=5)
    return await application.measure(backlog=backlog, paced=paced)


BENCHMARK = Benchmark("tasks", __doc__, measure, flush="sync", rounds=5, loads=LOADS)

if __name__ == "__main__":
    BENCHMARK.main()
