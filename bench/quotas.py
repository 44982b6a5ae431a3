"""`python -m bench.quotas`: measure how a client that exceeds its quota affects a neighbour.

The neighbour and the other client run in their own processes. Except for the replays, they are open
loops, so they do not slow down when they are throttled. The cases alternate in short rounds. Each
latency is the median of the rounds, so that one stall of the disk does not decide the result. The
exit status is 1 if a goal is missed.
"""

import argparse
import select
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from itertools import count
from multiprocessing import get_context
from statistics import median
from typing import Final, NamedTuple

import trio

from bench.errors import LoadFailed
from bench.load import FIRST_OPAQUE, BrokerConnection, Template, send_all, summarize
from bench.measure import cpu_seconds
from dledger_py.admin import groups, retention
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.operations import UpdateBrokerConfig
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.send import SendMessage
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


class Run(NamedTuple):
    """Where and when one client runs."""

    address: str
    first_id: int
    start_s: float
    """The start on the monotonic clock."""
    warm_up_s: float

    def measures(self, now_s: float) -> bool:
        return 0 <= now_s - self.start_s - self.warm_up_s < MEASURED_S


class Outcome(NamedTuple):
    """The responses that arrived during the measured part of a run."""

    latencies_s: list[float]
    messages: int
    rejected: int


def _send(topic: str) -> Template:
    properties = f"UNIQ_KEY\x01{'0' * 22}{FIRST_OPAQUE}\x02"
    request = SendMessage(producer_group="bench", topic=topic, queue_id=0, properties=properties)
    return Template(request, BODY)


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


def repeat(template: Template, rate_per_s: int, run: Run) -> Outcome:
    """Send a request for one message at a fixed rate, and wait for all responses."""
    total = round(rate_per_s * (run.warm_up_s + MEASURED_S))
    sent_at: dict[int, float] = {}
    latencies_s: list[float] = []
    sent = rejected = 0
    with BrokerConnection(run.address) as connection:
        while sent < total or sent_at:
            now_s = time.monotonic()
            due = min(total, int((now_s - run.start_s) * rate_per_s))
            if due > sent:
                ids, sent = range(run.first_id + sent, run.first_id + due), due
                sent_at.update(dict.fromkeys(ids, now_s))
                connection.send(b"".join(map(template.with_id, ids)))
            if not select.select([connection], [], [], TICK_S)[0]:
                continue
            responses = list(connection.responses())
            now_s = time.monotonic()
            for response, _size in responses:
                latency_s = now_s - sent_at.pop(response.opaque)
                if not run.measures(now_s):
                    continue
                if response.code:
                    rejected += 1
                else:
                    latencies_s.append(latency_s)
    return Outcome(latencies_s, len(latencies_s), rejected)


def replay(group: str, run: Run) -> Outcome:
    """Read the archived messages as fast as the broker allows, with one pull in flight."""
    offset = messages = 0
    with BrokerConnection(run.address) as connection:
        while time.monotonic() < run.start_s + run.warm_up_s + MEASURED_S:
            connection.send(_pull(group, "History", offset, 32).with_id(run.first_id))
            while not (responses := list(connection.responses())):
                pass
            response = responses[0][0]
            response.check()
            next_offset = int(response.ext["nextBeginOffset"])
            if run.measures(time.monotonic()):
                messages += next_offset - offset
            offset = next_offset if next_offset + 32 <= HISTORY_MESSAGES else 0
    return Outcome([], messages, 0)


Client = Callable[[Run], Outcome]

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


def _cpu_share(pid: int, warm_up_s: float) -> float:
    """Return the share of a core that a process uses in the measured part of a run."""
    time.sleep(warm_up_s)
    before_s = cpu_seconds(pid)
    time.sleep(MEASURED_S)
    return (cpu_seconds(pid) - before_s) / MEASURED_S


