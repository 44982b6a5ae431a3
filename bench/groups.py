"""Measure several broker groups on a machine, idle members, and a member's move.

All machines are processes on this one, and share its cores and its disk with the load generator.
Messages have 1 KiB. `rate` uses each flush policy that is selected, and the other loads the first.

`rate` compares `group_count = 2` with one group. Each group has one member, and a C generator of
its own with 64 sends in flight. The two sides take turns, after a round of warm-up.

`idle` measures three members of one group for a minute, and `memory` three machines with twelve
groups each. Every group has stored a message. The HTTP and gRPC ports are open but unused. A
machine's memory is the proportional set size of its processes, including the supervisor, plus the
other machines' share of the mapped files.

`move` and `move-leader` store 5 GB, and run `dledger machine replace` for a follower or the leader.
Meanwhile, one connection sends 5,000 messages per second to a member that stays, which is the
leader in `move`, and a follower in `move-leader`. A send that fails ends the run.

`projection` measures the CPU time per message in a group of three, and computes the rate of three
larger machines from it. That rate is not measured.
"""

import argparse
import shutil
import sys
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import count, takewhile
from pathlib import Path
from statistics import fmean, median
from typing import Final

import trio

from bench.cluster import Row, generate
from bench.errors import PeerMissing
from bench.load import FIRST_OPAQUE, BrokerConnection, numbered_send, send_paced
from bench.machines import Machines, open_machines
from bench.measure import cpu_seconds, medians, percentile, pss_mb
from bench.runner import Benchmark, Run, positive_int
from dledger_py.runtime.group_layout import GROUP_COUNT_MAX
from toolchain.children import run_tool

TOPIC: Final = "Groups"
QUEUES: Final = 4
IN_FLIGHT: Final = 64
SENDS_PER_ROUND: Final = 100_000
LONE_SENDS_PER_ROUND: Final = 2_000
RATIO_GOAL: Final = 1.6

SETTLE_S: Final = 20.0  # The leaders spread, and the groups get to know each other.
IDLE_S: Final = 60.0
IDLE_SHARE_GOAL: Final = 0.01
IDLE_GROUPS: Final = 12
MEMORY_GOAL_MB: Final = 600

MOVED_BYTES: Final = 5_000_000_000
FILL_BODY_BYTES: Final = 256 << 10
DISK_FACTOR: Final = 6  # There are four copies, which grow during the move.
MOVE_RATE_PER_S: Final = 5_000
MOVE_RATE_SHARE_MIN: Final = 0.95  # Below this share of the rate, the result does not count.
MOVE_TIMEOUT_S: Final = 900.0
WAIT_GOAL_S: Final = 1.0

PROJECTED_CORES: Final = (4, 16, 64)
BROKERS_SHARE: Final = 0.5
"""The share of the cores for the groups. The rest is for proxies and for a machine's failure."""


async def measure(run: Run) -> None:
    for load in run.loads:
        await LOADS[load](run)


async def _send(address: str, sends: int, in_flight: int, body_bytes: int = 1024) -> Row:
    arguments = ("--count", sends, "--in-flight", in_flight, "--body-bytes", body_bytes)
    return await generate(address, "send", TOPIC, "--prepared", "--queues", QUEUES, *arguments)


async def _rate(run: Run) -> None:
    table = run.report.table(
        "Two groups against one",
        "Flush | Groups | Rate (messages/s) | Brokers (cores) | Generators (cores)"
        " | Brokers' CPU (µs/message) | Ratio by round",
    )
    for flush in run.policies:
        async with (
            open_machines(run, flush, founders=1) as one,
            open_machines(run, flush, founders=1, group_count=2) as two,
        ):
            results: dict[int, list[Sequence[float]]] = {1: [], 2: []}
            turns = [one, two]
            for side in turns:
                await side.create_topic(TOPIC, QUEUES)
            for _ in range(run.rounds + 1):
                turns.reverse()
                for side in turns:
                    results[side.group_count].append(await _saturate(run, side))
        ratios = [b[0] / a[0] for a, b in zip(results[1][1:], results[2][1:], strict=True)]
        table.add(flush, 1, *medians(results[1][1:]), None)
        table.add(flush, 2, *medians(results[2][1:]), ratios)
        run.report.goal(
            f"two groups against one, {flush}",
            f"{median(ratios):.2f} times the rate",
            goal=f"at least {RATIO_GOAL}",
            is_met=median(ratios) >= RATIO_GOAL,
        )


