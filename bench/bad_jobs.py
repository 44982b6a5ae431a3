"""Measure how long healthy messages wait behind troubled ones.

Each load runs against a new group of three members. In `hot-key`, one blocked message group has the
whole backlog before the consumer starts. In `backoff`, every message has failed once, and waits an
hour for its retry. The leader's memory does not include mapped files.
"""

import argparse
import time
from typing import Final

from bench.cluster import open_bench
from bench.measure import anonymous_mb
from bench.runner import Benchmark, Run, positive_int
from dledger_py.client import Client, connect

WAIT_S_MAX: Final = 1.0
TOPIC, GROUP = "Jobs", "workers"
BODY: Final = bytes(100)
BATCH: Final = 1_000
HEALTHY: Final = 20
BACKOFF_S: Final = 3_600


async def behind_hot_key(client: Client, count: int) -> float:
    """Return how long a new consumer needs for the messages behind a blocked message group."""
    for _ in range(count // BATCH):
        await client.send_batch(TOPIC, [BODY] * BATCH, group="hot")
    for n in range(HEALTHY):
        await client.send(TOPIC, b"healthy", group=f"key-{n}")
    started, healthy = time.monotonic(), 0
    async with client.pop_consumer(
        GROUP, TOPIC, ordered=True, order_by="message_group"
    ) as messages:
        async for message in messages:
            if message.body == BODY:
                message.nack(BACKOFF_S)
                continue
            message.ack()
            if (healthy := healthy + 1) == HEALTHY:
                break
        return time.monotonic() - started


async def behind_retries(client: Client, count: int) -> float:
    """Return how long new messages take while all the earlier ones wait for their retry."""
    for _ in range(count // BATCH):
        await client.send_batch(TOPIC, [BODY] * BATCH)
    async with client.pop_consumer(GROUP, TOPIC, concurrency=1_000) as messages:
        for _ in range(count // BATCH * BATCH):
            (await anext(messages)).nack(BACKOFF_S)
        started = time.monotonic()
        await client.send_batch(TOPIC, [b"healthy"] * HEALTHY)
        for _ in range(HEALTHY):
            (await anext(messages)).ack()
        return time.monotonic() - started


LOADS: Final = {"hot-key": behind_hot_key, "backoff": behind_retries}


async def measure(run: Run) -> None:
    count = run.scaled(run.options.count, minimum=BATCH)
    table = run.report.table(
        "The wait of healthy messages", "Load | Troubled messages | Wait (s) | Leader (MB)"
    )
    for load in run.loads:
        async with open_bench(run) as bench, connect(bench.cluster.namesrv_address) as client:
            await client.create_topic(TOPIC, queues=1)
            wait_s = await LOADS[load](client, count)
            table.add(load, count, wait_s, anonymous_mb(await bench.leader_pid()))
        table.show_progress()
        goal = f"below {WAIT_S_MAX:g} s"
        run.report.goal(f"wait in {load}", f"{wait_s:.2f} s", goal=goal, is_met=wait_s < WAIT_S_MAX)


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--count", type=positive_int, default=1_000_000, help="troubled messages")


BENCHMARK = Benchmark("bad-jobs", __doc__, measure, flush="sync", loads=LOADS, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
