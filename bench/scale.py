"""Measure the cost of many queues, many connections, a large log and large tables.

The loads use three members, 1 KiB messages, and the C load generator on the same machine. The cost
is the total CPU time of the three members per message. The default load is `queues`.

The machine's speed drifts, so each load alternates with a reference load on a second cluster. The
reference load keeps 64 sends in flight on one connection and one queue. The idle cluster is
paused, so each cluster's background work counts towards its own rounds.

The cost of each round is divided by the mean cost of the reference rounds before and after it. Each
row shows the median, the range and the mean of these ratios. The mean includes rare work such as
snapshots.

The loads `dead-letters`, `consumer-groups` and `idempotency-keys` have no reference load and need
no generator. Run them with `--scale 0.1` too, to see how each step grows. Their memory figures
exclude mapped files, and a member's memory is measured at the end of the step.
"""

import argparse
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from statistics import mean, median
from typing import Final

import trio
from attrs import define, field

from bench.cluster import QUEUES_PER_TOPIC, Bench, Row, open_bench
from bench.large_tables import consumer_groups, dead_letters, idempotency_keys
from bench.report import print_progress
from bench.runner import Benchmark, Run, positive, positive_int
from dledger_py.broker.settings.config import LedgerSettings
from dledger_py.ledger.persistence import snapshotter

QUEUES: Final = 10_000
CONNECTIONS: Final = (64, 500, 2_000)
ONE_QUEUE: Final = ("--in-flight", 64, "--queues", 1)

ROUND_SENDS: Final = 25_000
"""The number of sends in one round.

A round takes about a second of CPU time, which is long compared with the kernel's 10 ms accounting
ticks. Nine rounds write enough data to trigger one snapshot.
"""

REFERENCE_SENDS: Final = 12_000
SENDS_MIN: Final = 4_000
SNAPSHOT_ROUNDS_MAX: Final = 30

FILL_STEP_BYTES: Final = 1 << 30
FILL_REQUEST_BYTES: Final = 256 << 10
FILL_FAILURES_MAX: Final = 20


@define
class Comparison:
    """Applies load alternately to a cluster under test and to a reference cluster.

    The reference cluster is paused while it is idle.
    """

    run: Run
    bench: Bench
    reference: Bench
    _rows: list[Row] = field(factory=list, init=False)
    _reference_us: float = field(default=0.0, init=False)

    async def load(self, topic: str, *args: object, rounds: int, count: int = ROUND_SENDS) -> None:
        count = self.run.scaled(count, minimum=SENDS_MIN)
        for _ in range(self.run.scaled(rounds)):
            before_us = self._reference_us if self._rows else await self._run_reference()
            row = await self.bench.cost(topic, *args, count=count)
            self._reference_us = await self._run_reference()
            row["ratio"] = row["cost_us"] / mean((before_us, self._reference_us))
            self._rows.append(row)

    def report(self, title: str) -> None:
        """Add a row that summarises the rounds since the last report."""
        rows, self._rows = self._rows, []
        columns = {key: [row[key] for row in rows] for key in rows[0]}
        ratios = columns["ratio"]
        table = self.run.report.table(
            "Cost relative to the reference load",
            "Load | Median | Least | Most | Mean | Rounds | CPU time (µs) | Rate (messages/s)"
            " | p50 (ms) | p99 (ms) | Longest (ms) | Resident memory (MB)",
        )
        table.add(
            *(title, median(ratios), min(ratios), max(ratios), mean(ratios), len(rows)),
            *(median(columns[key]) for key in ("cost_us", "per_s", "p50_ms", "p99_ms")),
            *(max(columns["max_ms"]), self.bench.memory_mb()),
        )
        table.show_progress()

    async def _run_reference(self) -> float:
        self.bench.pause()
        self.reference.resume()
        count = self.run.scaled(REFERENCE_SENDS, minimum=SENDS_MIN)
        row = await self.reference.cost("One", *ONE_QUEUE, count=count)
        self.reference.pause()
        self.bench.resume()
        return float(row["cost_us"])


@asynccontextmanager
async def _open_comparison(run: Run, bench: Bench) -> AsyncIterator[Comparison]:
    async with open_bench(run) as reference:
        for target in (bench, reference):
            await target.load("send", "One", *ONE_QUEUE, "--count", run.scaled(REFERENCE_SENDS))
        reference.pause()
        try:
            yield Comparison(run, bench, reference)
        finally:
            bench.resume()
            reference.resume()


async def queues(run: Run, bench: Bench) -> None:
    """Spread the same load over more and more queues. The queue files are created in advance."""
    total = await _prepare_queues(run, bench)
    # Restart the nodes. A shutdown writes all queue files, which is the fastest way to create them.
    await bench.on_all_members(bench.cluster.stop)
    await bench.on_all_members(bench.cluster.start)
    await bench.load("send", "Many", *_spread_args(total), "--prepared", "--count", total)
    async with _open_comparison(run, bench) as comparison:
        # The third run writes enough to include a snapshot, however quickly its entries apply.
        for count, rounds, sends in (
            (min(100, total), 5, 18_000),
            (min(1_000, total), 5, 18_000),
            (total, 9, ROUND_SENDS),
        ):
            await comparison.load("Many", *_spread_args(count), rounds=rounds, count=sends)
            comparison.report(f"{count:,} queues")


