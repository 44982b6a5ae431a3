"""Compare sends through a follower, with access control and TLS, with plain sends to the leader.

One cluster has the default settings. The other is set up as the Helm chart does with all of its
security enabled: it has a stable address, enforces access control, and uses TLS for clients, for
forwarding and for replication. The leader and a follower of each cluster receive alternating
bursts of 1 KiB messages. The first round is discarded. The ratio is the median ratio to the plain
leader's rate in the same round, and the CPU times are per message. Those of the members include
the TLS handshakes, which matter only with 64 connections.

The generator signs its requests in advance, but encrypts them during the measurement.
"""

import ssl
from collections.abc import Sequence
from functools import partial
from typing import Final

import trio
from attrs import frozen

from bench.checkouts import alternate, median_ratio
from bench.cluster import Bench, generate, open_bench
from bench.measure import cpu_seconds, medians
from bench.runner import Benchmark, Run
from bench.security import secure_settings
from bench.signing import add_publisher
from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.client.credentials import Credentials

TOPIC: Final = "Forwarding"

LOADS: Final = {
    "64": ("64 in flight", 20_000, ("--in-flight", 64)),
    "1": ("1 in flight", 700, ("--in-flight", 1)),
    "connections": ("64 connections", 8_000, ("--connections", 64, "--in-flight", 1)),
    "batches": ("batches of 32", 32_000, ("--in-flight", 8, "--batch", 32)),
}
"""The title, the messages per burst and the generator's arguments of each load."""


@frozen
class Target:
    """A member that receives sends. `pids` starts with the leader and the forwarding follower."""

    name: str
    address: str
    pids: Sequence[int]
    credentials: Credentials | None


async def measure(run: Run) -> None:
    keys = ClusterKeys.create(run.scratch / "cluster.key")
    async with (
        open_bench(run) as plain,
        open_bench(run, settings=secure_settings(run.scratch), stable_address=True) as secure,
    ):
        await plain.create_topic(TOPIC, queues=4)
        context = ssl.create_default_context(cafile=run.scratch / "ca")
        user = await add_publisher(await secure.leader(), keys, TOPIC, context)
        targets = await _targets(plain, "plain", None) + await _targets(secure, "secure", user)
        await trio.to_thread.run_sync(_compare, run, targets)


def _compare(run: Run, targets: Sequence[Target]) -> None:
    table = run.report.table(
        "Sends",
        "Load | Sent to | Rate (messages/s) | Ratio | p50 (ms) | p99 (ms) | Leader (µs)"
        " | Forwarding follower (µs) | Other follower (µs) | Generator (µs)",
    )
    for title, count, words in (LOADS[name] for name in run.loads):
        burst = partial(_burst, count=run.scaled(count, minimum=64), words=words)
        results = alternate(targets, run.rounds, burst)
        for target, rounds in zip(targets, results, strict=True):
            rate, *others = medians(rounds)
            table.add(title, target.name, rate, median_ratio(rounds, results[0]), *others)
            table.show_progress()


def _burst(target: Target, count: int, words: Sequence[object]) -> list[float]:
    """Return the rate, p50, p99, and the CPU µs per message of the members and the generator."""
    words = (*words, "--tls") if target.credentials else words
    send = partial(generate, target.address, "send", TOPIC, credentials=target.credentials)
    before = [cpu_seconds(pid) for pid in target.pids]
    row = trio.run(send, "--prepared", "--count", count, *words)
    used = [cpu_seconds(pid) - earlier for pid, earlier in zip(target.pids, before, strict=True)]
    cpu_us = [seconds * 1e6 / count for seconds in (*used, row["client_cpu_s"])]
    return [row["per_s"], row["p50_ms"], row["p99_ms"], *cpu_us]


async def _targets(bench: Bench, kind: str, credentials: Credentials | None) -> list[Target]:
    address = await bench.leader()
    members = sorted(bench.cluster.members.values(), key=lambda member: member.address != address)
    pids = [member.pid for member in members if member.pid]
    return [
        Target(f"{kind} {role}", member.address, pids, credentials)
        for role, member in zip(("leader", "follower"), members, strict=False)
    ]


BENCHMARK = Benchmark("forwarding", __doc__, measure, flush="sync", rounds=7, loads=tuple(LOADS))

if __name__ == "__main__":
    BENCHMARK.main()
