"""Measure the members' CPU time and memory at 500 lone sends per second.

One connection sends messages of 1 KiB to the leader of three members at a fixed rate, and nothing
consumes them. The CPU time is that of all threads of a process, in user and kernel mode. Each round
lasts three seconds, and the first one is discarded. The checkouts take turns, so that other work on
the machine affects them equally. Values are medians, and ratios are computed within a round.

The memory is measured before and after the rounds, and again after 100,000 sends with 64 in flight.
"""

import argparse
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import count
from typing import Final

import trio

from bench.checkouts import Side, alternate, checkouts, median_ratio, run_cluster
from bench.cluster import create_topic
from bench.load import FIRST_OPAQUE, BrokerConnection, numbered_send, send_all, send_paced
from bench.measure import medians, percentile
from bench.runner import Benchmark, Run, positive_int
from dledger_py.admin import Admin

ROUND_S: Final = 3.0
LOADED_SENDS: Final = 100_000
TOPIC: Final = "Paced"
SENDS: Final = [numbered_send(TOPIC, body=bytes(1024), queue_id=n) for n in range(4)]
IDS_PER_ROUND: Final = 10_000_000  # Messages with the same id would be dropped as duplicates.


def measure(run: Run) -> None:
    table = run.report.table(
        "CPU time at a fixed rate",
        "Flush | Checkout | Leader's share of a core (%) | Ratio | Follower's share (%)"
        " | Leader's CPU (µs/send) | Rate (messages/s) | p50 (ms) | p99 (ms)"
        " | Leader's share by round (%)",
    )
    memory = run.report.table(
        "Resident memory of each member, starting with the leader",
        "Flush | Checkout | Idle (MB) | After the rounds (MB) | After full load (MB)",
    )
    first_ids = count(FIRST_OPAQUE + IDS_PER_ROUND, IDS_PER_ROUND)
    for flush in run.policies:
        with ExitStack() as stack:
            sides = [
                stack.enter_context(run_cluster(checkout, flush, run.new_directory()))
                for checkout in checkouts(run)
            ]
            idle_mb = [side.memory_mb() for side in sides]
            for side in sides:
                trio.run(create_topic, Admin(side.namesrv), side.leader, TOPIC, len(SENDS))
            results = alternate(sides, run.rounds, partial(_run_round, run, first_ids))
            for side, rounds, before_mb in zip(sides, results, idle_mb, strict=True):
                leader, *others = medians(rounds)
                ratio, by_round = median_ratio(rounds, results[0]), [r[0] for r in rounds]
                table.add(flush, side.name, leader, ratio, *others, by_round)
                paced_mb = side.memory_mb()
                send_all(side.leader, SENDS, run.scaled(LOADED_SENDS), 64)
                memory.add(flush, side.name, before_mb, paced_mb, side.memory_mb())


def _run_round(run: Run, first_ids: Iterator[int], side: Side) -> tuple[float, ...]:
    """Return the leader's and a follower's share, the cost per send, the rate, p50 and p99."""
    rate_per_s, first_id = run.options.rate, next(first_ids)
    sends = run.scaled(ROUND_S * rate_per_s, minimum=rate_per_s // 2 + 1)
    with BrokerConnection(side.leader) as connection:
        before, start_s = side.cpu_seconds(), time.monotonic()
        latencies_s = send_paced(connection, SENDS, range(first_id, first_id + sends), rate_per_s)
        leader_s, follower_s = (b - a for a, b in zip(before, side.cpu_seconds(), strict=True))
        seconds = time.monotonic() - start_s
    p50_ms, p99_ms = (1000 * percentile(latencies_s, fraction) for fraction in (0.5, 0.99))
    cost_us = leader_s / sends * 1e6
    return leader_s / seconds, follower_s / seconds, cost_us, sends / seconds, p50_ms, p99_ms


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rate", type=positive_int, default=500, help="the sends per second")


BENCHMARK = Benchmark(
    "cpu", __doc__, measure, flush="both", rounds=5, can_compare=True, options=_options
)

if __name__ == "__main__":
    BENCHMARK.main()
