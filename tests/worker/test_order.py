"""Tests that default arguments keep order, and that a key waits for its message."""

import anyio
import pytest

from dledger_py.admin import Admin, groups
from dledger_py.client import ConsumerFailed, Message, connect
from dledger_py.worker import Retry, Worker
from tests.polling import wait_until

BEYOND_THE_LIMIT = 20  # A consumer group allows 17 attempts.


def count_dead_letters(running):
    return sum(handler.dead_lettered for handler in running.statistics().handlers.values())


@pytest.mark.parametrize(
    ("topic_type", "options", "expected"),
    [
        ("NORMAL", {"ordered": True}, ["deposit", "withdrawal"]),
        ("FIFO", {}, ["deposit", "withdrawal"]),
        ("FIFO", {"batch": 5, "batch_wait_s": 0.001}, ["deposit", "withdrawal"]),
        ("FIFO", {"attempts": 3}, ["withdrawal"]),
        ("FIFO", {"ordered": False, "attempts": None}, ["withdrawal", "deposit"]),
    ],
    ids=str,
)
async def test_a_key_waits_unless_the_handler_says_otherwise(
    rocketmq, topic_type, options, expected
):
    app, booked = Worker(), []
    await rocketmq.create_topic("Payments", queues=1, type=topic_type)

    async def book(text: str, message: Message):
        if text == "deposit" and message.delivery_attempt < BEYOND_THE_LIMIT:
            raise Retry("the database is down")
        booked.append(text)

    async def book_all(messages: list[Message]):
        [message] = messages  # A batch has at most one message of a key.
        await book(message.text, message)

    register = app.handler("Payments", group="booking", backoff=0, **options)
    register(book_all if "batch" in options else book)
    async with connect(rocketmq.address) as mq:
        for text in ("deposit", "withdrawal"):
            await mq.send("Payments", text, group="alice")
    async with app.running(rocketmq.address) as running:
        await wait_until(lambda: len(booked) + count_dead_letters(running) == 2)

    assert expected == booked


async def test_a_key_waits_for_a_release_that_can_decode_its_message(rocketmq):
    old, new, booked = Worker(), Worker(), []
    await rocketmq.create_topic("Payments", queues=1, type="FIFO")

    @old.handler("Payments", group="booking", backoff=0)
    async def book_whole_amounts(amount: int):
        booked.append(amount)

    @new.handler("Payments", group="booking")
    async def book(amount: float):
        booked.append(amount)

    async with old.running(rocketmq.address) as running:
        for account, amount in (("alice", 1.5), ("alice", 2), ("bob", 3)):
            await running.client.send("Payments", json=amount, group=account)
        await wait_until(lambda: booked)
    async with new.running(rocketmq.address):
        await wait_until(lambda: 2 in booked)

    assert [3, 1.5, 2] == booked


async def test_a_pop_consumer_follows_each_topic_even_if_it_is_created_later(rocketmq):
    await rocketmq.create_topic("Mails", queues=1)
    async with (
        connect(rocketmq.address) as mq,
        mq.pop_consumer("booking", ["Payments", "Mails"]) as messages,
    ):
        await rocketmq.create_topic("Payments", queues=1, type="FIFO")
        for text in ("a1", "a2", "b1"):
            await mq.send("Payments", text, group=text[0])
        with anyio.fail_after(30):
            payments = [await anext(messages), await anext(messages)]
            first, other = sorted(payments, key=lambda message: message.group)
            for text in ("m1", "m2"):
                await mq.send("Mails", text, group="m")
            mails = [await anext(messages), await anext(messages)]
            first.ack()
            second = await anext(messages)

    texts = [message.text for message in (first, other, *mails, second)]
    assert ["a1", "b1", "m1", "m2", "a2"] == texts


async def test_a_push_consumer_must_say_whether_it_keeps_a_fifo_topics_order(rocketmq):
    await rocketmq.create_topic("Payments", queues=1, type="FIFO")
    async with connect(rocketmq.address) as mq:
        await mq.send("Payments", "deposit", group="alice")
        with anyio.fail_after(30):
            async with mq.consumer("default", "Payments") as messages:
                with pytest.raises(ConsumerFailed, match="pass ordered=True"):
                    await anext(messages)
            async with mq.consumer("stated", "Payments", ordered=False) as messages:
                assert "deposit" == (await anext(messages)).text


async def test_a_push_consumer_without_a_limit_exceeds_that_of_its_group(rocketmq):
    await rocketmq.create_topic("Mails", queues=1)
    await groups.update(Admin(rocketmq.address), "mail", {"retry_max_times": 0}, force=True)
    async with (
        connect(rocketmq.address) as mq,
        mq.consumer("mail", "Mails", from_="first", max_reconsume_times=None) as messages,
    ):
        await mq.send("Mails", "welcome")
        (await anext(messages)).nack()
        await rocketmq.clock.advance(minutes=1)
        with anyio.fail_after(30):
            assert 2 == (await anext(messages)).delivery_attempt


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"group": "g" * 121}, "use at most 120 characters"),
        ({"topic": "t" * 128}, "use 1 to 127"),
        ({"ordered": "no"}, "ordered must be True, False or None"),
        ({"attempts": 1, "backoff": 5}, "backoff= has no effect with one attempt"),
        ({"batch_wait_s": 5}, "batch_wait_s= has no effect without batch="),
        ({"tags": ["paid || shipped"]}, "invalid tags"),
    ],
)
def test_an_argument_that_cannot_take_effect_is_refused(options, error):
    with pytest.raises((TypeError, ValueError), match=error):
        Worker().handler(**{"topic": "Orders", "group": "billing", **options})
