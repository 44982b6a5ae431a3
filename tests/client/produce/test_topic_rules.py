"""Tests of the sends that a topic's settings refuse or place, against a real broker."""

from functools import partial

import pytest

from dledger_py.client import Outgoing, SendRefused, sync
from dledger_py.client.queues import Queue
from tests.client.fake_broker import SEND, connected


def test_a_priority_is_refused_until_the_topic_has_priorities(rocketmq):
    with sync.connect(rocketmq.address) as mq, sync.connect(rocketmq.address) as operator:
        for state in ("does not exist", "has another type"):
            for send in (mq.send, mq.send_oneway, mq.request):
                with pytest.raises(SendRefused, match=f"{state} .*ensure_topic") as refusal:
                    send("Jobs", b"urgent", priority=1)
                assert (state == "does not exist") == refusal.value.retryable
            mq.send("Jobs", b"routine")
        mq.send("Jobs", b"forwarded", properties={"_SYS_MSG_PRIORITY_": "1"})
        operator.ensure_topic("Jobs", queues=6, message_type="PRIORITY")
        assert 5 == mq.send("Jobs", b"urgent", priority=5).queue_id


def test_a_message_without_a_priority_has_the_lowest_level(rocketmq):
    rocketmq.create_topic("Jobs", queues=6, type="PRIORITY")
    with sync.connect(rocketmq.address) as mq:
        receipts = [mq.send("Jobs", b"routine") for _ in range(3)]
        receipts += [mq.send("Jobs", b"routine", idempotency_key=key) for key in "abc"]
        receipts += mq.send_batch("Jobs", [b"routine"])
    assert {0} == {receipt.queue_id for receipt in receipts}


def test_a_fifo_topic_keeps_the_messages_without_a_group_in_one_queue(rocketmq):
    rocketmq.create_topic("Payments", queues=8, type="FIFO")
    with sync.connect(rocketmq.address) as mq:
        receipts = [mq.send("Payments", b"deposit", keys="alice") for _ in range(3)]
        receipts += [mq.send("Payments", b"deposit", idempotency_key=key) for key in "abc"]
        grouped = [mq.send("Payments", b"deposit", group=key) for key in "abc"]
    assert 1 == len({(receipt.broker, receipt.queue_id) for receipt in receipts})
    assert 3 == len({(receipt.broker, receipt.queue_id) for receipt in grouped})


def test_a_compacted_topic_keeps_the_values_of_a_key_in_one_queue(rocketmq):
    rocketmq.create_topic("Settings", queues=8, attributes={"cleanup.policy": "COMPACTION"})
    with sync.connect(rocketmq.address) as mq:
        send = partial(mq.send, "Settings", b"value", keys=["alice"])
        receipts = [send(), send(), send(), send(group="alice"), send(idempotency_key="once")]
        receipts += mq.send_batch("Settings", [Outgoing(body=b"value", keys=["alice"])] * 2)
        for _ in range(2):
            mq.send_oneway("Settings", b"value", keys="alice")
        ((broker, queue_id),) = {(receipt.broker, receipt.queue_id) for receipt in receipts}
        assert mq.pull("Settings", queue_id, 8, broker=broker, wait_s=10).messages
        with pytest.raises(SendRefused, match="different queues"):
            mq.send_batch("Settings", [Outgoing(body=b"value", keys=key) for key in "ab"])
        with pytest.raises(SendRefused, match="key is missing"):
            mq.send_oneway("Settings", b"value")


def test_a_one_way_send_that_the_broker_rejects_raises(rocketmq):
    with sync.connect(rocketmq.address) as mq:
        mq.send_oneway("t", b"accepted", tag="x" * 100)
        for text, options in [
            ("body is empty", {"body": b""}),
            ("cannot have lite topics", {"body": b"x", "lite_topic": "a"}),
            ("properties", {"body": b"x", "properties": {"a": "x" * 32_700}}),
        ]:
            with pytest.raises(SendRefused, match=text):
                mq.send_oneway("t", **options)


async def test_a_one_way_send_waits_only_once_for_a_silent_broker():
    async with connected() as (cluster, mq):
        await mq.send("t", b"connects")
        cluster.broker.handlers[SEND] = lambda peer, frame: None
        for _ in range(2):
            await mq.send_oneway("t", b"x", timeout_s=0.4)
        await cluster.broker.wait_for(lambda: cluster.broker.requests[-1].is_one_way)


async def test_arguments_that_would_be_ignored_are_rejected():
    async with connected() as (cluster, mq):
        for text, options in [
            ("belongs to topic 'other'", {"queue": Queue("other", "broker-a", 0)}),
            ("must be an int", {"queue": False}),
            ("with the property DELAY", {"priority": 1, "properties": {"DELAY": "3"}}),
        ]:
            for send in (mq.send, mq.send_oneway, mq.request):
                with pytest.raises((TypeError, ValueError), match=text):
                    await send("t", b"x", **options)
        for text, messages in [("is empty", iter(())), ("single dict", {"a": "b"})]:
            with pytest.raises((TypeError, ValueError), match=text):
                await mq.send_batch("t", messages)
        assert not cluster.broker.requests
        await mq.send_batch("t", [b"x"], queue=Queue("t", "broker-a", 0))