def measure_neighbour(address: str, leader_pid: int, rounds: int) -> dict[str, float]:
    """Run all cases, print a row for each, and return the neighbour's p99 in milliseconds."""
    summaries: dict[str, list[dict[str, float]]] = {case: [] for case in CASES}
    messages, cpu_shares = dict.fromkeys(CASES, 0), dict.fromkeys(CASES, 0.0)
    with ProcessPoolExecutor(2, get_context("spawn")) as pool:

        def run(other: Client, warm_up_s: float) -> tuple[Outcome, Outcome, float]:
            start_s = time.monotonic() + 0.02
            clients = (partial(repeat, _send("Neighbour"), NEIGHBOUR_PER_S), other)
            runs = [pool.submit(c, Run(address, next(_ids), start_s, warm_up_s)) for c in clients]
            cpu_share = _cpu_share(leader_pid, warm_up_s)
            return runs[0].result(), runs[1].result(), cpu_share

        run(*CASES["producer without a quota"])  # This starts the processes.
        for number in range(rounds):
            for case in GOAL_CASES if number % 3 else CASES:
                neighbour, other, cpu_share = run(*CASES[case])
                if neighbour.rejected:
                    raise LoadFailed(f"{neighbour.rejected} of the neighbour's sends failed")
                cpu_shares[case] += cpu_share
                summaries[case].append(summarize(neighbour.latencies_s, MEASURED_S, 0))
                messages[case] += other.messages
    print(f"{'other client':26} messages/s  leader CPU  neighbour p50 ms  p99 ms")
    p99_ms = {}
    for case in CASES:
        runs = len(summaries[case])
        p50_ms = median(summary["p50_ms"] for summary in summaries[case])
        p99_ms[case] = median(summary["p99_ms"] for summary in summaries[case])
        print(
            f"{case:26} {messages[case] / runs / MEASURED_S:10.0f} {cpu_shares[case] / runs:11.0%} "
            f"{p50_ms:17.2f} {p99_ms[case]:7.2f}"
        )
    return p99_ms


def measure_costs(address: str, leader_pid: int) -> float:
    """Print the leader's CPU time per stored and per rejected send. Return the highest ratio."""

    def cost_us(topic: str, rate_per_s: int) -> float:
        run = Run(address, next(_ids), time.monotonic(), FLOOD_WARM_UP_S)
        with ThreadPoolExecutor(1) as pool:
            producer = pool.submit(repeat, _send(topic), rate_per_s, run)
            cpu_share = _cpu_share(leader_pid, run.warm_up_s)
            producer.result()
        return cpu_share / rate_per_s * 1e6

    # Work that earlier sends have left behind only adds to a run, so the better of two counts.
    rejected_us, stored_us = (
        {rate: min(cost_us(topic, rate) for _ in range(2)) for rate in COST_RATES_PER_S}
        for topic in ("Blocked", "Unlimited")
    )
    for rate, cost in stored_us.items():
        print(f"{rate:,} sends/s: {cost:.0f} µs if stored, {rejected_us[rate]:.0f} µs if rejected")
    return max(rejected_us[rate] / stored_us[rate] for rate in COST_RATES_PER_S)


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
        await admin.ask(member.address, UpdateBrokerConfig(), b"retentionBytes=0")


async def main(rounds: int) -> int:
    settings = {
        "retention_bytes": str(2 * SEGMENT_BYTES),
        "ledger.segment_size_bytes": str(SEGMENT_BYTES),
    }
    with tempfile.TemporaryDirectory() as folder:
        async with LocalCluster(folder, settings=settings).running() as cluster:
            leader = cluster.members[await cluster.wait_leader()]
            await prepare(cluster, leader.address)
            assert leader.pid is not None
            target = leader.address, leader.pid
            p99_ms = await trio.to_thread.run_sync(measure_neighbour, *target, rounds)
            ratio = await trio.to_thread.run_sync(measure_costs, *target)
    print(f"a rejection costs at most {ratio:.0%} of a send (goal: below {COST_RATIO_MAX:.0%})")
    rises = {
        client: p99_ms[f"{client} at ten times"] / p99_ms[f"{client} at its quota"] - 1
        for client in ("producer", "consumer")
    }
    print(f"a consumer that exceeds its quota changes the p99 by {rises['consumer']:+.0%}")
    print(
        f"a producer that exceeds its quota changes the p99 by {rises['producer']:+.0%} "
        f"(goal: below {RISE_MAX:+.0%})"
    )
    return int(rises["producer"] >= RISE_MAX or ratio >= COST_RATIO_MAX)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="bench.quotas", description=__doc__)
    parser.add_argument("--rounds", type=int, default=9)
    sys.exit(trio.run(main, parser.parse_args().rounds))