async def _saturate(run: Run, side: Machines) -> Sequence[float]:
    """Load every group, and return the rate, the cores in use, and the cost per message."""
    leaders, pids, rows = await side.leaders(), side.pids("n0"), []
    sends = run.scaled(SENDS_PER_ROUND, minimum=IN_FLIGHT)

    async def load(leader: str) -> None:
        rows.append(await _send(leader, sends, IN_FLIGHT))

    before_s = sum(map(cpu_seconds, pids))
    async with trio.open_nursery() as nursery:
        for leader in leaders:
            nursery.start_soon(load, leader)
    cpu_s, total = sum(map(cpu_seconds, pids)) - before_s, sends * len(leaders)
    seconds = max(row["seconds"] for row in rows)
    generators_s = sum(row["client_cpu_s"] for row in rows)
    return total / seconds, cpu_s / seconds, generators_s / seconds, cpu_s / total * 1e6


async def _idle_shares(run: Run, machines: Machines) -> list[float]:
    """Return each machine's share of a core, starting with the first group's leader."""
    await machines.create_topic(TOPIC, QUEUES)
    for leader in await machines.leaders():
        await _send(leader, 1, 1)
    await trio.sleep(SETTLE_S * min(1, run.scale))
    pids = [machines.pids(node) for node in await machines.by_role()]
    before_s = [sum(map(cpu_seconds, own)) for own in pids]
    await trio.sleep(seconds := IDLE_S * run.scale)
    after_s = [sum(map(cpu_seconds, own)) for own in pids]
    return [(after - before) / seconds for before, after in zip(before_s, after_s, strict=True)]


async def _idle(run: Run) -> None:
    async with open_machines(run, run.policies[0], founders=3) as machines:
        shares = await _idle_shares(run, machines)
    run.report.table(
        "An idle group", "Leader's share of a core (%) | Each follower's share (%)"
    ).add(shares[0], shares[1:])
    run.report.goal(
        "an idle member's CPU time",
        f"{max(shares):.2%} of a core",
        goal=f"under {IDLE_SHARE_GOAL:.0%}",
        is_met=max(shares) < IDLE_SHARE_GOAL,
    )


async def _memory(run: Run) -> None:
    async with open_machines(run, run.policies[0], founders=3, group_count=IDLE_GROUPS) as machines:
        shares = await _idle_shares(run, machines)
        pids = [machines.pids(node) for node in await machines.by_role()]
        files_mb = sum(pss_mb(pid, "File") for own in pids for pid in own)
        totals_mb = [
            files_mb + sum(pss_mb(pid, "Anon") + pss_mb(pid, "Shmem") for pid in own)
            for own in pids
        ]
    run.report.table(
        "Twelve idle groups", "Each machine's memory (MB) | Each machine's share of a core (%)"
    ).add(totals_mb, shares)
    run.report.goal(
        "twelve idle groups on one machine",
        f"{max(totals_mb):.0f} MB",
        goal=f"under {MEMORY_GOAL_MB} MB",
        is_met=max(totals_mb) < MEMORY_GOAL_MB,
    )


