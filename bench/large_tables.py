"""The loads of `scale` that fill one table, and time the commands that use it."""

import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import trio
from attrs import define, field

from bench.cluster import QUEUES_PER_TOPIC, SAMPLE_INTERVAL_S, Bench
from bench.errors import LoadFailed
from bench.load import NUMBER, Template, numbered_send, send_request
from bench.measure import anonymous_mb, sample_usage, usage_between
from bench.runner import Run
from dledger_py.admin import groups
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX, RETRY_PREFIX
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode

DEAD_LETTERS: Final = 200_000
CONSUMER_GROUPS: Final = 2_000
IDEMPOTENCY_KEYS: Final = 1_000_000

TOPIC, GROUP = "Jobs", "workers"
BODY: Final = bytes(1024)


async def dead_letters(run: Run, bench: Bench) -> None:
    """Store a pop consumer's dead letters directly in their topic, and list and resend them."""
    count = run.scaled(DEAD_LETTERS, minimum=2)
    steps = Steps(run, bench, f"{count:,} dead letters")
    await groups.update(bench.cluster.admin(), GROUP, {})
    for topic in (TOPIC, RETRY_PREFIX + GROUP, DEAD_LETTER_PREFIX + GROUP):
        await bench.create_topic(topic, queues=1)
    origin = {props.RETRY_TOPIC: TOPIC, props.FIRST_POP_TIME: "1"}
    async with steps.measure("store them"):
        await bench.fill([numbered_send(DEAD_LETTER_PREFIX + GROUP, origin, body=BODY)], count)
    await steps.command(f"jobs -g {GROUP} dead", rows=min(count, 20))
    await steps.command(f"deadLetters -g {GROUP}", rows=count)
    await steps.command(f"resendDeadLetters -g {GROUP} -o 0", rows=1)
    await steps.command(f"resendDeadLetters -g {GROUP} --all", rows=count - 1)
    await steps.command(f"resendDeadLetters -g {GROUP} --all", rows=0, note=", with none left")


async def consumer_groups(run: Run, bench: Bench) -> None:
    """Show the progress of consumer groups that lag in every queue of one topic."""
    count = run.scaled(CONSUMER_GROUPS)
    steps, queue_ids = Steps(run, bench, f"{count:,} consumer groups"), range(QUEUES_PER_TOPIC)
    await bench.create_topic(TOPIC, queues=QUEUES_PER_TOPIC)
    await bench.fill([numbered_send(TOPIC, body=BODY, queue_id=n) for n in queue_ids], 100)
    commit = partial(UpdateConsumerOffset, topic=TOPIC, commit_offset=1, by_consumer=False)
    commits = [
        Template(commit(consumer_group=f"{GROUP}-{number}", queue_id=queue_id))
        for queue_id in queue_ids
        for number in range(count)
    ]
    async with steps.measure("create them"):
        await bench.fill(commits, len(commits))
    await steps.command(f"consumerProgress -g {GROUP}-0", rows=QUEUES_PER_TOPIC)
    await steps.command("consumerProgress", rows=count)


async def idempotency_keys(run: Run, bench: Bench) -> None:
    """Send tiny messages with distinct keys, and repeat a tenth of them."""
    count = run.scaled(IDEMPOTENCY_KEYS)
    steps = Steps(run, bench, f"{count:,} idempotency keys")
    await bench.create_topic(TOPIC, queues=1)
    send = send_request(TOPIC, {props.UNIQ_KEY: NUMBER.zfill(32), props.IDEMPOTENCY_KEY: NUMBER})
    templates = [Template(send, b"job", RequestCode.SEND_ONCE)]
    async with steps.measure("send them"):
        await bench.fill(templates, count)
    async with steps.measure("repeat a tenth"):
        await bench.fill(templates, count // 10)
    (queue,) = await bench.cluster.admin().topic_status(TOPIC)
    if queue.messages != count:
        raise LoadFailed(f"{count:,} keys stored {queue.messages:,} messages")


@define
class Steps:
    """Adds a row to one table for each step of a load."""

    run: Run
    bench: Bench
    title: str
    _command_mb: float = field(default=0.0, init=False)

    @asynccontextmanager
    async def measure(self, step: str) -> AsyncIterator[None]:
        pids, self._command_mb = self.bench.pids, 0.0
        before, children_before_s = sample_usage(pids), sum(os.times()[2:4])
        yield
        usage = usage_between(before, sample_usage(pids), load_s=0)
        command_s = sum(os.times()[2:4]) - children_before_s
        table = self.run.report.table(
            self.title,
            "Step | Time (s) | Members' CPU time (s) | Largest member (MB)"
            " | Command's CPU time (s) | Command's peak (MB)",
        )
        members = usage.server_cpu_s, max(map(anonymous_mb, pids))
        table.add(step, usage.seconds, *members, command_s or None, self._command_mb or None)
        table.show_progress()

    async def command(self, arguments: str, *, rows: int, note: str = "") -> None:
        """Run an admin command, which must print at least this many rows and one more line."""
        command = [sys.executable, "-m", "dledger_py.cli", "admin", *arguments.split()]
        command += ["-n", self.bench.cluster.namesrv_address]
        path = self.run.scratch / "output"
        with path.open("wb") as output:
            async with self.measure(f"`{arguments}`{note}"), trio.open_nursery() as nursery:
                process = await nursery.start(partial(trio.run_process, command, stdout=output))
                while process.returncode is None:
                    with suppress(OSError):  # The process has just exited.
                        self._command_mb = max(self._command_mb, anonymous_mb(process.pid))
                    await trio.sleep(SAMPLE_INTERVAL_S)
        if (lines := path.read_bytes().count(b"\n")) <= rows:
            raise LoadFailed(f"`{arguments}` printed {lines:,} lines (expected over {rows:,})")
