"""Measure what an enqueue costs, how soon its job starts, and how fast a worker clears a backlog.

One process enqueues jobs one at a time, and a new worker then runs them. With empty jobs, it
afterwards receives one every 20 ms. The load `handlers` times a new worker from its command to its
first job, with one handler and with 50 that each have a topic and a new consumer group.

Our clusters have three brokers, and the secure one enforces TLS and access control. RabbitMQ has
three nodes, quorum queues and confirms, which is the same durability. Redis is one server that
syncs its append-only file every second, or with `appendfsync always` before each response. All
servers run throughout, and each measurement has new queues. Everything else has its default
settings, except that Celery has two processes, acknowledges late and does not mingle. Figures are
medians of the rounds, and so are the ratios.
"""

import argparse
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Final, NamedTuple

from attrs import evolve, frozen

from bench.report import Report, print_progress
from bench.runner import Benchmark, Run
from bench.worker.applications import (
    BACKLOG,
    CPU,
    ENQUEUE,
    START,
    Application,
    Figures,
    add_goal,
    medians,
    require_packages,
)
from bench.worker.brokers import BROKERS
from bench.worker.systems import SYSTEMS, System, application_of

BACKLOG_JOBS: Final = 2_000
PACED_JOBS: Final = 40
LARGE_JOBS: Final = 400
LARGE_BYTES: Final = 100_000
HANDLERS: Final = 50

ONE_HANDLER: Final = "With 1 handler (ms)"
MANY_HANDLERS: Final = f"With {HANDLERS} handlers (ms)"


class Goal(NamedTuple):
    """A limit on the ratio of two figures. It is a minimum for a rate, and otherwise a maximum.

    It applies to *system* on the plain cluster and on the secure one.
    """

    figure: str
    system: str
    peer: str | None
    """None compares *figure* with the system's own *peer_figure*."""
    limit: float
    peer_figure: str | None = None


@frozen
class Load:
    """A measurement, and the systems that take part in it."""

    title: str
    measure: Callable[[Run, Application], Awaitable[Figures]]
    systems: Sequence[str]
    goals: Sequence[Goal]


async def _measure_empty(run: Run, application: Application) -> Figures:
    backlog, paced = run.scaled(BACKLOG_JOBS, minimum=20), run.scaled(PACED_JOBS, minimum=15)
    return await application.measure(backlog=backlog, paced=paced)


async def _measure_large(run: Run, application: Application) -> Figures:
    application = evolve(application, padding_bytes=LARGE_BYTES)
    return await application.measure(backlog=run.scaled(LARGE_JOBS, minimum=20))


async def _measure_handlers(run: Run, template: Application) -> Figures:
    figures = {}
    for heading, handlers in ((ONE_HANDLER, 1), (MANY_HANDLERS, HANDLERS)):
        application = evolve(template, folder=run.new_directory(), handlers=handlers)
        await application.enqueue(HANDLERS)
        command_at = time.time()
        async with application.working() as wait_started:
            jobs = await wait_started(HANDLERS)
        figures[heading] = (min(job.started_at for job in jobs) - command_at) * 1e3
    return figures


LOADS: Final = {
    "empty": Load(
        "Empty jobs",
        _measure_empty,
        systems=tuple(SYSTEMS),
        goals=(
            Goal(CPU, "ours", "dramatiq", 1),
            Goal(ENQUEUE, "ours", "celery-redis", 1),
            Goal(START, "ours", "celery-redis", 1),
            Goal(BACKLOG, "ours", "dramatiq", 2),
            Goal(BACKLOG, "ours-async", "dramatiq", 2),
            Goal(BACKLOG, "celery", "celery-rabbitmq", 1),
            Goal(START, "celery", "celery-rabbitmq", 1),
            Goal(BACKLOG, "celery", "celery-redis", 1),
            Goal(ENQUEUE, "celery", "celery-redis", 1.5),
            Goal(START, "celery", "celery-redis", 1.5),
        ),
    ),
    "large": Load(
        f"Jobs of {LARGE_BYTES // 1000} kB",
        _measure_large,
        systems=("ours", "ours-secure", "dramatiq", "dramatiq-always"),
        goals=(Goal(BACKLOG, "ours", "dramatiq", 1),),
    ),
    "handlers": Load(
        "From a worker's command to its first job",
        _measure_handlers,
        systems=("ours", "ours-secure"),
        goals=(Goal(MANY_HANDLERS, "ours", None, 1.5, peer_figure=ONE_HANDLER),),
    ),
}


async def measure(run: Run) -> None:
    chosen = run.options.systems or SYSTEMS
    names = {load: [name for name in LOADS[load].systems if name in chosen] for load in run.loads}
    systems = [SYSTEMS[name] for load in run.loads for name in names[load]]
    for system in systems:
        _check_installed(system, run.report)
    async with AsyncExitStack() as stack:
        brokers = {
            broker: await stack.enter_async_context(BROKERS[broker](run))
            for broker in dict.fromkeys(system.broker for system in systems)
        }
        for load in run.loads:
            results: dict[str, list[Figures]] = {name: [] for name in names[load]}
            for _ in range(run.rounds):
                for name, rounds in results.items():
                    system = SYSTEMS[name]
                    application = application_of(
                        system, brokers[system.broker], run.new_directory()
                    )
                    rounds.append(await LOADS[load].measure(run, application))
                    values = ", ".join(f"{value:,.1f}" for value in rounds[-1].values())
                    print_progress(f"{load}, {name}: {values}")
            summarise(LOADS[load], results, run.report)


def summarise(load: Load, results: Mapping[str, Sequence[Figures]], report: Report) -> None:
    """Report each system's medians, and the goals whose systems have both run."""
    for name, rounds in results.items():
        table = report.table(load.title, " | ".join(["System", *rounds[0]]))
        table.add(SYSTEMS[name].title, *medians(rounds).values())
    for figure, plain, peer, limit, peer_figure in load.goals:
        for name in (plain, f"{plain}-secure"):
            if name not in results or (peer or name) not in results:
                continue
            pairs = zip(results[name], results[peer or name], strict=True)
            ratios = [own[figure] / other[peer_figure or figure] for own, other in pairs]
            subject = f"{load.title}: {figure}: {name} against {peer or peer_figure}"
            add_goal(report, subject, figure, ratios, limit)


def _check_installed(system: System, report: Report) -> None:
    packages = [system.library] if system.library != "worker" else []
    if system.broker.startswith("redis"):
        packages.append("redis")
    require_packages(report, packages, extra="bench-worker")


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--system",
        dest="systems",
        action="append",
        choices=SYSTEMS,
        metavar="NAME",
        help=f"measure only this system; repeatable (any of {', '.join(SYSTEMS)})",
    )


BENCHMARK = Benchmark(
    "worker", __doc__, measure, flush="sync", rounds=5, loads=LOADS, options=_add_options
)

if __name__ == "__main__":
    BENCHMARK.main()
