"""Measure order per key, priorities and lite topics against their goals.

Each load runs on a new cluster of three members, with its clients on the same machine. The goals
apply to the full scale. A comparison with another checkout measures the speed of pops.
"""

from typing import Final

import trio

from bench import versus
from bench.checkouts import checkouts
from bench.cluster import open_bench
from bench.pop_modes import keys, lite, priority
from bench.report import print_progress
from bench.runner import Benchmark, Run

LOADS: Final = {"keys": keys.measure, "priority": priority.measure, "lite": lite.measure}


def measure(run: Run) -> None:
    if run.baseline:
        versus.compare(run, checkouts(run), versus.POP_KINDS)
    for name in run.loads:
        print_progress(f"running the load {name}")
        trio.run(_run_load, run, name)


async def _run_load(run: Run, name: str) -> None:
    async with open_bench(run, metrics=True) as bench:
        await LOADS[name](run, bench)


BENCHMARK = Benchmark(
    "pop-modes", __doc__, measure, flush="sync", rounds=5, loads=LOADS, can_compare=True
)

if __name__ == "__main__":
    BENCHMARK.main()
