"""Tests of recalling a delayed message with the text of its handle."""

import pytest

from dledger_py.client import ResponseError, connect
from dledger_py.client.shared import SharedClient


async def test_another_client_recalls_a_message_with_only_the_text_of_its_handle(rocketmq):
    await rocketmq.create_topic("Reminders", queues=1)
    async with connect(rocketmq.address) as sender:
        handles = [
            (await sender.send("Reminders", body, delay=60)).recall_handle for body in "abcd"
        ]
    async with connect(rocketmq.address) as mq:
        for handle in (*handles[:3], handles[0]):
            await mq.recall(handle)
        await rocketmq.clock.advance(minutes=2)
        await rocketmq.assert_delivered("Reminders", body="d")
        assert ["d"] == [message.text for message in await rocketmq.messages("Reminders")]
        with pytest.raises(ResponseError, match="too late"):
            await mq.recall(handles[3])


def test_a_blocking_client_refuses_any_text_but_a_whole_handle(rocketmq):
    mq = SharedClient(rocketmq.address)
    try:
        receipt = mq.send("Reminders", "a", delay=60)
        handle = receipt.recall_handle
        for text in (receipt.message_id, "ü", *(handle[:end] for end in range(len(handle)))):
            with pytest.raises(ValueError, match="recall handle"):
                mq.recall(text)
        mq.recall(handle)
    finally:
        mq.close()
    rocketmq.clock.advance(minutes=2)
    rocketmq.assert_not_delivered("Reminders")
