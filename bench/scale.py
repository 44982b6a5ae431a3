"""`python -m bench.scale`: measure the cost of many queues, many connections and a large log.

    python -m bench.scale queues              # 64 in flight over 100 … 10,000 queues
    python -m bench.scale snapshot            # one queue, during the first snapshot of 10,000
    python -m bench.scale connections         # one send in flight on 64 … 2,000 connections
    python -m bench.scale log --gib 10        # send cost and restart times with a 10 GiB log
    python -m bench.scale soak --minutes 60   # memory of each node, minute by minute

The benchmarks use a local three-node cluster, asynchronous flush (unless `--flush sync` is given),
1 KiB messages, and the load generator of `bench.peers` on the same machine. The cost is measured as
the total CPU time of the three nodes per message.

The machine's speed drifts, so each load alternates with a reference load on a second cluster. The
reference load keeps 64 sends in flight on one connection and one queue. The idle cluster is
paused, so each cluster's background work counts towards its own rounds.

The cost of each round is divided by the mean cost of the reference rounds before and after it. Each
output line shows the median, the range and the mean of these ratios. The mean includes rare work
such as snapshots.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from statistics import mean, median
from typing import Any, Final

import trio
from attrs import define, field, frozen

from bench.errors import PeerMissing
from bench.measure import rss_mb, sample_usage, start_sample, usage_between
from bench.peers.workloads import build_generator
from dledger_py.broker.settings.config import LedgerSettings
from dledger_py.cluster.local import LocalCluster
from dledger_py.ledger import snapshotter
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.topics import CreateTopics, TopicConfig, TopicConfigs
from dledger_py.runtime import logs

QUEUES: Final = 10_000
QUEUES_PER_TOPIC: Final = 4
TOPICS_PER_REQUEST: Final = 500
CONNECTIONS: Final = (64, 500, 2_000)
ONE_QUEUE: Final = ("--in-flight", 64, "--queues", 1)

ROUND_SENDS: Final = 25_000
"""The number of sends in one round.

