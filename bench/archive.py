"""Measure the cost of the archive against its goals.

`sends` and `reads` alternate between a cluster that archives its topic and one that does not. The
other cluster is paused meanwhile. `history` restarts one cluster at two sizes of its history, and
`downloads` counts what one member downloads from SeaweedFS. The manual has the details.
"""

import argparse
import os
import secrets
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from statistics import mean, median
from typing import Final

import trio

from bench import versus
from bench.checkouts import checkouts
from bench.cluster import TIMEOUT_S, Bench, Row, open_bench
from bench.measure import anonymous_mb
from bench.replay import MESSAGES, REPLAYS, CountingRelay, Replay
from bench.runner import Benchmark, Run, positive
from dledger_py.admin import retention
from dledger_py.client import connect
from dledger_py.client.transport.connection import open_connection
from toolchain.children import wait_until
from toolchain.seaweed import HOST, open_seaweed

TOPIC: Final = "History"
QUEUES: Final = 4
RULE: Final = "+reserve.mode=forever"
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


@asynccontextmanager
async def _open_cluster(
    run: Run, *, log_bytes: int = LOG_BYTES, rule: str = ""
) -> AsyncIterator[Bench]:
    """Run three members with the topic, which is archived if it has a rule."""
    settings = {
        "retention_bytes": str(log_bytes),
        "keep_unfinished": "false",
        "ledger.segment_size_bytes": str(SEGMENT_BYTES),
        "ledger.election_timeout_ms": "3000",  # A paused cluster should keep its leader.
    }
    if rule:
        settings |= dict(setting.partition("=")[::2] for setting in run.options.set)
    if "archive.bucket" in settings:
        settings["cluster_id"] = f"bench-{secrets.token_hex(4)}"  # Clusters must not share objects.
    async with open_bench(run, settings=settings) as bench:
        await bench.create_topic(TOPIC, queues=QUEUES, attributes=rule)
        yield bench


async def sends(run: Run) -> None:
    """Compare sends to a topic that is archived with sends to one that is only trimmed."""
    async with _open_cluster(run) as plain, _open_cluster(run, rule=RULE) as archiving:

        async def send(bench: Bench) -> Row:
            args = ("--in-flight", 64, "--queues", QUEUES)
            row = await bench.cost(TOPIC, *args, count=run.scaled(ROUND_MESSAGES, minimum=4_000))
            return row | {"log_mb": bench.log_size_bytes() / 1e6}

        await _alternate((plain, archiving), send, WARM_UP_ROUNDS)
        results = await _alternate((plain, archiving), send, run.rounds)
    p99s_ms = [mean(row["p99_ms"] for row in rows) for rows in results]
    table = run.report.table(
        "Sends",
        "Topic | Rate (messages/s) | p99 (ms) | Longest (ms) | CPU time (µs)"
        " | Log after each round (MB)",
    )
    for title, rows, p99_ms in zip(("not archived", "archived"), results, p99s_ms, strict=True):
        table.add(
            *(title, _rate(rows), p99_ms, max(row["max_ms"] for row in rows)),
            *(mean(row["cost_us"] for row in rows), [row["log_mb"] for row in rows]),
        )
    ratio = _rate(results[1]) / _rate(results[0])
    run.report.goal(
        "rate of archived sends", f"{ratio:.0%}", goal="at least 80%", is_met=ratio >= 0.8
    )
    ratio = p99s_ms[1] / p99s_ms[0]
    run.report.goal(
        "p99 of archived sends", f"{ratio:.2f} times", goal="at most 2", is_met=ratio <= 2
    )


