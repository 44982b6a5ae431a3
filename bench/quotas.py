"""Measure how a client that exceeds its quota affects a neighbour.

The neighbour and the other client run in their own processes. Except for the replays, they are open
loops, so they do not slow down when they are throttled. The cases alternate in short rounds. Each
latency is the median of the rounds, so that one stall of the disk does not decide the result.
"""

import math
import select
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from itertools import count
from multiprocessing import get_context
from statistics import mean
from typing import Final, NamedTuple

import trio

from bench.cluster import open_bench
from bench.errors import LoadFailed
from bench.load import FIRST_OPAQUE, BrokerConnection, Template, numbered_send, send_all
from bench.measure import cpu_seconds, medians, percentile
from bench.runner import Benchmark, Run
from dledger_py.admin import groups, retention
from dledger_py.admin.requests.requester import ask
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.operations import UpdateBrokerConfig
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from toolchain.children import wait_until

QUOTA_PER_S: Final = 200
REPLAY_QUOTA_PER_S: Final = 2000
NEIGHBOUR_PER_S: Final = 500
COST_RATES_PER_S: Final = (2000, 20_000)
BODY: Final = bytes(1024)
WARM_UP_S: Final = 0.4
FLOOD_WARM_UP_S: Final = 1.3
"""After a second, reads are rejected, and a throttled connection is read in batches."""
MEASURED_S: Final = 2.0
TICK_S: Final = 0.002
RISE_MAX: Final = 0.2
COST_RATIO_MAX: Final = 0.5
IDS_PER_RUN: Final = 100_000
SEGMENT_BYTES: Final = 4 << 20
HISTORY_MESSAGES: Final = 16_384
"""The archived messages. A replay starts again when it has read them."""


class Window(NamedTuple):
    """Where and when one client runs."""

    address: str
    first_id: int
    start_s: float
    """The start on the monotonic clock."""
    warm_up_s: float
    measured_s: float

    def measures(self, now_s: float) -> bool:
        return 0 <= now_s - self.start_s - self.warm_up_s < self.measured_s


class Outcome(NamedTuple):
    """The responses that arrived during the measured part of a run."""

    latencies_s: list[float]
    messages: int
    rejected: int


def _send(topic: str) -> Template:
    return numbered_send(topic, body=BODY)


def _pull(group: str, topic: str, offset: int, messages: int) -> Template:
    request = PullMessage(
        consumer_group=group,
        topic=topic,
        queue_id=0,
        queue_offset=offset,
        max_msg_nums=messages,
        sys_flag=CARRIES_SUBSCRIPTION,
        subscription="*",
    )
    return Template(request)


def repeat(template: Template, rate_per_s: int, window: Window) -> Outcome:
    """Send a request for one message at a fixed rate, and wait for all responses."""
    total = round(rate_per_s * (window.warm_up_s + window.measured_s))
    sent_at: dict[int, float] = {}
    latencies_s: list[float] = []
    sent = rejected = 0
    with BrokerConnection(window.address) as connection:
        while sent < total or sent_at:
            now_s = time.monotonic()
            due = min(total, int((now_s - window.start_s) * rate_per_s))
            if due > sent:
                ids, sent = range(window.first_id + sent, window.first_id + due), due
                sent_at.update(dict.fromkeys(ids, now_s))
                connection.send(b"".join(map(template.with_id, ids)))
            if not select.select([connection], [], [], TICK_S)[0]:
                continue
            responses = list(connection.responses())
            now_s = time.monotonic()
            for response, _size in responses:
                latency_s = now_s - sent_at.pop(response.opaque)
                if not window.measures(now_s):
                    continue
                if response.code:
                    rejected += 1
                else:
                    latencies_s.append(latency_s)
    return Outcome(latencies_s, len(latencies_s), rejected)


