"""Time the commands, the `Admin` class and the console, at a usual size and at ten times that.

Each size has its own plain and its own secure cluster of three members. The secure one enforces TLS
and access control. The loads whose title starts with "The program" run a command as a new process.
The other commands run in the benchmark's process, so their times lack the start of Python.

The times are medians, of at most three rounds if a load has no goal. The growth is the ratio of the
times of the two sizes, so it is about 1 if the size does not matter, and about 10 if the time is
proportional to it. The CPU times are those of the larger size. The servers are the members and the
console.
"""

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from bench.commands.loads import CONSUME, LOADS, Action
from bench.commands.scene import Scene, open_scene
from bench.measure import medians, sample_usage, usage_between
from bench.report import print_progress
from bench.runner import Benchmark, Run

FACTOR: Final = 10

WITH_GOALS: Final = ("resend", "consume", "progress", "health")
OTHER_ROUNDS_MAX: Final = 3

RESEND_S_MAX: Final = 1.0
PROGRESS_RATIO_MAX: Final = 2.0
CONSUME_RATIO_MIN: Final = 3.0
CONSUME_S_MAX: Final = 1.5
"""The goal without `--with`, which is a third of the time of release 0.11.0."""

BASELINE: Final = "baseline"


class Times(NamedTuple):
    wall_s: float
    own_cpu_s: float
    server_cpu_s: float


async def measure(run: Run) -> None:
    table = run.report.table(
        "Commands, calls and pages",
        "Load | Use | Usual size | Cluster | Usual (ms) | Tenfold (ms) | Growth"
        " | Own CPU time (ms) | Servers' CPU time (ms)",
    )
    for cluster in run.options.clusters or ("plain", "secure"):
        usual, tenfold = [await _measure_size(run, cluster, factor) for factor in (1, FACTOR)]
        for name in filter(LOADS.__contains__, usual):
            load, small, large = LOADS[name], usual[name], tenfold[name]
            size = f"{run.scaled(load.size):,} {load.unit}"
            walls_ms = 1000 * small.wall_s, 1000 * large.wall_s
            cpu_ms = 1000 * large.own_cpu_s, 1000 * large.server_cpu_s
            table.add(
                name, load.title, size, cluster, *walls_ms, large.wall_s / small.wall_s, *cpu_ms
            )
        if run.scale == 1:
            _add_goals(run, cluster, usual, tenfold)


async def _measure_size(run: Run, cluster: str, factor: int) -> dict[str, Times]:
    results = {}
    async with open_scene(run, is_secure=cluster == "secure") as scene:
        for name in run.loads:
            load, rounds, baseline_rounds = LOADS[name], [], []
            if load.needs_users and cluster == "plain":
                continue
            size = run.scaled(load.size) * factor
            for _ in range(run.rounds if name in WITH_GOALS else min(run.rounds, OTHER_ROUNDS_MAX)):
                rounds.append(await _time(scene, await load.prepare(scene, size)))
                if name == "consume" and run.baseline:
                    line = CONSUME.format(await scene.shared(Scene.messages, size))
                    python = str(Path(run.baseline.partition(":")[0], ".venv/bin/python"))
                    action = partial(scene.program, line, lines=size, python=python)
                    baseline_rounds.append(await _time(scene, action))
            results[name] = Times(*medians(rounds))
            if baseline_rounds:
                results[BASELINE] = Times(*medians(baseline_rounds))
            print_progress(f"{cluster}, {name}, {size:,}: {results[name].wall_s:.3f} s")
    return results


async def _time(scene: Scene, action: Action) -> Times:
    before, own_before_s = sample_usage(scene.pids), sum(os.times()[:4])
    await action()
    usage = usage_between(before, sample_usage(scene.pids), load_s=0)
    return Times(usage.seconds, sum(os.times()[:4]) - own_before_s, usage.server_cpu_s)


def _add_goals(
    run: Run, cluster: str, usual: Mapping[str, Times], tenfold: Mapping[str, Times]
) -> None:
    def at_most(name: str, result: float, limit: float, unit: str) -> None:
        goal = f"at most {limit:g} {unit}"
        run.report.goal(
            f"{name}, {cluster}", f"{result:.2f} {unit}", goal=goal, is_met=result <= limit
        )

    if "resend" in tenfold:
        at_most("Resending 5,000 dead letters", tenfold["resend"].wall_s, RESEND_S_MAX, "s")
    if {"progress", "health"} <= usual.keys():
        ratio = usual["progress"].wall_s / usual["health"].wall_s
        at_most("`consumerProgress` for 200 groups", ratio, PROGRESS_RATIO_MAX, "times `health`")
    name = "`consume` of 100,000 messages"
    if BASELINE in tenfold:
        ratio = tenfold[BASELINE].wall_s / tenfold["consume"].wall_s
        run.report.goal(
            f"{name}, {cluster}",
            f"{ratio:.2f} times as fast",
            goal=f"at least {CONSUME_RATIO_MIN:g} times",
            is_met=ratio >= CONSUME_RATIO_MIN,
        )
    elif "consume" in tenfold:
        at_most(name, tenfold["consume"].wall_s, CONSUME_S_MAX, "s")


BENCHMARK = Benchmark(
    "commands",
    __doc__,
    measure,
    flush="sync",
    rounds=3,
    loads=tuple(LOADS),
    can_compare=True,
    options=lambda parser: parser.add_argument(
        "--cluster", dest="clusters", action="append", choices=("plain", "secure")
    ),
)

if __name__ == "__main__":
    BENCHMARK.main()
