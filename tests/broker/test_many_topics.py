"""Tests that the cost of one more topic or group does not depend on how many already exist.

The cost is measured in executed lines of the broker, name server and client, not in time.
"""

from contextlib import AsyncExitStack
from functools import partial
from math import inf
from unittest.mock import AsyncMock

import pytest
import trio

from dledger_py.admin import Admin
from dledger_py.broker.housekeeping import Housekeeping
from dledger_py.client import connect
from dledger_py.client.transport import heartbeats, routes
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import open_connection
from dledger_py.embedded import Options, open_cluster
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.groups import DeleteGroup
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.pop import ANY_QUEUE, PopMessage
from tests.broker.line_counts import counted_lines

MANY = 200
REPEATS = 3
"""Periodic tasks run in some repetitions, so each function's lowest line count is used."""
POLLING_LINES_PER_S = 100
"""Other tasks poll with timers. They add at most this many lines to a function in each second."""
TIMEOUT_S = 60
HOUR_MS = 3_600_000


def heartbeat(group):
    data = HeartbeatData(client_id=group, consumer_data_set=(ConsumerData(group_name=group),))
    return encode_heartbeat(data)


@pytest.mark.usefixtures("full_responses")
async def test_one_more_topic_or_group_costs_the_same_among_many(monkeypatch):
    # The client refreshes its routes one at a time, which can outlast all the repetitions.
    monkeypatch.setattr(routes, "REFRESH_INTERVAL_S", inf)
    # So can a snapshot, which becomes due on a slow machine and writes every new queue.
    monkeypatch.setattr(snapshotter, "APPLY_INTERVAL_S", inf)
    # The rates of all names are sampled each second, which a repetition can take on a busy machine.
    monkeypatch.setattr(Housekeeping, "_run_round", AsyncMock())
    settings = {"register_period_s": 60}
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(open_cluster(Options(settings=settings)))
        mq = await stack.enter_async_context(connect(cluster.address, timeout_s=TIMEOUT_S))
        admin = Admin(cluster.address, TIMEOUT_S)
        (address,) = await admin.masters(None, None)
        dial = partial(open_connection, *parse_address(address))
        call = partial((await stack.enter_async_context(dial())).call, timeout_s=TIMEOUT_S)
        waiting = await stack.enter_async_context(trio.open_nursery())

        def pop(name, poll_ms):
            request = PopMessage(
                consumer_group=name,
                topic=name,
                queue_id=ANY_QUEUE,
                max_msg_nums=1,
                invisible_time=HOUR_MS,
                poll_time=poll_ms,
            )
            return call(request, timeout_s=HOUR_MS / 1000)

        async def use(name):
            await mq.send(name, b"creates the topic")
            await call(Heartbeat(), heartbeat(name))
            await pop(name, 0)
            await call(
                UpdateConsumerOffset(consumer_group=name, topic=name, queue_id=1, commit_offset=0)
            )

        async def life_cycle(name):
            await use(name)
            await admin.update_topic(f"{name}-explicit")
            async with dial() as short_lived:
                await short_lived.call(Heartbeat(), heartbeat(name), timeout_s=TIMEOUT_S)
            async with mq.consumer(f"{name}-reader", name, from_="first") as messages:
                (await anext(messages)).ack()
            await call(DeleteGroup(group_name=name, clean_offset=True))
            await admin.delete_topic(name, force=True)

        async def least_work(prefix):
            """Return the lowest line count of each function, and the shortest duration."""
            least, shortest_s = None, inf
            for number in range(REPEATS):
                started_s = trio.current_time()
                with counted_lines() as lines:
                    await life_cycle(f"{prefix}{number}")
                least = lines if least is None else least & lines
                shortest_s = min(shortest_s, trio.current_time() - started_s)
            return least, shortest_s

        among_few, _ = await least_work("few")
        async with trio.open_nursery() as nursery:
            for number in range(MANY):
                nursery.start_soon(use, f"filler{number}")
        for number in range(MANY):
            waiting.start_soon(pop, f"filler{number}", HOUR_MS)
        await life_cycle("after-the-waiting-pops")
        among_many, shortest_s = await least_work("many")
        waiting.cancel_scope.cancel()

    # A repetition takes more than a second only on a busy machine.
    polling = POLLING_LINES_PER_S * max(0, shortest_s - 1)
    # A scan of all topics or groups would execute at least one line per item in every repetition.
    assert {} == {
        function: (among_few[function], lines)
        for function, lines in among_many.items()
        if lines >= 2 * among_few[function] + MANY + polling
    }


async def test_a_new_consumer_does_not_announce_the_other_groups_of_its_client(monkeypatch):
    announced = []

    def encode(data):
        announced.append([consumer.group_name for consumer in data.consumer_data_set])
        return encode_heartbeat(data)

    monkeypatch.setattr(heartbeats, "encode_heartbeat", encode)
    async with open_cluster() as cluster, AsyncExitStack() as stack:
        mq = await stack.enter_async_context(connect(cluster.address, timeout_s=TIMEOUT_S))
        await mq.send("Orders", b"paid")
        for group in ("first", "second"):
            announced.clear()
            messages = await stack.enter_async_context(mq.consumer(group, "Orders", from_="first"))
            (await anext(messages)).ack()

    assert ["second"] in announced
    assert ["first", "second"] not in announced