async def snapshot(run: Run, bench: Bench) -> None:
    """Send to one queue while the first snapshot creates the files of 10,000 other queues."""
    total = await _prepare_queues(run, bench)
    async with _open_comparison(run, bench) as comparison:
        await _fill(bench, LedgerSettings().snapshot_every_bytes, run.options.fill_bytes)
        for _ in range(SNAPSHOT_ROUNDS_MAX):
            await comparison.load("One", *ONE_QUEUE, rounds=1, count=3 * ROUND_SENDS)
            folders = (bench.cluster.directory / node for node in bench.cluster.members)
            if all(any((folder / snapshotter.SNAPSHOTS_DIRECTORY).iterdir()) for folder in folders):
                break
        comparison.report(f"one queue, during the first snapshot of {total:,}")


async def _prepare_queues(run: Run, bench: Bench) -> int:
    """Create the topics, send a message to each queue, and return the number of queues."""
    topics = run.scaled(QUEUES // QUEUES_PER_TOPIC, minimum=2)
    await bench.create_topics("Many", topics)
    total = topics * QUEUES_PER_TOPIC
    await bench.load("send", "Many", *_spread_args(total), "--prepared", "--count", total)
    return total


def _spread_args(queues: int) -> tuple[object, ...]:
    """Return the generator's arguments for this many queues. Messages rotate through the topics."""
    return "--in-flight", 64, "--topics", queues // QUEUES_PER_TOPIC, "--queues", QUEUES_PER_TOPIC


async def connections(run: Run, bench: Bench) -> None:
    """Measure an increasing number of connections, each with one send in flight."""
    async with _open_comparison(run, bench) as comparison:
        for count in CONNECTIONS:
            args = ("--connections", count, "--in-flight", 1, "--queues", 1, "--warm", 2 * count)
            await comparison.load("One", *args, rounds=7)
            comparison.report(f"{count:,} connections")


async def log(run: Run, bench: Bench) -> None:
    """Fill the log, and time a restart of all servers after SIGKILL and after a clean shutdown."""
    cluster, size_gib = bench.cluster, run.options.gib * run.scale
    await _fill(bench, int(size_gib * 2**30), run.options.fill_bytes)
    async with _open_comparison(run, bench) as comparison:
        await comparison.load("One", *ONE_QUEUE, rounds=9)
        comparison.report(f"{size_gib:g} GiB of log")
    for description, stop_node in (("kill -9", cluster.kill), ("a clean shutdown", cluster.stop)):
        await bench.on_all_members(stop_node)
        start_s = trio.current_time()
        await bench.on_all_members(cluster.start)
        serving_s = trio.current_time() - start_s
        await bench.load("send", "Log", "--count", 1)
        run.report.table(
            "Restart of all members",
            "After | All ready (s) | First send (s) | Resident memory (MB)",
        ).add(description, serving_s, trio.current_time() - start_s, bench.memory_mb())


async def _fill(bench: Bench, target_bytes: int, body_bytes: int) -> None:
    failures = 0
    batch = max(1, min(128, FILL_REQUEST_BYTES // body_bytes))
    while (size := bench.log_size_bytes()) < target_bytes:
        count = min(FILL_STEP_BYTES, target_bytes - size) // body_bytes + 1
        args = ("--body-bytes", body_bytes, "--batch", batch, "--in-flight", 8, "--count", count)
        try:
            await bench.load("send", "Log", *args)
        except subprocess.CalledProcessError as error:
            # With three nodes on one disk, the leader sometimes changes. The generator does not
            # reconnect to the new leader.
            failures += 1
            if failures == FILL_FAILURES_MAX:
                raise
            print_progress(f"  aborted: {error.stderr.decode().strip()}")
        print_progress(f"  {bench.log_size_bytes() / 2**30:.1f} GiB on each node")


async def soak(run: Run, bench: Bench) -> None:
    """Send and consume messages at a constant rate for the given number of minutes."""
    args = ("--rate", run.options.rate, "--body-bytes", 1024, "--queues", QUEUES_PER_TOPIC)
    table = run.report.table(
        "Soak", "Minute | Resident memory (MB) | p50 (ms) | p99 (ms) | Log (GiB) | Aborted by"
    )
    table.add(0, bench.memory_mb(), None, None, None, None)
    seconds = run.scaled(60)
    for step in range(1, run.options.minutes + 1):
        # Use a new consumer and new connections every minute, as a real deployment would.
        try:
            row = await bench.load("e2e", "Soak", *args, "--seconds", seconds)
        except subprocess.CalledProcessError as error:
            # If the machine stalls for a second, the leader changes. The generator does not
            # reconnect to the new leader.
            row = {"error": error.stderr.decode().strip()}
        table.add(
            *(step * seconds / 60, bench.memory_mb(), row.get("p50_ms"), row.get("p99_ms")),
            *(bench.log_size_bytes() / 2**30, row.get("error")),
        )
        table.show_progress()


LOADS: Final = {load.__name__: load for load in (queues, snapshot, connections, log, soak)} | {
    "dead-letters": dead_letters,
    "consumer-groups": consumer_groups,
    "idempotency-keys": idempotency_keys,
}


async def measure(run: Run) -> None:
    for name in run.options.loads or ["queues"]:
        async with open_bench(run) as bench:
            await LOADS[name](run, bench)


def _options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--gib", type=positive, default=10.0, help="the log size on each node")
    add("--fill-bytes", type=positive_int, default=16384, help="the body size that fills the log")
    add("--minutes", type=positive_int, default=60, help="the duration of the soak")
    add("--rate", type=positive_int, default=500, help="messages per second during the soak")


BENCHMARK = Benchmark("scale", __doc__, measure, flush="async", loads=LOADS, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
