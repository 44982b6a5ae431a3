"""`python -m bench.bad_jobs`: measure how long healthy messages wait behind troubled ones.

Each load runs against a new group of three members. The exit status is 1 if the healthy messages
miss the goal.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Final

import trio

from bench.measure import anonymous_mb
from dledger_py.client import Client, connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.runtime import logs

WAIT_S_MAX: Final = 1.0
TOPIC, GROUP = "Jobs", "workers"
BODY: Final = bytes(100)
BATCH: Final = 1_000
HEALTHY: Final = 20
BACKOFF_S: Final = 3_600

LOADS: Final = {
    "hot-key": "one blocked message group has the whole backlog before the consumer starts",
    "backoff": "every message has failed once, and waits an hour for its retry",
}


async def behind_hot_key(client: Client, count: int) -> float:
    """Return how long a new consumer needs for the messages behind a blocked message group."""
    for _ in range(count // BATCH):
        await client.send_batch(TOPIC, [BODY] * BATCH, group="hot")
    for number in range(HEALTHY):
        await client.send(TOPIC, b"healthy", group=f"key-{number}")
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


async def measure(load: str, count: int) -> float:
    """Run a load, print its results, and return the wait of the healthy messages."""
    with tempfile.TemporaryDirectory(prefix="dledger-bench-") as folder:
        cluster = LocalCluster(folder)
        async with cluster.running(), connect(cluster.namesrv_address) as client:
            leader = cluster.members[await cluster.wait_leader()]
            assert leader.pid is not None
            await client.create_topic(TOPIC, queues=1)
            wait_s = await (behind_hot_key if load == "hot-key" else behind_retries)(client, count)
            print(f"{load:8}{count:10,}{wait_s:8.2f}{anonymous_mb(leader.pid):11.0f}")
    return wait_s


async def main(loads: Sequence[str], count: int) -> int:
    print("load      messages  wait s  leader MB")
    worst_s = max([await measure(load, count) for load in loads])
    print(f"healthy messages waited at most {worst_s:.2f} s (goal: below {WAIT_S_MAX:g})")
    return int(worst_s >= WAIT_S_MAX)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="bench.bad_jobs", description=__doc__)
    descriptions = "; ".join(f"{name}: {text}" for name, text in LOADS.items())
    parser.add_argument("--load", choices=LOADS, action="append", help=descriptions)
    parser.add_argument("--count", type=int, default=1_000_000, help="the troubled messages")
    arguments = parser.parse_args()
    logs.configure(level="error")
    sys.exit(trio.run(main, arguments.load or list(LOADS), arguments.count))
