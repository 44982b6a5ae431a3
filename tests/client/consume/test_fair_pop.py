"""Tests of pop consumers whose message groups take turns without being ordered."""

from datetime import timedelta

import pytest
import trio

from dledger_py.client import connect
from dledger_py.client.pop.options import pop_options


@pytest.mark.not_awkward("groups", reason="priorities apply only within one broker group")
async def test_keys_take_turns_within_their_level_while_the_clock_waits(rocketmq):
    await rocketmq.create_topic("t", queues=2, type="PRIORITY")
    started = []

    async def handle(messages):
        async for message in messages:
            started.append(message.group)
            if message.group == "b" and message.delivery_attempt == 1:
                message.nack(timedelta(minutes=5))
            else:
                message.ack()

    with trio.fail_after(60):
        async with connect(rocketmq.address, timeout_s=30) as mq:
            await mq.send("t", b"x", queue=0, group="low")
            await mq.send_batch("t", [b"x"] * 200, queue=1, group="a")
            await mq.send("t", b"x", queue=1, group="b")
            await mq.send("t", b"x", queue=1, group="c", delay=60)
            await rocketmq.clock.advance(minutes=2)
            async with (
                mq.pop_consumer("g", "t", fair=True) as messages,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(handle, messages)
                await rocketmq.clock.advance(minutes=1, patience_s=30)
                assert ["a", "b", "c", *"a" * 199, "low"] == started
                await rocketmq.clock.advance(minutes=6, patience_s=30)
                assert ["b"] == started[203:]
                messages.stop()


async def test_a_fair_consumer_prefetches_nothing_that_a_new_key_would_wait_for(rocketmq):
    await rocketmq.create_topic("t", queues=1)
    with trio.fail_after(60):
        async with connect(rocketmq.address, timeout_s=30) as mq:
            await mq.send_batch("t", [b"x"] * 40, group="a")
            async with mq.pop_consumer("g", "t", fair=True) as messages:
                running = [await anext(messages) for _ in range(3)]
                await mq.send("t", b"x", group="b")
                running += [await anext(messages) for _ in range(2)]
                assert "b" in [message.group for message in running]
                for message in running:
                    message.ack()


def test_a_queue_that_is_ordered_as_a_whole_cannot_be_fair():
    with pytest.raises(ValueError, match="order_by='message_group'"):
        pop_options(concurrency=1, invisible_s=60, ordered=True, fair=True)
