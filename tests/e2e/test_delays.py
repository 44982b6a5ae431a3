"""Tests of delayed and recalled messages across a leader kill."""

from datetime import UTC, datetime, timedelta

import pytest
import trio

from dledger_py.client import ResponseError, connect
from dledger_py.testing import AsyncRocketMQ

DEADLINE_S = 120
TOPIC = "Orders"


async def test_delayed_messages_arrive_on_time_and_recalled_messages_do_not_arrive(
    rocketmq_cluster: AsyncRocketMQ,
) -> None:
    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq_cluster.address, timeout_s=30) as mq:
            at_once = await mq.send(TOPIC, b"at once")
            due = datetime.now(UTC) + timedelta(hours=3)
            await mq.send(TOPIC, b"at a time", delay=due)
            recalled = await mq.send(TOPIC, b"recalled", delay=timedelta(hours=2.5))
            span = await mq.send(TOPIC, b"after a span", delay=timedelta(hours=3.5))
            await rocketmq_cluster.kill_leader()
            await mq.recall(recalled)
            await rocketmq_cluster.clock.advance(hours=4)
            with pytest.raises(ResponseError, match="too late"):
                await mq.recall(span)
            with pytest.raises(ValueError, match="delay"):
                await mq.recall(at_once)

    found = await rocketmq_cluster.messages(TOPIC)
    assert [b"at once", b"at a time", b"after a span"] == [message.body for message in found]
    assert due <= found[1].stored_at
