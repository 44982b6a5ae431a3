"""`python -m bench.timers`: measure how a flood of timers delays the timers of other topics.

Each load fills the timer wheel of a new group of three members. Two neighbours then set a timer for
every 100 ms around the time at which the flood is due. One of them shares a lane of the wheel with
the topic `Flood`. The exit status is 1 if a timer of the other one misses the goal.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Final

import trio
from attrs import frozen

from bench.errors import LoadFailed
from bench.load import FIRST_OPAQUE, Template, send_all
from bench.measure import cpu_seconds
from dledger_py.client import Client, Message, connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props
from dledger_py.runtime import logs

LATE_MS_MAX: Final = 1000
BODY: Final = bytes(100)
IN_FLIGHT: Final = 256
FLOOD, RETRIES = "Flood", "%RETRY%flood"
OTHER_LANE, SAME_LANE = "Neighbour", "Lodger"
MANY_TOPICS: Final = tuple(f"Topic{number}" for number in range(64))
PROBES_MS: Final = range(-15_000, 25_000, 100)
"""The neighbours' delivery times, relative to the flood's. The flood may leave the second ring of
the wheel up to 14.8 s before it is due.
"""

LOADS: Final = {
    "instant": "timers of one topic, all due at the same instant",
    "retries": "retries of one group, due as fast as they were sent (a quarter of the count)",
    "steady": "timers of 64 topics, due evenly over 25 s (one tenth of the count)",
}


@frozen(kw_only=True)
class Options:
    """The options of a benchmark run."""

    count: int
    delay_s: int


def flood(load: str, due_ms: int) -> list[Template]:
    """Return the requests through which a load rotates."""
    if load == "instant":
        return [_send(FLOOD, {props.TIMER_DELIVER_MS: str(due_ms)})]
    if load == "retries":  # A customised delay level gives each retry its own time in the wheel.
        return [_send(RETRIES, {props.DELAY: "1", props.RETRY_TOPIC: FLOOD})]
    return [
        _send(MANY_TOPICS[n % 64], {props.TIMER_DELIVER_MS: str(due_ms + n // 2)})
        for n in range(50_000)
    ]


def _send(topic: str, properties: dict[str, str]) -> Template:
    text = props.encode({props.UNIQ_KEY: f"{'0' * 22}{FIRST_OPAQUE}", **properties})
    request = SendMessage(producer_group="bench", topic=topic, queue_id=0, properties=text)
    return Template(request, BODY)


async def measure(load: str, options: Options) -> int:
    """Run a load and print its results. Return the worst lateness in the other lane."""
    count = options.count // {"instant": 1, "retries": 4, "steady": 10}[load]
    topics = {"instant": (FLOOD,), "retries": (RETRIES,), "steady": MANY_TOPICS}[load]
    with tempfile.TemporaryDirectory(prefix="dledger-bench-") as folder:
        cluster = LocalCluster(folder, settings={"delay_levels": f"{options.delay_s}s"})
        async with cluster.running(), connect(cluster.namesrv_address) as client:
            leader = cluster.members[await cluster.wait_leader()]
            assert leader.pid is not None
            for topic in (*topics, OTHER_LANE, SAME_LANE):
                await cluster.admin().update_topic(topic, cluster=cluster.cluster_name)
            due_ms = round(1000 * (time.time() + options.delay_s))
            probes = [
                _send(topic, {props.TIMER_DELIVER_MS: str(due_ms + after_ms)})
                for after_ms in PROBES_MS
                for topic in (OTHER_LANE, SAME_LANE)
            ]
            for templates, sends in ((flood(load, due_ms), count), (probes, len(probes))):
                await trio.to_thread.run_sync(send_all, leader.address, templates, sends, IN_FLIGHT)
            if time.time() * 1000 > due_ms + PROBES_MS.start:
                raise LoadFailed("the timers were not sent in time; use a higher --delay-s")
            cpu_before_s = cpu_seconds(leader.pid)
            await trio.sleep((due_ms + PROBES_MS.stop) / 1000 - time.time())
            other_ms, same_ms = [
                _worst_lateness_ms(await _read(client, topic, 0, len(PROBES_MS)))
                for topic in (OTHER_LANE, SAME_LANE)
            ]
            last = await _read(client, topics[0], count // len(topics) - 1, 1)
            cpu_us = (cpu_seconds(leader.pid) - cpu_before_s) * 1e6 / count
    last_ms = _worst_lateness_ms(last)
    print(f"{load:8} {count:9,} {other_ms:10} {same_ms:9} {last_ms:10} {cpu_us:9.1f}")
    return other_ms


async def _read(client: Client, topic: str, offset: int, count: int) -> list[Message]:
    messages: list[Message] = []
    with trio.fail_after(120):
        while len(messages) < count:
            pulled = await client.pull(topic, 0, offset + len(messages), wait_s=5)
            messages += pulled.messages
    return messages


def _worst_lateness_ms(messages: Sequence[Message]) -> int:
    return max(
        round(message.stored_at.timestamp() * 1000) - int(message.properties[props.TIMER_OUT_MS])
        for message in messages
    )


async def main(loads: Sequence[str], options: Options) -> int:
    print(f"{'':19}worst lateness in ms")
    print("load        timers other lane same lane last timer leader µs")
    worst_ms = max([await measure(load, options) for load in loads])
    print(f"a timer in another lane was at most {worst_ms} ms late (goal: below {LATE_MS_MAX})")
    return int(worst_ms >= LATE_MS_MAX)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="bench.timers", description=__doc__)
    parser.add_argument(
        "--load",
        choices=LOADS,
        action="append",
        help="; ".join(f"{name}: {text}" for name, text in LOADS.items()),
    )
    parser.add_argument("--count", type=int, default=500_000)
    parser.add_argument("--delay-s", type=int, default=60, help="must allow for sending the timers")
    arguments = parser.parse_args()
    logs.configure(level="error")
    plan = Options(count=arguments.count, delay_s=arguments.delay_s)
    sys.exit(trio.run(main, arguments.load or list(LOADS), plan))