async def reads(run: Run) -> None:
    """Compare reading the same messages from the archive and from the log."""
    count = QUEUES * run.scaled(ROUND_MESSAGES // QUEUES)
    async with _open_cluster(run, log_bytes=0) as plain, _open_cluster(run, rule=RULE) as archiving:
        for bench in (plain, archiving):
            await _fill(bench, count + TRIMMED_BYTES // BODY_BYTES)
        await _wait_trimmed(archiving)
        drain = partial(_drain, count=count)
        results = await _alternate((plain, archiving), drain, run.rounds)
    log_rate, archive_rate = map(_rate, results)
    table = run.report.table("Reads", "Source | Rate (messages/s)")
    table.add("log", log_rate)
    table.add("archive", archive_rate)
    ratio = archive_rate / log_rate
    run.report.goal(
        "rate of archived reads", f"{ratio:.0%}", goal="at least 50%", is_met=ratio >= 0.5
    )


async def history(run: Run) -> None:
    """Compare the memory and the start time of one cluster at two sizes of its history."""
    table = run.report.table("History", "Size (GB) | Start (s) | Resident memory (MB)")
    figures, stored = [], 0
    async with _open_cluster(run, rule=RULE) as bench:
        for size_gb in sorted(max(0.001, size * run.scale) for size in run.options.gb):
            while (missing := int(size_gb * 1e9 / BODY_BYTES) - stored) > 0:
                await _fill(bench, count := min(missing, FILL_STEP_MESSAGES))
                await _wait_trimmed(bench)
                stored += count
            starts_s = [await _restart(bench) for _ in range(run.scaled(RESTARTS))]
            await _drain(bench, stored - stored % QUEUES)
            figures.append((median(starts_s), max(bench.memory_mb())))
            table.add(size_gb, median(starts_s), bench.memory_mb())
            table.show_progress()
    for name, small, large in zip(("start time", "memory"), *figures, strict=True):
        growth = large / small - 1
        run.report.goal(
            f"growth of the {name}", f"{growth:+.0%}", goal="at most +20%", is_met=growth <= 0.2
        )


async def downloads(run: Run) -> None:
    """Count the bytes and the requests with which one member replays a topic from a bucket."""
    if not shutil.which(os.environ.get("WEED", "weed")):
        run.report.skipped.append("downloads, because SeaweedFS was not found (set WEED)")
        return
    async with open_seaweed(run.scratch / "seaweed") as seaweed, trio.open_nursery() as nursery:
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
                "keep_unfinished": "false",
            }
            async with open_bench(run, nodes=1, flush="async", settings=settings) as bench:
                ratios += await _count_downloads(run, bench, relay, queues)
        nursery.cancel_scope.cancel()
    ratio = max(ratios)
    run.report.goal(
        "downloads", f"{ratio:.2f} times the data", goal="at most 1.5", is_met=ratio <= 1.5
    )


async def _count_downloads(
    run: Run, bench: Bench, relay: CountingRelay, queues: int
) -> list[float]:
    """Archive a topic, and return how many times its size each replay downloads."""
    cluster = bench.cluster
    table = run.report.table(
        "Downloads by one member with asynchronous flush",
        "Queues | Replay | Data (MiB) | Downloaded (times) | Requests | Resident memory (MB)"
        " | Without mapped files (MB)",
    )

    @asynccontextmanager
    async def open_replay() -> AsyncIterator[Replay]:
        host, _, port = (await bench.leader()).rpartition(":")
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

    await bench.create_topic(TOPIC, queues=queues, attributes=RULE)
    async with open_replay() as replay:
        await replay.fill(bytes(BODY_BYTES))
    await wait_until(is_archived, what="archiving", explain=str, timeout_s=TIMEOUT_S)
    data_bytes, ratios = await stored("archive_bytes"), []
    for name, consume in REPLAYS.items():
        await _restart(bench)  # This empties the cache.
        async with open_replay() as replay:
            relay.requests = relay.received_bytes = 0
            await consume(replay)
        ratios.append(relay.received_bytes / data_bytes)
        table.add(
            *(queues, name, data_bytes / 2**20, ratios[-1], relay.requests),
            *(bench.memory_mb()[0], anonymous_mb(bench.pids[0])),
        )
        table.show_progress()
    return ratios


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
        return bench.log_size_bytes() <= TRIMMED_BYTES

    await wait_until(is_trimmed, what="waiting for a trim", explain=str, timeout_s=TIMEOUT_S)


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


LOADS: Final = {load.__name__: load for load in (sends, reads, history, downloads)}


def measure(run: Run) -> None:
    if run.baseline:
        versus.compare(run, checkouts(run), versus.KINDS)
    for name in run.loads:
        trio.run(LOADS[name], run)


def _options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--gb", type=positive, nargs=2, default=(0.1, 1.0), help="the two sizes of the history")
    add("--queues", type=int, nargs="+", choices=QUEUE_COUNTS, default=QUEUE_COUNTS)
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="for the archiving cluster")


BENCHMARK = Benchmark(
    "archive",
    __doc__,
    measure,
    flush="sync",
    rounds=5,
    loads=LOADS,
    can_compare=True,
    options=_options,
)

if __name__ == "__main__":
    BENCHMARK.main()
