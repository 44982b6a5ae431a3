"""Measures the memory, event loop stalls and restart times of a million lite topics.

Each lite topic has one message. After a kill, the members replay the messages that follow their
latest snapshot. All three members restart at the same time. A restart ends when they have all
applied the log and a lite topic has delivered its message.

The cleanup scan finds nothing to delete, because a lite topic lives for at least 15 minutes.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final

import trio

from bench.cluster import Bench
from bench.errors import LoadFailed
from bench.load import FIRST_OPAQUE, NUMBER, Template, numbered_send, send_request
from bench.measure import PROC
from bench.pop_modes.metrics import Delays, metric, scrape, wait_metric
from bench.runner import Run
from dledger_py.admin import groups
from dledger_py.admin.requests.requester import ask
from dledger_py.broker.pop import lite_cleanup
from dledger_py.broker.settings.config import LedgerSettings
from dledger_py.remoting.commands.attribute_names import LITE_PARENT
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.lite import (
    ChangeLiteSubscriptions,
    PopLiteMessage,
    SubscriptionAction,
    SubscriptionChange,
    SubscriptionChanges,
)
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_records

PARENT: Final = "Sessions"
GROUP: Final = "agents"
LITE_TOPICS: Final = 1_000_000

MEMORY_MB_MAX: Final = 300
RESTART_S_MAX: Final = 10
STALL_S_MAX: Final = 0.05

SCAN_S: Final = 5.0
"""The time allowed for a cleanup scan, which takes a second or two."""

PADDING_BYTES: Final = 64 << 10
"""The body size of the ordinary messages that grow the log until a snapshot is due."""


async def measure(run: Run, bench: Bench) -> None:
    report, cluster, count = run.report, bench.cluster, max(2, run.scaled(LITE_TOPICS))
    attributes = "+message.type=LITE,+lite.topic.expiration=60"
    await bench.create_topic(PARENT, queues=1, attributes=attributes)
    await groups.create_or_update(
        cluster.admin(),
        GROUP,
        {"attributes": {f"+{LITE_PARENT}": PARENT}},
        broker_address=await bench.leader(),
    )
    empty_mb = min(_memory_mb(bench, "VmRSS"))

    async with _reporting_stalls(run, bench, "while loading"):
        template = numbered_send(PARENT, {props.LITE_TOPIC: f"session-{NUMBER}"})
        seconds = await bench.fill([template], count)
        table = report.table("Loading lite topics", "Topics | Time (s) | Rate (messages/s)")
        table.add(count, seconds, count / seconds)
    _report_memory(run, bench, "after loading", empty_mb)
    if run.scale == 1:
        async with _reporting_stalls(run, bench, "in the cleanup scan"):
            await trio.sleep(lite_cleanup.INTERVAL_S + SCAN_S)
    else:
        report.skipped.append("the cleanup scan of lite topics, which needs the full scale")

    await _restart(run, bench, "a kill", cluster.kill, index=count - 1)
    async with _reporting_stalls(run, bench, "in a snapshot"):
        await _cause_snapshot(bench)
    _report_memory(run, bench, "after the snapshot", empty_mb)
    await _restart(run, bench, "a graceful stop", cluster.stop, index=0)
    _report_memory(run, bench, "after the restart", empty_mb)


@asynccontextmanager
async def _reporting_stalls(run: Run, bench: Bench, period: str) -> AsyncIterator[None]:
    before = Delays.from_pages(await scrape(bench))
    yield
    delays = Delays.from_pages(await scrape(bench)).since(before)
    count = delays.count_above(STALL_S_MAX)
    run.report.goal(
        f"longest stall {period}",
        f"{delays.longest()} ({count} above the goal)",
        goal=f"at most {STALL_S_MAX * 1000:g} ms",
        is_met=not count,
    )


def _report_memory(run: Run, bench: Bench, moment: str, empty_mb: float) -> None:
    """Report how much more resident memory the largest member uses than an empty one."""
    extra_mb, peak_mb = (max(_memory_mb(bench, key)) - empty_mb for key in ("VmRSS", "VmHWM"))
    columns = "Moment | Current (MB) | Peak (MB)"
    run.report.table("Extra memory for lite topics", columns).add(moment, extra_mb, peak_mb)
    run.report.goal(
        f"peak of extra memory {moment}",
        f"{peak_mb:.0f} MB",
        goal=f"under {MEMORY_MB_MAX} MB per member",
        is_met=peak_mb < MEMORY_MB_MAX,
    )


def _memory_mb(bench: Bench, key: str) -> list[float]:
    """Return a field of /proc/PID/status for each member."""
    members = bench.cluster.members.values()
    texts = ((PROC / str(member.pid) / "status").read_text() for member in members)
    return [int(re.findall(rf"{key}:\s*(\d+) kB", text)[0]) * 1024 / 1e6 for text in texts]


async def _cause_snapshot(bench: Bench) -> None:
    """Grow the log until every member has a snapshot that contains all lite topics."""
    applied_index = max(await metric(bench, "dledger_raft_applied_index"))
    await bench.create_topic("Padding", queues=1)
    template = Template(send_request("Padding", {}), bytes(PADDING_BYTES))
    steps = 16
    for _ in range(steps):
        if min(await metric(bench, "dledger_snapshot_index")) >= applied_index:
            return
        count = LedgerSettings().snapshot_every_bytes // steps // PADDING_BYTES
        await bench.fill([template], count, in_flight=1)
    await wait_metric(bench, "dledger_snapshot_index", applied_index)


async def _restart(
    run: Run, bench: Bench, cause: str, stop: Callable[[str], Awaitable[None]], *, index: int
) -> None:
    """Restart all members, and consume the lite topic with the given index."""
    applied_index = max(await metric(bench, "dledger_raft_applied_index"))
    stop_s = trio.current_time()
    await bench.on_all_members(stop)
    start_s = trio.current_time()
    await bench.on_all_members(bench.cluster.start)
    await wait_metric(bench, "dledger_raft_applied_index", applied_index + 1)
    await _consume(bench, str(FIRST_OPAQUE + index))
    seconds = trio.current_time() - start_s
    columns = "After | Stopping (s) | Restart (s)"
    run.report.table("Restarts with lite topics", columns).add(cause, start_s - stop_s, seconds)
    run.report.goal(
        f"restart after {cause}",
        f"{seconds:.1f} s",
        goal=f"at most {RESTART_S_MAX} s",
        is_met=seconds <= RESTART_S_MAX,
    )


async def _consume(bench: Bench, suffix: str) -> None:
    """Pop one lite topic. **Raises** LoadFailed unless it contains exactly its own message."""
    admin, leader, name = bench.cluster.admin(), await bench.leader(), f"session-{suffix}"
    change = SubscriptionChange(
        action=SubscriptionAction.PARTIAL_ADD,
        client_id=name,
        group=GROUP,
        topic=PARENT,
        lite_topic_set=(name,),
    )
    body = encode_body(SubscriptionChanges(subscription_set=(change,)))
    await ask(admin, leader, ChangeLiteSubscriptions(), body)
    request = PopLiteMessage(
        client_id=name,
        consumer_group=GROUP,
        topic=PARENT,
        max_msg_num=32,
        invisible_time=60_000,
        poll_time=1_000,
    )
    bodies = [record.body for record in decode_records((await ask(admin, leader, request)).body)]
    if bodies != [suffix.encode()]:
        raise LoadFailed(f"lite topic {name!r} delivered {bodies} (expected [b'{suffix}'])")
