"""Measure how long healthy messages wait behind troubled ones.

Each load runs against a new group of three members. In `hot-key`, one blocked message group has the
whole backlog before the consumer starts. In `backoff`, every message has failed once, and waits an
hour for its retry. The leader's memory does not include mapped files.

`blocked-keys` and `retries` measure what waiting retries cost: 12,000 message groups in order, and
200,000 unordered messages. Each runs with none, a tenth and all of them, in four queues. Healthy
messages are sent one at a time to 20 idle consumers. CPU times are the sum of the three members.
Finally, a follower is restarted, which writes and loads a snapshot, and the leader is killed. The
leader change ends when a new consumer has received a new message.
"""

import argparse
import time
from contextlib import AbstractAsyncContextManager
from typing import Final

import trio
from attrs import frozen

from bench.cluster import QUEUES_PER_TOPIC, Bench, open_bench
from bench.load import NUMBER, numbered_send
from bench.measure import anonymous_mb, cpu_seconds
from bench.runner import Benchmark, Run, positive_int
from dledger_py.client import Client, PopConsumer, connect
from dledger_py.ledger.persistence.snapshotter import SNAPSHOTS_DIRECTORY
from dledger_py.remoting.wire.properties import SHARDING_KEY

WAIT_S_MAX: Final = 1.0
TOPIC, GROUP = "Jobs", "workers"
BODY: Final = bytes(100)
BATCH: Final = 1_000
HEALTHY: Final = 20
BACKOFF_S: Final = 3_600
IDLE_CONSUMERS: Final = 20
IDLE_S: Final = 3
PROBES: Final = 200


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


@frozen
class WaitingRetries:
    """A cluster in which retries wait. Each message has its own message group."""

    bench: Bench
    is_ordered: bool

    async def create(self, count: int) -> float:
        """Send and fail the messages, and return the CPU time for each in microseconds."""
        await self.bench.create_topic(TOPIC, queues=QUEUES_PER_TOPIC)
        if not count:
            return 0
        before_s = self._cpu_s()
        sends = [
            numbered_send(TOPIC, {SHARDING_KEY: NUMBER}, body=BODY, queue_id=queue_id)
            for queue_id in range(QUEUES_PER_TOPIC)
        ]
        await self.bench.fill(sends, count)
        async with self._connect() as client, self._consumer(client, BATCH) as messages:
            for _ in range(count):
                (await anext(messages)).nack(BACKOFF_S)
        return (self._cpu_s() - before_s) * 1e6 / count

    async def running_costs(self, probes: int, idle_s: float) -> tuple[float, float]:
        """Return the CPU time of a healthy message and of an idle second, in milliseconds."""
        received = trio.Semaphore(0)

        async def consume(task_status: trio.TaskStatus[None]) -> None:
            async with self._connect() as client, self._consumer(client) as messages:
                task_status.started()
                async for message in messages:
                    message.ack()
                    received.release()

        async with self._connect() as client, trio.open_nursery() as nursery:
            for _ in range(IDLE_CONSUMERS):
                await nursery.start(consume)
            for count in (HEALTHY, probes):  # The first round is a warm-up.
                before_s = self._cpu_s()
                for n in range(count):
                    await client.send(TOPIC, b"healthy", group=f"key-{n}")
                    await received.acquire()
            after_s = self._cpu_s()
            await trio.sleep(idle_s)
            idle_ms = (self._cpu_s() - after_s) * 1e3 / idle_s
            nursery.cancel_scope.cancel()
        return (after_s - before_s) * 1e3 / probes, idle_ms

    async def restart_follower(self) -> tuple[float, float]:
        """Return the size of the follower's snapshot in kB, and the seconds of its restart."""
        cluster, started = self.bench.cluster, time.monotonic()
        follower = min(cluster.members.keys() - {await cluster.wait_leader()})
        await cluster.stop(follower)
        snapshots = (cluster.directory / follower / SNAPSHOTS_DIRECTORY).iterdir()
        size_kb = max(path.stat().st_size for path in snapshots) / 1e3
        await cluster.start(follower)
        return size_kb, time.monotonic() - started

    async def change_leader(self) -> float:
        """Return the seconds from killing the leader until a new message has been received."""
        started = time.monotonic()
        killed = await self.bench.cluster.kill_leader()
        await self.bench.leader()
        async with self._connect() as client, self._consumer(client) as messages:
            await client.send(TOPIC, b"healthy", group="last")
            (await anext(messages)).ack()
            seconds = time.monotonic() - started
        await self.bench.cluster.start(killed)
        return seconds

    def _cpu_s(self) -> float:
        return sum(map(cpu_seconds, self.bench.pids))

    def _connect(self) -> AbstractAsyncContextManager[Client]:
        return connect(self.bench.cluster.namesrv_address)

    def _consumer(
        self, client: Client, concurrency: int = 1
    ) -> AbstractAsyncContextManager[PopConsumer]:
        if not self.is_ordered:
            return client.pop_consumer(GROUP, TOPIC, concurrency=concurrency)
        return client.pop_consumer(
            GROUP, TOPIC, concurrency=concurrency, ordered=True, order_by="message_group"
        )


WAIT_LOADS: Final = {"hot-key": behind_hot_key, "backoff": behind_retries}
COST_LOADS: Final = {"blocked-keys": 12_000, "retries": 200_000}
LOADS: Final = (*WAIT_LOADS, *COST_LOADS)


async def measure(run: Run) -> None:
    for load in run.loads:
        await (_measure_wait if load in WAIT_LOADS else _measure_costs)(run, load)


async def _measure_wait(run: Run, load: str) -> None:
    count = run.scaled(run.options.count, minimum=BATCH)
    table = run.report.table(
        "The wait of healthy messages", "Load | Troubled messages | Wait (s) | Leader (MB)"
    )
    async with open_bench(run) as bench, connect(bench.cluster.namesrv_address) as client:
        await client.create_topic(TOPIC, queues=1)
        wait_s = await WAIT_LOADS[load](client, count)
        table.add(load, count, wait_s, anonymous_mb(await bench.leader_pid()))
    table.show_progress()
    goal = f"below {WAIT_S_MAX:g} s"
    run.report.goal(f"wait in {load}", f"{wait_s:.2f} s", goal=goal, is_met=wait_s < WAIT_S_MAX)


async def _measure_costs(run: Run, load: str) -> None:
    table = run.report.table(
        "The cost of waiting retries",
        "Load | Retries | Creating one (CPU µs) | Healthy message (CPU ms) | Idle (CPU ms/s)"
        " | Leader (MB) | Snapshot (kB) | Restart (s) | Leader change (s)",
    )
    full_count = run.scaled(COST_LOADS[load])
    for count in (0, full_count // 10, full_count):
        async with open_bench(run) as bench:
            retries = WaitingRetries(bench, is_ordered=load == "blocked-keys")
            table.add(
                load,
                count,
                await retries.create(count),
                *await retries.running_costs(run.scaled(PROBES), IDLE_S * run.scale),
                anonymous_mb(await bench.leader_pid()),
                *await retries.restart_follower(),
                await retries.change_leader(),
            )
        table.show_progress()


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--count", type=positive_int, default=1_000_000, help="troubled messages")


BENCHMARK = Benchmark("bad-jobs", __doc__, measure, flush="sync", loads=LOADS, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