A round takes about a second of CPU time, which is long compared with the kernel's 10 ms accounting
ticks. Nine rounds write enough data to trigger one snapshot.
"""

REFERENCE_SENDS: Final = 12_000
SAMPLE_INTERVAL_S: Final = 0.02
SNAPSHOT_ROUNDS_MAX: Final = 30

FILL_STEP_BYTES: Final = 1 << 30
FILL_REQUEST_BYTES: Final = 256 << 10
FILL_FAILURES_MAX: Final = 20

START_TIMEOUT_S: Final = 600.0

Row = dict[str, Any]


@frozen(kw_only=True)
class Bench:
    """A cluster under load."""

    cluster: LocalCluster
    generator: Path

    async def load(self, kind: str, topic: str, *args: object) -> Row:
        """Run the generator against the leader. Raise CalledProcessError if it fails."""
        leader = await self.cluster.wait_leader(timeout_s=START_TIMEOUT_S)
        command = [str(self.generator), kind, "--dialect", "remoting", "--topic", topic]
        command += ["--address", self.cluster.members[leader].address, *map(str, args)]
        completed = await trio.run_process(command, capture_stdout=True, capture_stderr=True)
        row: Row = json.loads(completed.stdout) if completed.stdout.strip() else {}
        return row

    async def cost(self, topic: str, *args: object, count: int) -> Row:
        """Send to existing topics, and add the CPU time per message to the row as `cost_us`.

        The generator's startup is not included.
        """
        samples = []

        async def sample() -> None:
            while True:
                samples.append(sample_usage(self.pids))
                await trio.sleep(SAMPLE_INTERVAL_S)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(sample)
            args += ("--prepared", "--body-bytes", 1024, "--count", count)
            row = await self.load("send", topic, *args)
            nursery.cancel_scope.cancel()
        samples.append(sample_usage(self.pids))
        usage = usage_between(start_sample(samples, seconds=row["seconds"]), samples[-1], load_s=0)
        return row | {"cost_us": usage.server_cpu_s / usage.seconds * 1e6 / row["per_s"]}

    async def create_topics(self, prefix: str, count: int) -> None:
        """Create topics in batches, because each request makes brokers re-register all topics."""
        await self.cluster.wait_leader()
        queue_count = QUEUES_PER_TOPIC
        configs = tuple(
            TopicConfig(
                topic_name=f"{prefix}-{n}",
                read_queue_nums=queue_count,
                write_queue_nums=queue_count,
            )
            for n in range(count)
        )
        for start in range(0, count, TOPICS_PER_REQUEST):
            body = encode_body(
                TopicConfigs(topic_config_list=configs[start : start + TOPICS_PER_REQUEST])
            )
            await self.cluster.admin().tell_masters(CreateTopics(), None, None, body)

    async def discard(self, node: str) -> None:
        """Kill a node and remove its files. A clean shutdown would write a snapshot first."""
        await self.cluster.kill(node)
        await trio.to_thread.run_sync(shutil.rmtree, self.cluster.directory / node)

    def pause(self) -> None:
        for name in self.cluster.members:
            self.cluster.pause(name)

    def resume(self) -> None:
        for name in self.cluster.members:
            self.cluster.resume(name)

    def has_snapshots(self) -> bool:
        """Check whether every node has written a snapshot."""
        folders = (self.cluster.directory / name for name in self.cluster.members)
        return all(any((folder / snapshotter.SNAPSHOTS_DIRECTORY).iterdir()) for folder in folders)

    @property
    def pids(self) -> Sequence[int]:
        return [member.pid for member in self.cluster.members.values() if member.pid is not None]

    def memory(self) -> str:
        """Return the resident memory of each node as text."""
        return " ".join(f"{rss_mb(pid):.0f}" for pid in self.pids) + " MB"


@define
class Comparison:
    """Applies load alternately to a cluster under test and to a reference cluster.

    The reference cluster is paused while it is idle.
    """

    bench: Bench
    reference: Bench
    _rows: list[Row] = field(factory=list, init=False)
    _reference_us: float = field(default=0.0, init=False)

    async def run(self, topic: str, *args: object, rounds: int, count: int = ROUND_SENDS) -> None:
        for _ in range(rounds):
            before_us = self._reference_us if self._rows else await self._run_reference()
            row = await self.bench.cost(topic, *args, count=count)
            self._reference_us = await self._run_reference()
            row["ratio"] = row["cost_us"] / mean((before_us, self._reference_us))
            self._rows.append(row)

    def report(self, title: str) -> None:
        """Print a summary of the rounds since the last report."""
        rows, self._rows = self._rows, []
        columns = {key: [row[key] for row in rows] for key in rows[0]}
        ratios = columns["ratio"]
        _print_line(
            f"{title}: {median(ratios):.2f} times the reference ({min(ratios):.2f} to "
            f"{max(ratios):.2f}, mean {mean(ratios):.2f}, {len(rows)} rounds)  "
            f"{median(columns['cost_us']):.0f} µs per message  {median(columns['per_s']):,.0f}/s "
            f" p50 {median(columns['p50_ms']):.2f} ms  p99 {median(columns['p99_ms']):.2f} ms  "
            f"max {max(columns['max_ms']):.0f} ms  RSS {self.bench.memory()}"
        )

    async def _run_reference(self) -> float:
        self.bench.pause()
        self.reference.resume()
        row = await self.reference.cost("One", *ONE_QUEUE, count=REFERENCE_SENDS)
        self.reference.pause()
        self.bench.resume()
        return float(row["cost_us"])


@asynccontextmanager
async def _open_comparison(bench: Bench) -> AsyncIterator[Comparison]:
    cluster = LocalCluster(bench.cluster.directory / "reference", flush=bench.cluster.flush)
    async with cluster.running():
        reference = Bench(cluster=cluster, generator=bench.generator)
        for target in (bench, reference):
            await target.load("send", "One", *ONE_QUEUE, "--count", REFERENCE_SENDS)
        reference.pause()
        try:
            yield Comparison(bench, reference)
        finally:
            bench.resume()
            reference.resume()


async def queues(bench: Bench, _options: argparse.Namespace) -> None:
    """Spread the same load over more and more queues. The queue files are created in advance."""
    await _prepare_queues(bench)
    # Restart the nodes. A shutdown writes all queue files, which is the fastest way to create them.
    await for_all_nodes(bench, bench.cluster.stop)
    await for_all_nodes(bench, bench.cluster.start)
    await bench.load("send", "Many", *_spread_args(QUEUES), "--prepared", "--count", QUEUES)
    async with _open_comparison(bench) as comparison:
        # The first two runs stop just short of a snapshot, so the snapshot happens during the
        # third.
        for count, rounds, sends in (
            (100, 5, 18_000),
            (1_000, 5, 18_000),
            (QUEUES, 9, ROUND_SENDS),
        ):
            await comparison.run("Many", *_spread_args(count), rounds=rounds, count=sends)
            comparison.report(f"{count:,} queues")


async def snapshot(bench: Bench, options: argparse.Namespace) -> None:
    """Send to one queue while the first snapshot creates the files of 10,000 other queues."""
    await _prepare_queues(bench)
    async with _open_comparison(bench) as comparison:
        await _fill(bench, LedgerSettings().snapshot_every_bytes, options.fill_bytes)
        for _ in range(SNAPSHOT_ROUNDS_MAX):
            await comparison.run("One", *ONE_QUEUE, rounds=1, count=3 * ROUND_SENDS)
            if bench.has_snapshots():
                break
        comparison.report(f"one queue, during the first snapshot of {QUEUES:,}")


async def _prepare_queues(bench: Bench) -> None:
    await bench.create_topics("Many", QUEUES // QUEUES_PER_TOPIC)
    await bench.load("send", "Many", *_spread_args(QUEUES), "--prepared", "--count", QUEUES)


def _spread_args(queues: int) -> tuple[object, ...]:
    """Return the generator's arguments for this many queues. Messages rotate through the topics."""
    return "--in-flight", 64, "--topics", queues // QUEUES_PER_TOPIC, "--queues", QUEUES_PER_TOPIC