async def _move(run: Run, role: str) -> None:
    size_bytes, free_bytes = run.scaled(MOVED_BYTES), shutil.disk_usage(run.scratch).free
    if free_bytes < DISK_FACTOR * size_bytes:
        raise PeerMissing(
            f"the move needs {DISK_FACTOR * size_bytes / 1e9:.0f} GB, but {free_bytes / 1e9:.0f} GB"
            " are free; choose another disk with --scratch, or lower --scale"
        )
    async with open_machines(run, run.policies[0], founders=3, joining=1) as machines:
        await machines.create_topic(TOPIC, QUEUES)
        (address,) = await machines.leaders()
        await _send(address, -(-size_bytes // FILL_BODY_BYTES), 16, FILL_BODY_BYTES)
        leader, follower, *_others = await machines.by_role()
        old, staying = (leader, follower) if role == "leader" else (follower, leader)
        seconds, latencies_s = await _replace_under_load(machines, old, staying, run.options.rate)
    rate_per_s, longest_s = len(latencies_s) / seconds, max(latencies_s)
    run.report.table(
        "Moving a member under load",
        "Member | Stored (GB) | Duration (s) | Rate (messages/s) | p50 (ms) | p99 (ms)"
        " | Longest wait (ms)",
    ).add(
        role,
        size_bytes / 1e9,
        seconds,
        rate_per_s,
        *(1000 * percentile(latencies_s, fraction) for fraction in (0.5, 0.99, 1)),
    )
    run.report.goal(
        f"moving a {role}",
        f"no send failed, and the longest took {longest_s:.2f} s at {rate_per_s:,.0f} per second",
        goal=f"at most {WAIT_GOAL_S:g} s at {MOVE_RATE_PER_S:,} per second",
        is_met=longest_s <= WAIT_GOAL_S and rate_per_s >= MOVE_RATE_SHARE_MIN * MOVE_RATE_PER_S,
    )


async def _replace_under_load(
    machines: Machines, old: str, staying: str, rate_per_s: int
) -> tuple[float, list[float]]:
    """Return the duration of the command, and the latency of each send."""
    finished, latencies_s = threading.Event(), []
    templates = [numbered_send(TOPIC, body=bytes(1024), queue_id=n) for n in range(QUEUES)]

    def send() -> None:
        ids = takewhile(lambda _id: not finished.is_set(), count(FIRST_OPAQUE))
        with BrokerConnection(machines.addresses[staying]) as connection:
            latencies_s.extend(send_paced(connection, templates, ids, rate_per_s))

    command = [str(Path(sys.executable).with_name("dledger")), "machine", "replace", old]
    command += [machines.addresses["n3"], "-n", machines.namesrv]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, send)
        start_s = trio.current_time()
        try:
            await run_tool(command, timeout_s=MOVE_TIMEOUT_S)
        finally:
            finished.set()
        seconds = trio.current_time() - start_s
    return seconds, latencies_s


async def _projection(run: Run) -> None:
    table = run.report.table(
        "CPU time per message in a group of three",
        "Sends in flight | Leader (µs) | Follower (µs) | Rate (messages/s)",
    )
    costs = {}
    async with open_machines(run, run.policies[0], founders=3) as machines:
        await machines.create_topic(TOPIC, QUEUES)
        for in_flight, sends in ((IN_FLIGHT, SENDS_PER_ROUND), (1, LONE_SENDS_PER_ROUND)):
            sends = run.scaled(sends, minimum=LONE_SENDS_PER_ROUND // 10 * in_flight)
            rounds = [await _cost(machines, sends, in_flight) for _ in range(run.rounds + 1)]
            costs[in_flight] = medians(rounds[1:])
            table.add(in_flight, *costs[in_flight])
    projection = run.report.table(
        "Projection for three machines, not measured",
        "Cores per machine | Groups | Cores in use per machine"
        " | With full batches (messages/s) | Without batches (messages/s)",
        f"Each leader uses one core, and the groups use at most {BROKERS_SHARE:.0%} of the cores.",
    )
    for cores in PROJECTED_CORES:
        groups, used_cores, rate_per_s = project(cores, *costs[IN_FLIGHT][:2])
        lone_per_s = min(groups / costs[1][0], 3 * used_cores / (costs[1][0] + 2 * costs[1][1]))
        rates = (int(float(f"{rate:.2g}")) for rate in (rate_per_s, lone_per_s * 1e6))
        projection.add(cores, groups, used_cores, *rates)


async def _cost(machines: Machines, sends: int, in_flight: int) -> Sequence[float]:
    """Return the CPU microseconds per message of the leader and of a follower, and the rate."""
    nodes = await machines.by_role()
    pids = [machines.servers[node].pid for node in nodes]
    before_s = [cpu_seconds(pid) for pid in pids]
    row = await _send(machines.addresses[nodes[0]], sends, in_flight)
    leader_us, *followers_us = (
        (cpu_seconds(pid) - before) / sends * 1e6
        for pid, before in zip(pids, before_s, strict=True)
    )
    return leader_us, fmean(followers_us), row["per_s"]


def project(cores: int, leader_us: float, follower_us: float) -> tuple[int, float, float]:
    """Return the saturated groups that fit three machines, their cores on each, and their rate."""
    cores_per_group = (1 + 2 * follower_us / leader_us) / 3
    groups = max(1, min(GROUP_COUNT_MAX, int(cores * BROKERS_SHARE / cores_per_group)))
    return groups, groups * cores_per_group, groups * 1e6 / leader_us


def _options(parser: argparse.ArgumentParser) -> None:
    help_text = "the sends per second during a move"
    parser.add_argument("--rate", type=positive_int, default=MOVE_RATE_PER_S, help=help_text)


LOADS: Final[Mapping[str, Callable[[Run], Awaitable[None]]]] = {
    "rate": _rate,
    "idle": _idle,
    "memory": _memory,
    "projection": _projection,
    "move": partial(_move, role="follower"),
    "move-leader": partial(_move, role="leader"),
}

BENCHMARK = Benchmark(
    "groups", __doc__, measure, flush="both", rounds=5, loads=LOADS, options=_options
)

if __name__ == "__main__":
    BENCHMARK.main()
