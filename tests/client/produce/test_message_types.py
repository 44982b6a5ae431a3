"""Tests of sending with `priority=` and `lite_topic=`, and of consuming by priority."""

from datetime import timedelta

import pytest
import trio

from dledger_py.client import sync
from tests.client.fake_broker import connected
from tests.placement import create_in_one_group


def test_an_urgent_message_is_delivered_by_the_next_receive(rocketmq):
    trio.run(create_in_one_group, rocketmq.address, "t", 3, "+message.type=PRIORITY")
    with sync.connect(rocketmq.address, timeout_s=30) as mq:
        for _ in range(20):
            mq.send("t", b"routine", priority=0)
        with mq.pop_consumer("g", "t") as messages:
            for priority, queue_id in [(1, 1), (2, 2), (99, 2)]:
                (message := messages.receive(30)).ack()
                assert 0 == message.priority
                assert queue_id == mq.send("t", b"urgent", priority=priority).queue_id
                (message := messages.receive(30)).ack()
                assert (b"urgent", priority) == (message.body, message.priority)
    rocketmq.assert_delivered("t", b"urgent", to="g")


async def test_a_lite_topic_is_placed_like_a_message_group():
    async with connected(queues=8) as (_cluster, mq):
        for name in ("alice", "bob", "carol"):
            receipt = await mq.send("t", b"", lite_topic=name)
            assert receipt.queue_id == (await mq.send("t", b"", group=name)).queue_id
            result = await mq.pull("t", receipt.queue_id, receipt.queue_offset, 1)
            (message,) = result.messages
            assert (name, None, None) == (message.lite_topic, message.group, message.priority)


async def test_invalid_arguments_are_rejected_before_anything_is_sent():
    cases = [
        ({"priority": -1}, ValueError, "between 0 and 2147483647, got -1"),
        ({"priority": 2**31}, ValueError, "got 2147483648"),
        ({"priority": "9"}, TypeError, "must be an int, not '9'"),
        ({"priority": True}, TypeError, "must be an int, not True"),
        ({"priority": 0, "group": "a"}, ValueError, "priority= cannot be combined with group='a'"),
        ({"priority": 0, "queue": 0}, ValueError, "queue=0"),
        ({"lite_topic": ""}, ValueError, "invalid lite topic name ''"),
        ({"lite_topic": "a$b"}, ValueError, "invalid lite topic name"),
        ({"lite_topic": "a" * 65}, ValueError, "1 to 64"),
        ({"lite_topic": 7}, TypeError, "must be a str, not int"),
        ({"lite_topic": "a", "priority": 0}, ValueError, "priority=0"),
    ]
    async with connected() as (cluster, mq):
        for options, kind, text in cases:
            for send in (mq.send, mq.send_oneway, mq.request):
                with pytest.raises(kind, match=text):
                    await send("t", b"", **options)
        with pytest.raises(ValueError, match="cannot be combined with delay="):
            await mq.send("t", b"", priority=1, delay=timedelta(seconds=1))
        assert not cluster.broker.requests