async def for_all_nodes(bench: Bench, action: Callable[[str], Awaitable[object]]) -> None:
    async with trio.open_nursery() as nursery:
        for name in bench.cluster.members:
            nursery.start_soon(action, name)


async def connections(bench: Bench, _options: argparse.Namespace) -> None:
    """Measure an increasing number of connections, each with one send in flight."""
    async with _open_comparison(bench) as comparison:
        for count in CONNECTIONS:
            args = ("--connections", count, "--in-flight", 1, "--queues", 1, "--warm", 2 * count)
            await comparison.run("One", *args, rounds=7)
            comparison.report(f"{count:,} connections")


async def log(bench: Bench, options: argparse.Namespace) -> None:
    """Fill the log, and time a restart of all servers after SIGKILL and after a clean shutdown."""
    cluster = bench.cluster
    await _fill(bench, int(options.gib * 2**30), options.fill_bytes)
    async with _open_comparison(bench) as comparison:
        await comparison.run("One", *ONE_QUEUE, rounds=9)
        comparison.report(f"{options.gib:g} GiB of log")
    for description, stop_node in (("kill -9", cluster.kill), ("a clean shutdown", cluster.stop)):
        await for_all_nodes(bench, stop_node)
        start_s = trio.current_time()
        await for_all_nodes(bench, cluster.start)
        serving_s = trio.current_time() - start_s
        await bench.load("send", "Log", "--count", 1)
        _print_line(
            f"after {description}: {serving_s:.2f} s until all nodes are ready, "
            f"{trio.current_time() - start_s:.2f} s until a send is acknowledged, RSS "
            f"{bench.memory()}"
        )


