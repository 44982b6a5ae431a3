"""Tests that the Python client's consumers receive the dead letters that an operator resends."""

import pytest
import trio

from dledger_py.admin.messages.dead_letters import resend_dead_letter
from dledger_py.client import ClientError, connect
from dledger_py.testing import AsyncRocketMQ
from tests.admin.broker_groups import open_groups

DEADLINE_S = 120


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
async def test_a_resent_dead_letter_is_delivered(rocketmq: AsyncRocketMQ, kind, ordered) -> None:
    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq.address) as mq:
            await mq.send("Orders", b"bad")
            consume = getattr(mq, kind)
            async with consume("shop", "Orders", from_="first", ordered=ordered) as messages:
                (await anext(messages)).reject()
                await resend_dead_letter(
                    mq, await rocketmq.assert_dead_letter("shop"), "shop", None
                )
                again = await anext(messages)
                again.ack()

    assert (b"bad", "Orders", 0) == (again.body, again.topic, again.reconsume_times)


async def test_an_ordered_consumer_counts_a_failure_against_the_failed_message(
    rocketmq: AsyncRocketMQ,
) -> None:
    seen = []
    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq.address) as mq:
            for body in (b"bad", b"good"):
                await mq.send("Orders", body, group="a")
            async with mq.pop_consumer("shop", "Orders", from_="first", ordered=True) as messages:
                for fails in (True, True, False, False):
                    message = await anext(messages)
                    seen.append((message.body, message.reconsume_times))
                    if fails:
                        message.nack(retry_after=0.001)
                    else:
                        message.ack()

    assert [(b"bad", 0), (b"bad", 1), (b"bad", 2), (b"good", 0)] == seen


async def test_an_ordered_consumer_counts_the_failures_of_a_resent_dead_letter(rocketmq) -> None:
    attempts = []
    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq.address) as mq:
            await mq.send("Orders", b"bad")
            async with mq.pop_consumer("shop", "Orders", from_="first", ordered=True) as messages:
                (await anext(messages)).reject()
                letter = await rocketmq.assert_dead_letter("shop")
                await resend_dead_letter(mq, letter, "shop", None)
                for _ in range(3):
                    message = await anext(messages)
                    attempts.append(message.delivery_attempt)
                    message.nack(retry_after=0.001)

    assert [1, 2, 3] == attempts


async def test_a_resent_dead_letter_does_not_displace_waiting_ordered_messages(rocketmq) -> None:
    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq.address) as mq:
            for body in (b"bad", b"first", b"second"):
                await mq.send("Orders", body, group="a")
            async with mq.pop_consumer("shop", "Orders", from_="first", ordered=True) as messages:
                (await anext(messages)).reject()
                first = await anext(messages)
                await resend_dead_letter(
                    mq, await rocketmq.assert_dead_letter("shop"), "shop", None
                )
                first.ack()
                second = await anext(messages)
                second.ack()
                resent = await anext(messages)
                resent.ack()

    assert (b"second", 0) == (second.body, second.reconsume_times)
    assert b"bad" == resent.body


async def test_a_popped_dead_letter_is_resent_to_a_group_that_switched_to_pulling(rocketmq) -> None:
    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq.address) as mq:
            await mq.send("Orders", b"bad")
            async with mq.pop_consumer("pops", "Orders", from_="first") as messages:
                (await anext(messages)).reject()
            await resend_dead_letter(
                mq, await rocketmq.assert_dead_letter("pops"), "pops", "Repairs"
            )
            async with mq.consumer("pulls", "Repairs", from_="first") as messages:
                (await anext(messages)).reject()
                letter = await rocketmq.assert_dead_letter("pulls")
            await resend_dead_letter(mq, letter, "pulls", None)
            async with mq.consumer("pulls", "Repairs") as messages:
                again = await anext(messages)
                again.ack()

    assert "%RETRY%pulls" == again.queue.topic


async def test_a_dead_letter_that_its_group_would_never_pop_is_not_resent(rocketmq) -> None:
    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq.address) as mq:
            await mq.send("Orders", b"bad")
            for group, topic in (("shop", "Orders"), ("audit", "%DLQ%shop")):
                async with mq.pop_consumer(group, topic, from_="first") as messages:
                    (await anext(messages)).reject()
                letter = await rocketmq.assert_dead_letter(group)
            del letter.properties["__CONSUMED_TOPIC"]  # Earlier releases do not record it.

            with pytest.raises(ClientError, match="the group consumes dead letters"):
                await resend_dead_letter(mq, letter, "audit", None)


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
async def test_a_dead_letter_is_not_resent_to_a_group_that_was_unsubscribed(tmp_path, kind) -> None:
    with trio.fail_after(DEADLINE_S):
        async with open_groups(tmp_path) as site:
            await site.create("T", "a")
            async with connect(site.admin.name_servers) as mq:
                await mq.send("T", b"bad")
                async with getattr(mq, kind)("shop", "T", from_="first") as messages:
                    (await anext(messages)).reject()
            await site.run("unsubscribeGroup -g shop -t T --force")

            refused = await site.run("resendDeadLetters -g shop --all", 1)
            assert "has been unsubscribed" in str(refused.exception)

            async with getattr(site.client, kind)("shop", "T", from_="first") as messages:
                (await anext(messages)).ack()
                assert "1 sent" in (await site.run("resendDeadLetters -g shop --all")).output
                assert b"bad" == (await anext(messages)).body
