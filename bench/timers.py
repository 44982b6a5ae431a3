"""Measure how a flood of timers delays the timers of other topics.

Each load fills the timer wheel of a new group of three members. Two neighbours then set a timer for
every 100 ms around the time at which the flood is due. One of them shares a lane of the wheel with
the topic `Flood`. The goal applies to the other one.

In `instant`, all timers belong to one topic and are due at the same instant. In `retries`, a
quarter as many retries of one group are due as fast as they were sent. In `steady`, a tenth as many
timers of 64 topics are due evenly over 25 s.
"""

import argparse
import time
from collections.abc import Sequence
from typing import Final

import trio

from bench.cluster import Bench, open_bench
from bench.errors import LoadFailed
from bench.load import Template, numbered_send
from bench.measure import cpu_seconds
from bench.runner import Benchmark, Run, positive_int
from dledger_py.client import Client, Message, connect
from dledger_py.remoting.wire import properties as props

LATE_MS_MAX: Final = 1000
BODY: Final = bytes(100)
IN_FLIGHT: Final = 256
FLOOD, RETRIES = "Flood", "%RETRY%flood"
OTHER_LANE, SAME_LANE = "Neighbour", "Lodger"
MANY_TOPICS: Final = tuple(f"Topic{n}" for n in range(64))
PROBES_MS: Final = range(-15_000, 25_000, 100)
"""The neighbours' delivery times, relative to the flood's. The flood may leave the second ring of
the wheel up to 14.8 s before it is due.
"""

LOADS: Final = {"instant": 1, "retries": 4, "steady": 10}
"""The number by which each load divides the count of timers."""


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
    return numbered_send(topic, properties, body=BODY)


async def measure(run: Run) -> None:
    table = run.report.table(
        "Worst lateness",
        "Load | Timers | Other lane (ms) | Same lane (ms) | Last timer (ms)"
        " | Leader CPU (µs/timer)",
    )
    for load in run.loads:
        count = run.scaled(run.options.count // LOADS[load], minimum=len(MANY_TOPICS))
        settings = {"delay_levels": f"{run.options.delay_s}s"}
        async with open_bench(run, settings=settings) as bench:
            late_ms, *others = await _run_load(bench, load, count, run.options.delay_s)
        table.add(load, count, late_ms, *others)
        table.show_progress()
        name, goal = f"lateness in another lane in {load}", f"below {LATE_MS_MAX} ms"
        run.report.goal(name, f"{late_ms} ms", goal=goal, is_met=late_ms < LATE_MS_MAX)


async def _run_load(bench: Bench, load: str, count: int, delay_s: int) -> tuple[float, ...]:
    """Return the lateness in both lanes and of the last timer, and the CPU µs per timer."""
    topics = {"instant": (FLOOD,), "retries": (RETRIES,), "steady": MANY_TOPICS}[load]
    cluster, leader_pid = bench.cluster, await bench.leader_pid()
    async with connect(cluster.namesrv_address) as client:
        for topic in (*topics, OTHER_LANE, SAME_LANE):
            await cluster.admin().update_topic(topic, cluster=cluster.cluster_name)
        due_ms = round(1000 * (time.time() + delay_s))
        probes = [
            _send(topic, {props.TIMER_DELIVER_MS: str(due_ms + after_ms)})
            for after_ms in PROBES_MS
            for topic in (OTHER_LANE, SAME_LANE)
        ]
        for templates, sends in ((flood(load, due_ms), count), (probes, len(probes))):
            await bench.fill(templates, sends, IN_FLIGHT)
        if time.time() * 1000 > due_ms + PROBES_MS.start:
            raise LoadFailed("the timers were not sent in time; use a higher --delay-s")
        cpu_before_s = cpu_seconds(leader_pid)
        await trio.sleep((due_ms + PROBES_MS.stop) / 1000 - time.time())
        other_ms, same_ms = [
            _worst_lateness_ms(await _read(client, topic, 0, len(PROBES_MS)))
            for topic in (OTHER_LANE, SAME_LANE)
        ]
        last = await _read(client, topics[0], count // len(topics) - 1, 1)
        cpu_us = (cpu_seconds(leader_pid) - cpu_before_s) * 1e6 / count
    return other_ms, same_ms, _worst_lateness_ms(last), cpu_us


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


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--count", type=positive_int, default=500_000)
    parser.add_argument("--delay-s", type=int, default=60, help="must allow for sending the timers")


BENCHMARK = Benchmark("timers", __doc__, measure, flush="sync", loads=LOADS, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
