"""Tests of resetting a group's offsets while its consumer is connected, and of seeking."""

from datetime import UTC, datetime

import trio

from dledger_py.client import Consumer, Queue, connect
from dledger_py.testing import AsyncRocketMQ

DEADLINE_S = 120
TOPIC = "Moves"


async def take(messages: Consumer, count: int) -> list[int]:
    found = []
    for _ in range(count):
        message = await anext(messages)
        message.ack()
        found.append(message.queue_offset)
    return found


async def test_consumers_follow_offset_resets_and_can_seek(rocketmq_cluster: AsyncRocketMQ) -> None:
    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq_cluster.address, timeout_s=30) as mq:
            receipts = [await mq.send(TOPIC, b"%d" % number, group="a") for number in range(4)]
            offsets = [receipt.queue_offset for receipt in receipts]
            async with mq.consumer("movers", TOPIC, from_="first") as messages:
                taken = [await take(messages, 4)]
                moved = await mq.reset_offset("movers", TOPIC, "first")
                taken.append(await take(messages, 4))
                queue = Queue(TOPIC, receipts[0].broker, receipts[0].queue_id)
                await messages.seek(queue, offsets[2])
                taken.append(await take(messages, 2))
                await mq.reset_offset("movers", TOPIC, datetime.now(UTC), force=True)
                receipt = await mq.send(TOPIC, b"later", group="a")
                taken.append(await take(messages, 1))

    assert offsets[0] == moved[queue]
    assert [offsets, offsets, offsets[2:], [receipt.queue_offset]] == taken
