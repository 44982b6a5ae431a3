"""Measure the members' CPU time and memory at 500 lone sends per second.

One connection sends messages of 1 KiB to the leader of three members at a fixed rate, and nothing
consumes them. The CPU time is that of all threads of a process, in user and kernel mode. Each round
lasts three seconds, and the first one is discarded. The checkouts take turns, so that other work on
the machine affects them equally. Values are medians, and ratios are computed within a round.

The memory is measured before and after the rounds, and again after 100,000 sends with 64 in flight.
"""

import argparse
import time
from contextlib import ExitStack
from statistics import median
from typing import Final

import trio

from bench.checkouts import Side, checkouts, in_turn, run_cluster
from bench.cluster import create_topic
from bench.load import FIRST_OPAQUE, BrokerConnection, numbered_send, send_all, send_paced
from bench.measure import percentile
from bench.report import P50, P99, RATE, RATIO, number, share
from bench.runner import Benchmark, Run, count
from dledger_py.admin import Admin

ROUND_S: Final = 3.0
LOADED_SENDS: Final = 100_000
TOPIC: Final = "Paced"
SENDS: Final = [numbered_send(TOPIC, body=bytes(1024), queue_id=n) for n in range(4)]
IDS_PER_ROUND: Final = 10_000_000  # Messages with the same id would be dropped as duplicates.


def measure(run: Run) -> None:
    table = run.report.table(
        "CPU time at a fixed rate",
        *("Flush", "Checkout", RATE, share("Leader's share of a core", 1), RATIO),
        *(share("Follower's share", 1), number("Leader's CPU", "µs/send"), P50, P99),
        share("Leader's share by round"),
    )
    memory = run.report.table(
        "Resident memory of each member, starting with the leader",
        *("Flush", "Checkout", number("Idle", "MB"), number("After the rounds", "MB")),
        number("After full load", "MB"),
    )
    for flush in run.policies:
        with ExitStack() as stack:
            sides = [
                stack.enter_context(run_cluster(checkout, flush, run.new_directory()))
                for checkout in checkouts(run)
            ]
            idle_mb = [side.memory_mb() for side in sides]
            for side in sides:
                trio.run(create_topic, Admin(side.namesrv), side.leader, TOPIC, len(SENDS))
            results: list[list[tuple[float, ...]]] = [[] for _ in sides]
            for n in range(run.rounds + 1):
                for side, rounds in in_turn(list(zip(sides, results, strict=True)), n):
                    rounds.append(_run_round(run, side, FIRST_OPAQUE + (n + 1) * IDS_PER_ROUND))
            for side, (_, *rounds), before_mb in zip(sides, results, idle_mb, strict=True):
                rate, leader, *others = map(median, zip(*rounds, strict=True))
                pairs = zip(rounds, results[0][1:], strict=True)
                ratio = median(ours[1] / baseline[1] for ours, baseline in pairs)
                table.add(flush, side.name, rate, leader, ratio, *others, [r[1] for r in rounds])
                paced_mb = side.memory_mb()
                send_all(side.leader, SENDS, run.scaled(LOADED_SENDS), 64)
                memory.add(flush, side.name, before_mb, paced_mb, side.memory_mb())


def _run_round(run: Run, side: Side, first_id: int) -> tuple[float, ...]:
    """Return the rate, the leader's and a follower's share, the cost per send, p50 and p99."""
    rate_per_s = run.options.rate
    sends = run.scaled(ROUND_S * rate_per_s, minimum=rate_per_s // 2 + 1)
    with BrokerConnection(side.leader) as connection:
        before, start_s = side.cpu_seconds(), time.monotonic()
        latencies_s = send_paced(connection, SENDS, range(first_id, first_id + sends), rate_per_s)
        leader_s, follower_s = (b - a for a, b in zip(before, side.cpu_seconds(), strict=True))
        seconds = time.monotonic() - start_s
    p50_ms, p99_ms = (1000 * percentile(latencies_s, fraction) for fraction in (0.5, 0.99))
    cost_us = leader_s / sends * 1e6
    return sends / seconds, leader_s / seconds, follower_s / seconds, cost_us, p50_ms, p99_ms


def _add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rate", type=count, default=500, help="the sends per second")


BENCHMARK: Final = Benchmark(
    name="cpu",
    description=__doc__,
    measure=measure,
    flush="both",
    rounds=5,
    can_compare=True,
    add_options=_add_options,
)

if __name__ == "__main__":
    BENCHMARK.main()