def replay(group: str, window: Window) -> Outcome:
    """Read the archived messages as fast as the broker allows, with one pull in flight."""
    offset = messages = 0
    with BrokerConnection(window.address) as connection:
        while time.monotonic() < window.start_s + window.warm_up_s + window.measured_s:
            response = connection.call(_pull(group, "History", offset, 32).with_id(window.first_id))
            next_offset = int(response.ext["nextBeginOffset"])
            if window.measures(time.monotonic()):
                messages += next_offset - offset
            offset = next_offset if next_offset + 32 <= HISTORY_MESSAGES else 0
    return Outcome([], messages, 0)


Client = Callable[[Window], Outcome]

_LIMITED_PULL: Final = _pull("limited", "Unlimited", 0, 1)
CASES: Final[dict[str, tuple[Client, float]]] = {
    "absent": (partial(repeat, _send("Limited"), 0), WARM_UP_S),
    "producer at its quota": (partial(repeat, _send("Limited"), QUOTA_PER_S), WARM_UP_S),
    "producer at ten times": (partial(repeat, _send("Limited"), 10 * QUOTA_PER_S), FLOOD_WARM_UP_S),
    "producer without a quota": (partial(repeat, _send("Unlimited"), 10 * QUOTA_PER_S), WARM_UP_S),
    "consumer at its quota": (partial(repeat, _LIMITED_PULL, QUOTA_PER_S), WARM_UP_S),
    "consumer at ten times": (partial(repeat, _LIMITED_PULL, 10 * QUOTA_PER_S), FLOOD_WARM_UP_S),
    "replay with a quota": (partial(replay, "replay"), WARM_UP_S),
    "replay without a quota": (partial(replay, "unlimited"), WARM_UP_S),
}
"""The other client and its warm-up time in each case."""

GOAL_CASES: Final = ("producer at its quota", "producer at ten times")
"""These run in every round, because a p99 is noisy. The other cases run in every third round."""

_ids = count(FIRST_OPAQUE, IDS_PER_RUN)


def _window(run: Run, address: str, warm_up_s: float) -> Window:
    measured_s = max(0.2, MEASURED_S * run.scale)
    return Window(address, next(_ids), time.monotonic() + 0.02, warm_up_s, measured_s)


def _cpu_share(pid: int, window: Window) -> float:
    """Return the share of a core that a process uses in the measured part of a run."""
    time.sleep(window.warm_up_s)
    before_s = cpu_seconds(pid)
    time.sleep(window.measured_s)
    return (cpu_seconds(pid) - before_s) / window.measured_s


def measure_neighbour(run: Run, address: str, leader_pid: int) -> None:
    """Run all cases, and report the neighbour's latency in each."""
    results: dict[str, list[tuple[float, ...]]] = {case: [] for case in CASES}
    with ProcessPoolExecutor(2, get_context("spawn")) as pool:

        def run_case(other: Client, warm_up_s: float) -> tuple[float, ...]:
            window = _window(run, address, warm_up_s)
            neighbour = pool.submit(repeat, _send("Neighbour"), NEIGHBOUR_PER_S, window)
            outcome = pool.submit(other, window._replace(first_id=next(_ids)))
            cpu_share = _cpu_share(leader_pid, window)
            latencies_s, _, rejected = neighbour.result()
            if rejected:
                raise LoadFailed(f"{rejected} of the neighbour's sends failed")
            # No response may arrive in the measured part while the processes are starting.
            p50_ms, p99_ms = (1000 * percentile(latencies_s or [math.inf], p) for p in (0.5, 0.99))
            return outcome.result().messages / window.measured_s, cpu_share, p50_ms, p99_ms

        run_case(*CASES["producer without a quota"])  # This starts the processes.
        for n in range(run.rounds):
            for case in GOAL_CASES if n % 3 else CASES:
                results[case].append(run_case(*CASES[case]))
    table = run.report.table(
        "The neighbour's latency",
        "Other client | Rate (messages/s) | Leader CPU (%) | p50 (ms) | p99 (ms) | Rise of p99 (%)",
        note="The rise is relative to the same client at its quota.",
    )
    p99s_ms = {case: medians(rounds)[3] for case, rounds in results.items()}
    rises = {
        f"{client} at ten times": p99s_ms[f"{client} at ten times"]
        / p99s_ms[f"{client} at its quota"]
        - 1
        for client in ("producer", "consumer")
    }
    for case, rounds in results.items():
        rate, cpu_share, _, _ = map(mean, zip(*rounds, strict=True))
        table.add(case, rate, cpu_share, *medians(rounds)[2:], rises.get(case))
    name, rise = "rise of p99 if a producer exceeds its quota", rises["producer at ten times"]
    run.report.goal(name, f"{rise:+.0%}", goal=f"below {RISE_MAX:+.0%}", is_met=rise < RISE_MAX)


