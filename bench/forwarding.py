"""Measure the CPU cost of forwarding sends to the leader.

Two connections keep 64 sends of 1 KiB in flight in total. The benchmark varies the fraction of
sends that arrive at a follower, and reports the medians of the rounds.
"""

from collections.abc import Sequence
from typing import Final

import trio

from bench.cluster import generate, open_bench
from bench.measure import cpu_seconds, medians
from bench.runner import Benchmark, Run

MESSAGES: Final = 10_000
IN_FLIGHT: Final = 64
TOPIC: Final = "Forwarding"


async def measure(run: Run) -> None:
    table = run.report.table(
        "CPU time per message",
        "Forwarded | Leader (µs) | Forwarding follower (µs) | Other follower (µs)",
    )
    async with open_bench(run) as bench:
        await bench.create_topic(TOPIC, queues=8)
        address, members = await bench.leader(), bench.cluster.members.values()
        leader, follower, other = sorted(members, key=lambda member: member.address != address)
        pids = [member.pid for member in (leader, follower, other) if member.pid]
        cases = {
            "none": [leader.address, leader.address],
            "half": [leader.address, follower.address],
            "all": [follower.address, follower.address],
        }
        count = run.scaled(MESSAGES, minimum=IN_FLIGHT)
        for name, addresses in cases.items():
            rounds = [await _burst(addresses, pids, count) for _ in range(run.rounds)]
            table.add(name, *medians(rounds))


async def _burst(addresses: Sequence[str], pids: Sequence[int], count: int) -> list[float]:
    """Split the sends evenly among the addresses, and return each process's CPU µs per message."""
    args = ("--count", count // len(addresses), "--in-flight", IN_FLIGHT // len(addresses))
    before = [cpu_seconds(pid) for pid in pids]
    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(generate, address, "send", TOPIC, "--body-bytes", 1024, *args)
    return [
        (cpu_seconds(pid) - earlier) * 1e6 / count
        for pid, earlier in zip(pids, before, strict=True)
    ]


BENCHMARK = Benchmark("forwarding", __doc__, measure, flush="sync", rounds=5)

if __name__ == "__main__":
    BENCHMARK.main()