async def _fill(bench: Bench, target_bytes: int, body_bytes: int) -> None:
    failures = 0
    batch = max(1, min(128, FILL_REQUEST_BYTES // body_bytes))
    while (size := log_size_bytes(bench.cluster)) < target_bytes:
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
            _print_line(f"  aborted: {error.stderr.decode().strip()}")
        _print_line(
            f"  {log_size_bytes(bench.cluster) / 2**30:.1f} GiB on each node, RSS {bench.memory()}"
        )


async def soak(bench: Bench, options: argparse.Namespace) -> None:
    """Send and consume messages at a constant rate for the given number of minutes."""
    args = ("--rate", options.rate, "--body-bytes", 1024, "--queues", QUEUES_PER_TOPIC)
    _print_line(f"minute {0:>3}: {bench.memory()}")
    for minute in range(1, options.minutes + 1):
        # Use a new consumer and new connections every minute, as a real deployment would.
        try:
            row = await bench.load("e2e", "Soak", *args, "--seconds", 60)
        except subprocess.CalledProcessError as error:
            # If the machine stalls for a second, the leader changes. The generator does not
            # reconnect to the new leader.
            _print_line(
                f"minute {minute:>3}: {bench.memory()}  aborted: {error.stderr.decode().strip()}"
            )
            continue
        _print_line(
            f"minute {minute:>3}: {bench.memory()}  p50 {row['p50_ms']:.2f} ms  "
            f"p99 {row['p99_ms']:.2f} ms  log {log_size_bytes(bench.cluster) / 2**30:.1f} GiB"
        )


RUNS: Final = {
    "queues": queues,
    "snapshot": snapshot,
    "connections": connections,
    "log": log,
    "soak": soak,
}


def main() -> int:
    """Run one benchmark. Return 1 if a load fails, or 2 if the generator cannot be built."""
    parser = argparse.ArgumentParser(
        prog="bench.scale", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("run", choices=RUNS)
    parser.add_argument("--flush", choices=("sync", "async"), default="async")
    parser.add_argument("--gib", type=float, default=10.0, help="the log size on each node")
    parser.add_argument(
        "--fill-bytes", type=int, default=16384, help="the body size used to fill the log"
    )
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--rate", type=int, default=500, help="messages per second during the soak")
    parser.add_argument("--scratch", type=Path, help="the directory for the nodes' data")
    options = parser.parse_args()
    logs.configure(level="error")
    try:
        generator = build_generator()
    except PeerMissing as error:
        print(f"bench-scale: {error}", file=sys.stderr)
        return 2
    status = 0
    try:
        trio.run(_run, options, generator)
    except* subprocess.CalledProcessError as errors:
        for failure in errors.exceptions:
            assert isinstance(failure, subprocess.CalledProcessError)
            print(f"bench-scale: {failure.stderr.decode().strip()}", file=sys.stderr)
        status = 1
    return status


async def _run(options: argparse.Namespace, generator: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="dledger-bench-", dir=options.scratch) as folder:
        cluster = LocalCluster(Path(folder), flush=options.flush, grace_s=START_TIMEOUT_S)
        async with cluster.running():
            bench = Bench(cluster=cluster, generator=generator)
            await RUNS[options.run](bench, options)
            await for_all_nodes(bench, bench.discard)


def log_size_bytes(cluster: LocalCluster) -> int:
    """Return the size of the largest log among the nodes."""
    sizes = dict.fromkeys(cluster.members, 0)
    for node in sizes:
        for segment in (cluster.directory / node).glob("*.log"):
            with suppress(FileNotFoundError):  # The segment has just been trimmed.
                sizes[node] += segment.stat().st_size
    return max(sizes.values())


def _print_line(line: str) -> None:
    print(line, flush=True)


if __name__ == "__main__":
    raise SystemExit(main())