def measure_costs(run: Run, address: str, leader_pid: int) -> None:
    """Report the leader's CPU time per stored and per rejected send."""

    def cost_us(topic: str, rate_per_s: int) -> float:
        window = _window(run, address, FLOOD_WARM_UP_S)
        with ThreadPoolExecutor(1) as pool:
            producer = pool.submit(repeat, _send(topic), rate_per_s, window)
            cpu_share = _cpu_share(leader_pid, window)
            producer.result()
        return cpu_share / rate_per_s * 1e6

    # Work that earlier sends have left behind only adds to a run, so the better of two counts.
    rejected_us, stored_us = (
        {rate: min(cost_us(topic, rate) for _ in range(2)) for rate in COST_RATES_PER_S}
        for topic in ("Blocked", "Unlimited")
    )
    table = run.report.table(
        "The leader's CPU time per send", "Rate (messages/s) | Stored (µs) | Rejected (µs)"
    )
    for rate in COST_RATES_PER_S:
        table.add(rate, stored_us[rate], rejected_us[rate])
    ratio = max(rejected_us[rate] / stored_us[rate] for rate in COST_RATES_PER_S)
    goal = f"below {COST_RATIO_MAX:.0%} of a send"
    run.report.goal("cost of a rejection", f"{ratio:.0%}", goal=goal, is_met=ratio < COST_RATIO_MAX)


async def prepare(cluster: LocalCluster, address: str) -> None:
    """Create the topics, groups and quotas, and move the history to the archive."""
    admin = cluster.admin()
    for topic in ("Neighbour", "Limited", "Unlimited", "Blocked"):
        await admin.update_topic(topic, cluster=cluster.cluster_name)
    await admin.update_topic("History", attributes="+reserve.mode=forever")
    for group in ("limited", "replay", "unlimited"):
        await groups.update(admin, group, {})
    await admin.set_quota("topic", "Limited", messages_per_second=QUOTA_PER_S)
    await admin.set_quota("topic", "Blocked", bytes_per_second=1)
    await admin.set_quota("group", "limited", messages_per_second=QUOTA_PER_S)
    await admin.set_quota("group", "replay", messages_per_second=REPLAY_QUOTA_PER_S)
    total = HISTORY_MESSAGES + 5 * SEGMENT_BYTES // len(BODY)
    await trio.to_thread.run_sync(send_all, address, [_send("History")], total, 256)

    async def is_archived() -> bool:
        (status,) = await retention.status(admin, "History")
        return status.storage is not None and status.storage.archive_messages >= HISTORY_MESSAGES

    await wait_until(is_archived, what="archiving", explain=str, timeout_s=60)
    for member in cluster.members.values():  # Trimming must not disturb the measurements.
        await ask(admin, member.address, UpdateBrokerConfig(), b"retentionBytes=0")


async def measure(run: Run) -> None:
    settings = {
        "retention_bytes": str(2 * SEGMENT_BYTES),
        "keep_unfinished": "false",
        "ledger.segment_size_bytes": str(SEGMENT_BYTES),
    }
    async with open_bench(run, settings=settings) as bench:
        target = await bench.leader(), await bench.leader_pid()
        await prepare(bench.cluster, target[0])
        await trio.to_thread.run_sync(measure_neighbour, run, *target)
        await trio.to_thread.run_sync(measure_costs, run, *target)


BENCHMARK = Benchmark("quotas", __doc__, measure, flush="sync", rounds=9)

if __name__ == "__main__":
    BENCHMARK.main()
