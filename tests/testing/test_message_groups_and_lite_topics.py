"""Tests of the fixture's assertions and clock with message groups and lite topics."""

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
import trio

from dledger_py.client import connect


@asynccontextmanager
async def consumer(rocketmq, kind, **attributes):
    """Yield a function that sends to the key "a" or "b", and a consumer of both keys."""
    topic_type = "LITE" if kind == "lite_topic" else None
    await rocketmq.create_topic("t", queues=1, type=topic_type, attributes=attributes)
    await rocketmq.create_group("g", lite_parent=topic_type and "t")
    with trio.fail_after(60):
        async with connect(rocketmq.address, timeout_s=30) as mq:
            if kind == "lite_topic":
                context = mq.lite_consumer("g", "t", ["a", "b"])
            else:
                context = mq.pop_consumer("g", "t", ordered=True, order_by="message_group")
            async with context as messages:
                yield lambda body: mq.send("t", body.encode(), **{kind: body[0]}), messages


@pytest.mark.parametrize("kind", ["group", "lite_topic"])
async def test_the_clock_stops_when_each_key_is_unblocked(rocketmq, kind):
    attempts = []

    async def fail_twice(messages):
        async for message in messages:
            minutes = round((rocketmq.clock.now() - start) / timedelta(minutes=1))
            attempts.append((message.body, minutes))
            if message.body.endswith(b"1") and message.delivery_attempt < 3:
                message.nack(timedelta(minutes=7 if message.body == b"a1" else 10))
            else:
                message.ack()

    async with consumer(rocketmq, kind) as (send, messages), trio.open_nursery() as nursery:
        start = rocketmq.clock.now()
        nursery.start_soon(fail_twice, messages)
        for body in ("a1", "b1", "a2"):
            await send(body)
        await rocketmq.clock.advance(hours=1, patience_s=30)
        messages.stop()
    assert [
        *[(b"a1", 0), (b"a1", 7), (b"a1", 14), (b"a2", 14)],
        *[(b"b1", 0), (b"b1", 10), (b"b1", 20)],
    ] == sorted(attempts)
    assert "stopped waiting" not in rocketmq.blocking.report()


@pytest.mark.parametrize("kind", ["group", "lite_topic"])
async def test_assertions_see_the_acknowledgements_of_each_key(rocketmq, kind):
    async with consumer(rocketmq, kind) as (send, messages):
        for body in ("a1", "a2", "b1"):
            await send(body)
        received = {(message := await anext(messages)).body: message for _ in range(2)}
        received[b"b1"].ack()
        await rocketmq.assert_delivered("t", b"b1", to="g")
        await rocketmq.assert_not_delivered("t", b"a1", to="g")
        await rocketmq.assert_not_delivered("t", b"a2", to="g")
        assert [b"a1", b"a2", b"b1"] == [message.body for message in await rocketmq.messages("t")]
        with pytest.raises(AssertionError, match=r"'a', id \w+\n.*popped by g and still invisible"):
            await rocketmq.assert_delivered("t", b"a1", to="g", timeout_s=0)


async def test_the_clock_does_not_wait_for_a_lite_topic_without_subscribers(rocketmq):
    async with consumer(rocketmq, "lite_topic") as (send, messages), trio.open_nursery() as nursery:
        nursery.start_soon(anext, messages, None)
        await send("c1")
        await rocketmq.clock.advance(minutes=1)
        messages.stop()
    assert "stopped waiting" not in rocketmq.blocking.report()
    await rocketmq.assert_delivered("t", lite_topic="c")
    await rocketmq.assert_not_delivered("t", lite_topic="c", to="g")
    await rocketmq.assert_not_delivered("t", lite_topic="a")


async def test_advancing_expires_idle_lite_topics_but_not_live_subscriptions(rocketmq):
    expiration = {"lite.topic.expiration": 15}
    async with consumer(rocketmq, "lite_topic", **expiration) as (send, messages):
        await send("a1")
        (await anext(messages)).ack()
        await send("c1")
        await rocketmq.clock.advance(minutes=10)
        await send("d1")
        await rocketmq.clock.advance(minutes=10)
        assert [b"d1"] == [message.body for message in await rocketmq.messages("t")]
        await rocketmq.assert_delivered("t", b"a1", to="g")
        await rocketmq.clock.advance(days=1)
        await send("a2")
        assert b"a2" == (await anext(messages)).body
        await rocketmq.assert_not_delivered("t", b"a2", to="g")
        assert [b"a2"] == [message.body for message in await rocketmq.messages("t", lite_topic="a")]


async def test_the_periodic_cleanup_keeps_a_consumers_state_after_the_clock_has_moved(rocketmq):
    async def clean_up():
        broker = (await rocketmq._target.backend.cluster.group.wait_leader()).broker
        await broker.parts.lite_cleanup.current.expire_subscriptions()
        await broker.parts.lite_cleanup.current.expire_topics()
        return broker.context.state.lite_subscriptions.count

    async with consumer(rocketmq, "lite_topic") as (send, messages):
        await send("a1")
        (await anext(messages)).nack(retry_after=60)
        await rocketmq.clock.advance(hours=1)
        assert 2 == rocketmq._thread.call(clean_up)
        assert 2 == (await anext(messages)).delivery_attempt
