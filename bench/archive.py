"""`python -m bench.archive`: measure the cost of the archive against its goals.

    python -m bench.archive                        # all four loads, in about ten minutes
    python -m bench.archive history --gb 1 10      # the goal's sizes; needs 35 GB of free space
    python -m bench.archive downloads --queues 16  # needs SeaweedFS, on PATH or in $WEED
    python -m bench.archive --set archive.bucket=… # more settings for the archiving cluster

docs/performance.md describes the method.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from pathlib import Path
from statistics import mean, median
from typing import Final

import trio
from attrs import frozen

from bench.errors import PeerMissing
from bench.measure import anonymous_mb, rss_mb
from bench.peers.workloads import build_generator
from bench.replay import MESSAGES, REPLAYS, CountingRelay, Replay
from bench.scale import START_TIMEOUT_S, Bench, Row, for_all_nodes, log_size_bytes
from dledger_py.admin import retention
from dledger_py.client import connect
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.local import LocalCluster
from dledger_py.runtime import logs
from toolchain.children import ChildFailed, wait_until
from toolchain.seaweed import HOST, open_seaweed

TOPIC: Final = "History"
QUEUES: Final = 4
BODY_BYTES: Final = 1024
SEGMENT_BYTES: Final = 16 << 20
LOG_BYTES: Final = 2 * SEGMENT_BYTES
"""The log's limit. It is small, so that nearly everything that is sent is archived."""
TRIMMED_BYTES: Final = LOG_BYTES + 2 * SEGMENT_BYTES  # The size of a log that has caught up.

ROUND_MESSAGES: Final = 100_000  # A round must be longer than it takes to write one chunk.
WARM_UP_ROUNDS: Final = 2
FILL_STEP_MESSAGES: Final = 500_000
RESTARTS: Final = 3
QUEUE_COUNTS: Final = (1, 4, 16, 64, 256)  # The topics whose downloads are counted.


@frozen(kw_only=True)
class Run:
    """The options and the resources of one run."""

    options: argparse.Namespace
    generator: Path

    @asynccontextmanager
    async def cluster(self, *, log_bytes: int, rule: str = "") -> AsyncIterator[Bench]:
        """Run three members with the topic, which is archived if it has a rule."""
        with tempfile.TemporaryDirectory(prefix="dledger-", dir=self.options.scratch) as folder:
            settings = {
                "retention_bytes": str(log_bytes),
                "ledger.segment_size_bytes": str(SEGMENT_BYTES),
                "ledger.election_timeout_ms": "3000",  # A paused cluster should keep its leader.
            }
            if rule:
                settings |= dict(setting.partition("=")[::2] for setting in self.options.set)
            if "archive.bucket" in settings:
                settings["cluster_id"] = Path(folder).name  # Clusters must not share objects.
            cluster = LocalCluster(Path(folder), flush=self.options.flush, settings=settings)
            async with cluster.running():
                bench = Bench(cluster=cluster, generator=self.generator)
                try:
                    await _create_topic(cluster, rule)
                    yield bench
                finally:
                    with trio.CancelScope(shield=True):
                        await for_all_nodes(bench, cluster.kill)

    def archiving_cluster(self) -> AbstractAsyncContextManager[Bench]:
        return self.cluster(log_bytes=LOG_BYTES, rule="+reserve.mode=forever")


async def sends(run: Run) -> None:
    """Compare sends to a topic that is archived with sends to one that is only trimmed."""
    async with run.cluster(log_bytes=LOG_BYTES) as plain, run.archiving_cluster() as archiving:

        async def send(bench: Bench) -> Row:
            args = ("--in-flight", 64, "--queues", QUEUES)
            row = await bench.cost(TOPIC, *args, count=ROUND_MESSAGES)
            return row | {"log_mb": log_size_bytes(bench.cluster) / 1e6}

        await _alternate((plain, archiving), send, WARM_UP_ROUNDS)
        results = await _alternate((plain, archiving), send, run.options.rounds)
    p99s_ms = [mean(row["p99_ms"] for row in rows) for rows in results]
    for title, rows, p99_ms in zip(("not archived", "archived"), results, p99s_ms, strict=True):
        _report(
            f"sends, {title}: {_rate(rows):,.0f}/s  p99 {p99_ms:.1f} ms  "
            f"max {max(row['max_ms'] for row in rows):.0f} ms  "
            f"{mean(row['cost_us'] for row in rows):.0f} µs per message  "
            f"log after each round {' '.join(format(row['log_mb'], '.0f') for row in rows)} MB"
        )
    ratio = _rate(results[1]) / _rate(results[0])
    _judge(f"the rate is {ratio:.0%} (goal: at least 80%)", is_met=ratio >= 0.8)
    ratio = p99s_ms[1] / p99s_ms[0]
    _judge(f"p99 is {ratio:.2f} times as long (goal: at most 2)", is_met=ratio <= 2)


