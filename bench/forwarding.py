"""`python -m bench.forwarding`: measure the CPU cost of forwarding sends to the leader.

The benchmark varies the fraction of sends that arrive at a follower.
"""

import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import trio

from bench.measure import cpu_seconds
from bench.peers.workloads import build_generator
from dledger_py.cluster.local import LocalCluster

ROUNDS: Final = 5
MESSAGES: Final = 10_000
IN_FLIGHT: Final = 64
TOPIC: Final = "Forwarding"


async def main() -> None:
    generator = build_generator()
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(folder).running() as cluster:
            node = await cluster.wait_leader()
            await cluster.admin().update_topic(TOPIC, cluster=cluster.cluster_name)
            leader = cluster.members[node]
            follower, other = (member for member in cluster.members.values() if member != leader)
            pids = [member.pid for member in (leader, follower, other) if member.pid]
            cases = {
                "none": [leader.address, leader.address],
                "half": [leader.address, follower.address],
                "all": [follower.address, follower.address],
            }
            print("forwarded  µs per message: leader, forwarding follower, other follower")
            for share, addresses in cases.items():
                rounds = [await _burst(generator, addresses, pids) for _ in range(ROUNDS)]
                medians = (statistics.median(column) for column in zip(*rounds, strict=True))
                print(f"{share:9}", *(f"{median:6.0f}" for median in medians))


async def _burst(generator: Path, addresses: Sequence[str], pids: Sequence[int]) -> list[float]:
    """Split the sends evenly among the addresses, and return each process's CPU µs per message."""
    command = [str(generator), "send", "--dialect", "remoting", "--topic", TOPIC]
    command += ["--body-bytes", "1024", "--count", str(MESSAGES // len(addresses))]
    command += ["--in-flight", str(IN_FLIGHT // len(addresses))]

    async def send(address: str) -> None:
        await trio.run_process([*command, "--address", address], capture_stdout=True)

    before = [cpu_seconds(pid) for pid in pids]
    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(send, address)
    return [
        (cpu_seconds(pid) - earlier) * 1e6 / MESSAGES
        for pid, earlier in zip(pids, before, strict=True)
    ]


if __name__ == "__main__":
    trio.run(main)
