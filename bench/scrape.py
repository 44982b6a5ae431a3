"""Measure the cost of a metrics scrape with 100 and 10,000 topics.

The scraped broker is a leader. Each topic has four queues, with one message in each. The topic's
consumer group has pulled once and lags on all four queues. The benchmark reports the event loop
thread's CPU time.
"""

import argparse
import json
import statistics
import time
from typing import Final

import trio

from bench.runner import Benchmark, Run, positive_int
from dledger_py.broker.app import Broker
from dledger_py.broker.monitoring.lag import CACHE_MS_PER_QUEUE
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.client.transport.connection import Connection, open_connection
from dledger_py.monitoring.endpoint import Endpoint
from dledger_py.remoting.commands.groups import CreateGroup
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.runtime import process

QUEUES: Final = 4
CALLERS: Final = 50


class StepTimer(trio.abc.Instrument):
    """Records how long each step of a task blocks the event loop.

    Only the task that created this instrument is measured.
    """

    def __init__(self) -> None:
        self.durations_ms: list[float] = []
        self._task = trio.lowlevel.current_task()
        self._start_s = time.thread_time()

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._start_s = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        if task is self._task:
            self.durations_ms.append((time.thread_time() - self._start_s) * 1000)


async def fill(connection: Connection, numbers: range) -> None:
    for n in numbers:
        topic, group = f"topic-{n}", f"group-{n}"
        await connection.call(
            CreateGroup(), json.dumps({"groupName": group}).encode(), timeout_s=60
        )
        for queue_id in range(QUEUES):
            send = SendMessage(
                producer_group="bench",
                topic=topic,
                default_topic="TBW102",
                default_topic_queue_nums=QUEUES,
                queue_id=queue_id,
                sys_flag=0,
                born_timestamp=0,
                flag=0,
            )
            await connection.call(send, b"x", timeout_s=60)
        pull = PullMessage(
            consumer_group=group,
            topic=topic,
            queue_id=0,
            queue_offset=0,
            max_msg_nums=1,
            sys_flag=4,
            commit_offset=0,
            suspend_timeout_millis=0,
            subscription="*",
            sub_version=0,
        )
        await connection.call(pull, timeout_s=60)
        commit = UpdateConsumerOffset(
            consumer_group=group, topic=topic, queue_id=0, commit_offset=0
        )
        await connection.call(commit, timeout_s=60)


async def _scrape(run: Run, count: int) -> None:
    folder = run.new_directory()
    broker = Broker(
        BrokerConfig(listen="127.0.0.1:0", vip=False, namesrv=(), data_dir=folder, flush=run.flush)
    )
    endpoint = Endpoint([broker.monitor])
    async with trio.open_nursery() as nursery:
        await nursery.start(broker.run)
        process.freeze_heap()
        address = broker.context.server.addresses[0]
        await trio.sleep(1)  # Wait for the broker to create the template topic.
        async with open_connection(*address) as connection, trio.open_nursery() as callers:
            for first in range(CALLERS):
                callers.start_soon(fill, connection, range(first, count, CALLERS))
        await endpoint.respond("/metrics")  # The first scrape triggers the imports.
        steps, totals_ms = StepTimer(), []
        trio.lowlevel.add_instrument(steps)
        for _ in range(run.rounds):
            await trio.sleep(count * QUEUES * CACHE_MS_PER_QUEUE / 1000)
            start_s = time.thread_time()
            _status, chunks = await endpoint.respond("/metrics")
            await trio.lowlevel.checkpoint()
            totals_ms.append((time.thread_time() - start_s) * 1000)
        text = b"".join(chunks)
        series = sum(not line.startswith(b"#") for line in text.splitlines())
        run.report.table(
            "One scrape",
            "Topics and groups | Series | Size (MB) | CPU time (ms) | Median slice (ms)"
            " | Longest (ms)",
        ).add(
            *(count, series, len(text) / 1e6, statistics.median(totals_ms)),
            *(statistics.median(steps.durations_ms), max(steps.durations_ms)),
        )
        nursery.cancel_scope.cancel()


def measure(run: Run) -> None:
    for count in run.options.counts:
        trio.run(_scrape, run, run.scaled(count))


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("counts", type=positive_int, nargs="*", default=[100, 10_000])


BENCHMARK = Benchmark("scrape", __doc__, measure, flush="async", rounds=5, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
