"""Measures whether an urgent message overtakes a large backlog of the lowest priority."""

from statistics import median
from typing import Final

import trio
from attrs import evolve

from bench.cluster import Bench
from bench.load import Template, send_request
from bench.runner import Run
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import open_connection
from dledger_py.remoting.commands.pop import ANY_QUEUE, PopMessage
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import BatchItem, decode_records, encode_batch_body

TOPIC: Final = "Jobs"
PRIORITIES: Final = 4
BACKLOG: Final = 1_000_000
ATTEMPTS: Final = 100

BATCH: Final = 100
"""The backlog is sent in batches, which is much faster. A batch cannot have a priority, so it is
addressed to queue 0, where the messages of the lowest priority are stored.
"""

POP: Final = PopMessage(
    consumer_group="workers",
    topic=TOPIC,
    queue_id=ANY_QUEUE,
    max_msg_nums=1,
    invisible_time=300_000,
    poll_time=1_000,
)


async def measure(run: Run, bench: Bench) -> None:
    report, batches = run.report, run.scaled(BACKLOG // BATCH)
    backlog = batches * BATCH
    await bench.create_topic(TOPIC, queues=PRIORITIES, attributes="+message.type=PRIORITY")
    items = encode_batch_body([BatchItem(flag=0, body=b"routine", properties=b"")] * BATCH)
    template = Template(evolve(send_request(TOPIC, {}), batch=True), items)
    seconds = await bench.fill([template], batches, in_flight=8)

    urgent = send_request(TOPIC, {props.PRIORITY: str(PRIORITIES - 1)})
    delivered, durations_ms = 0, []
    async with open_connection(*parse_address(await bench.leader())) as connection:
        for attempt in range(ATTEMPTS):
            await connection.call(POP)  # The consumer is working through the backlog.
            body = b"urgent %d" % attempt
            await connection.call(urgent, body)
            start_s = trio.current_time()
            reply = await connection.call(POP)
            durations_ms.append((trio.current_time() - start_s) * 1000)
            delivered += [record.body for record in decode_records(reply.body)] == [body]
    report.goal(
        "delivered by the next receive",
        f"{delivered} of {ATTEMPTS}",
        goal="all",
        is_met=delivered == ATTEMPTS,
    )
    report.table(
        "An urgent message after a backlog",
        "Backlog | Loading (s) | Rate (messages/s) | p50 (ms) | Longest (ms)",
        note="The rate is that of loading, and the latencies are those of the next receive.",
    ).add(backlog, seconds, backlog / seconds, median(durations_ms), max(durations_ms))
