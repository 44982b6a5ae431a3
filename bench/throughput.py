"""Measure send and consume throughput on three members.

Three brokers, a name server and the load generator share this machine, so results are comparable
only within one run. Each round runs a new cluster for each flush policy, and each row shows the
medians of the rounds. The CPU times are the user and system time per message.
"""

import argparse
from collections.abc import Callable
from functools import partial
from statistics import mean
from typing import Final

import trio

from bench.cluster import Bench, open_bench
from bench.load import drain, send
from bench.measure import cpu_seconds, medians
from bench.report import print_progress
from bench.runner import Benchmark, Run, positive_int

SENDS: Final = {1: 1_500, 64: 20_000, 256: 30_000}
"""The number of sends for each number of sends in flight."""

Load = Callable[[str, str], dict[str, float]]


async def measure(run: Run) -> None:
    loads: dict[str, Load] = {
        f"send, {in_flight} in flight": partial(
            send,
            in_flight=in_flight,
            count=run.scaled(count, minimum=100),
            body_bytes=run.options.body_bytes,
        )
        for in_flight, count in SENDS.items()
    }
    loads["consume the backlog"] = partial(drain, queues=4)
    results: dict[tuple[str, str], list[list[float]]] = {}
    for n in range(run.rounds):
        for flush in run.policies:
            print_progress(f"round {n + 1} of {run.rounds}, {flush} flush")
            async with open_bench(run, flush=flush) as bench:
                for title, load in loads.items():
                    results.setdefault((flush, title), []).append(await _measure_load(bench, load))
    table = run.report.table(
        f"Messages of {run.options.body_bytes:,} bytes",
        "Flush | Load | Rate (messages/s) | p50 (ms) | p99 (ms) | p99.9 (ms) | Leader CPU (µs)"
        " | Follower CPU (µs) | Client CPU (µs) | Resident memory (MB)",
    )
    for key, rounds in results.items():
        table.add(*key, *medians(rounds))


async def _measure_load(bench: Bench, load: Load) -> list[float]:
    address = await bench.leader()
    leader_pid, before = await bench.leader_pid(), {pid: cpu_seconds(pid) for pid in bench.pids}
    row = await trio.to_thread.run_sync(load, address, "Bench")
    used_s = {pid: cpu_seconds(pid) - earlier_s for pid, earlier_s in before.items()}
    cpu_s = used_s.pop(leader_pid), mean(used_s.values()), row["client_cpu_s"]
    return [
        *(row[name] for name in ("per_s", "p50_ms", "p99_ms", "p999_ms")),
        *(seconds * 1e6 / row["count"] for seconds in cpu_s),
        max(bench.memory_mb()),
    ]


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--body-bytes", type=positive_int, default=1024)


BENCHMARK = Benchmark("throughput", __doc__, measure, flush="both", rounds=3, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