async def reads(run: Run) -> None:
    """Compare reading the same messages from the archive and from the log."""
    async with run.cluster(log_bytes=0) as plain, run.archiving_cluster() as archiving:
        for bench in (plain, archiving):
            await _fill(bench, ROUND_MESSAGES + TRIMMED_BYTES // BODY_BYTES)
        await _wait_trimmed(archiving)
        drain = partial(_drain, count=ROUND_MESSAGES)
        results = await _alternate((plain, archiving), drain, run.options.rounds)
    log_rate, archive_rate = map(_rate, results)
    _report(f"reads: {log_rate:,.0f}/s from the log, {archive_rate:,.0f}/s from the archive")
    ratio = archive_rate / log_rate
    _judge(f"the rate is {ratio:.0%} (goal: at least 50%)", is_met=ratio >= 0.5)


async def history(run: Run) -> None:
    """Compare the memory and the start time of one cluster at two sizes of its history."""
    figures, stored = [], 0
    async with run.archiving_cluster() as bench:
        for size_gb in run.options.gb:
            while (missing := int(size_gb * 1e9 / BODY_BYTES) - stored) > 0:
                await _fill(bench, count := min(missing, FILL_STEP_MESSAGES))
                await _wait_trimmed(bench)
                stored += count
            starts_s = [await _restart(bench) for _ in range(RESTARTS)]
            await _drain(bench, stored - stored % QUEUES)
            figures.append((median(starts_s), max(map(rss_mb, bench.pids))))
            _report(f"{size_gb:g} GB: start {median(starts_s):.2f} s  RSS {bench.memory()}")
    for name, small, large in zip(("the start time", "memory"), *figures, strict=True):
        growth = large / small - 1
        _judge(f"{name} changes by {growth:+.0%} (goal: at most +20%)", is_met=growth <= 0.2)


async def downloads(run: Run) -> None:
    """Count the bytes and the requests with which one member replays a topic from a bucket."""
    if not shutil.which(os.environ.get("WEED", "weed")):
        _report("downloads: skipped, because SeaweedFS was not found (set WEED)")
        return
    with tempfile.TemporaryDirectory(prefix="dledger-", dir=run.options.scratch) as folder:
        async with open_seaweed(Path(folder, "seaweed")) as seaweed, trio.open_nursery() as nursery:
            relay = CountingRelay(seaweed.ports["s3.port"])
            listeners = await trio.open_tcp_listeners(0, host=HOST)
            nursery.start_soon(trio.serve_listeners, relay.serve, listeners)
            endpoint = f"http://{HOST}:{listeners[0].socket.getsockname()[1]}"
            bucket = seaweed.settings | {"endpoint": endpoint}
            ratios = []
            for queues in run.options.queues:
                settings = {f"archive.{key}": value for key, value in bucket.items()} | {
                    "cluster_id": f"queues-{queues}",
                    "retention_bytes": str(LOG_BYTES),
                }
                directory = Path(folder, str(queues))
                cluster = LocalCluster(directory, nodes=1, flush="async", settings=settings)
                async with cluster.running():
                    bench = Bench(cluster=cluster, generator=run.generator)
                    ratios += await _count_downloads(bench, relay, queues)
            nursery.cancel_scope.cancel()
    ratio = max(ratios)
    _judge(f"at most {ratio:.2f} times the data (goal: at most 1.5)", is_met=ratio <= 1.5)


async def _count_downloads(bench: Bench, relay: CountingRelay, queues: int) -> list[float]:
    """Archive a topic, and return how many times its size each replay downloads."""
    cluster, (node,) = bench.cluster, bench.cluster.members

    @asynccontextmanager
    async def open_replay() -> AsyncIterator[Replay]:
        await cluster.wait_leader(timeout_s=START_TIMEOUT_S)
        host, _, port = cluster.members[node].address.rpartition(":")
        async with (
            connect(cluster.namesrv_address) as client,
            open_connection(host, int(port)) as connection,
        ):
            yield Replay(client=client, connection=connection, topic=TOPIC, queues=queues)

    async def is_archived() -> bool:
        await bench.load("send", "Filler", "--body-bytes", 16 << 10, "--count", 1024)
        return await stored("archive_messages") == MESSAGES

    async def stored(name: str) -> int:
        return int(getattr((await retention.status(cluster.admin(), TOPIC))[0].storage, name))

    await _create_topic(cluster, "+reserve.mode=forever", queues)
    async with open_replay() as replay:
        await replay.fill(bytes(BODY_BYTES))
    await wait_until(is_archived, what="archiving", explain=str, timeout_s=START_TIMEOUT_S)
    data_bytes, ratios = await stored("archive_bytes"), []
    for name, consume in REPLAYS.items():
        await _restart(bench)  # This empties the cache.
        async with open_replay() as replay:
            relay.requests = relay.received_bytes = 0
            await consume(replay)
        ratios.append(relay.received_bytes / data_bytes)
        _report(
            f"{queues} queues, {name}: {ratios[-1]:.2f} times {data_bytes / 2**20:.0f} MiB "
            f"in {relay.requests:,} requests  RSS {bench.memory()}, "
            f"of which {anonymous_mb(bench.pids[0]):.0f} MB are not mapped files"
        )
    return ratios


async def _create_topic(cluster: LocalCluster, rule: str, queues: int = QUEUES) -> None:
    async def is_created() -> bool:
        try:  # A rule is rejected until the group has raised its feature level.
            await cluster.admin().update_topic(
                TOPIC, read_queues=queues, write_queues=queues, attributes=rule
            )
        except ClientError:
            return False
        return True

    await cluster.wait_leader(timeout_s=START_TIMEOUT_S)
    await wait_until(is_created, what="creating the topic", explain=str, timeout_s=60)


async def _alternate(
    benches: Sequence[Bench], load: Callable[[Bench], Awaitable[Row]], rounds: int
) -> list[list[Row]]:
    """Load the clusters in turn. The other one is paused, so each pays for its background work."""
    results: list[list[Row]] = [[] for _ in benches]
    for bench in benches:
        bench.pause()
    for _ in range(rounds):
        for bench, rows in zip(benches, results, strict=True):
            bench.resume()
            rows.append(await load(bench))
            bench.pause()
    return results


async def _fill(bench: Bench, count: int) -> None:
    args = ("--body-bytes", BODY_BYTES, "--batch", 64, "--in-flight", 8, "--queues", QUEUES)
    await bench.load("send", TOPIC, *args, "--prepared", "--count", count)


async def _drain(bench: Bench, count: int) -> Row:
    return await bench.load("drain", TOPIC, "--queues", QUEUES, "--count", count)


async def _wait_trimmed(bench: Bench) -> None:
    async def is_trimmed() -> bool:
        return log_size_bytes(bench.cluster) <= TRIMMED_BYTES

    await wait_until(is_trimmed, what="waiting for a trim", explain=str, timeout_s=START_TIMEOUT_S)


async def _restart(bench: Bench) -> float:
    """Restart the members one at a time, and return the mean time until one is ready."""
    times_s = []
    for node in bench.cluster.members:
        await bench.cluster.stop(node)
        start_s = trio.current_time()
        await bench.cluster.start(node)
        times_s.append(trio.current_time() - start_s)
    return mean(times_s)


def _rate(rows: Sequence[Row]) -> float:
    """Return the rate over all rounds, which have the same number of messages."""
    return len(rows) / sum(1 / float(row["per_s"]) for row in rows)


def _judge(result: str, *, is_met: bool) -> None:
    _report(f"  {'met' if is_met else 'MISSED'}: {result}")


def _report(line: str) -> None:
    print(line, flush=True)


LOADS: Final = {"sends": sends, "reads": reads, "history": history, "downloads": downloads}


def main() -> int:
    """Run the benchmarks. Return 1 if a load fails, or 2 if the generator cannot be built."""
    parser = argparse.ArgumentParser(
        prog="bench.archive", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("load", nargs="?", choices=LOADS, help="the only load to run")
    parser.add_argument("--flush", choices=("sync", "async"), default="sync")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--gb", type=float, nargs=2, default=(0.1, 1.0), help="the history's sizes")
    parser.add_argument("--queues", type=int, nargs="+", choices=QUEUE_COUNTS, default=QUEUE_COUNTS)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument("--scratch", type=Path, help="the directory for the members' data")
    options = parser.parse_args()
    if options.rounds < 1 or not 0.001 <= options.gb[0] < options.gb[1]:
        parser.error("expected at least one round, and two ascending sizes of at least 0.001 GB")
    logs.configure(level="error")
    try:
        run = Run(options=options, generator=build_generator())
    except PeerMissing as error:
        print(f"bench-archive: {error}", file=sys.stderr)
        return 2
    status = 0
    try:
        for name in [options.load] if options.load else LOADS:
            trio.run(LOADS[name], run)
    except* (subprocess.CalledProcessError, ChildFailed) as errors:
        for failure in errors.exceptions:
            reason = getattr(failure, "stderr", b"").decode().strip() or failure
            print(f"bench-archive: {reason}", file=sys.stderr)
        status = 1
    return status


if __name__ == "__main__":
    raise SystemExit(main())
