"""Tests the retries and dead letters of a consumer group that consumes a dead-letter topic."""

from contextlib import asynccontextmanager

import pytest
import trio

from dledger_py.admin import Admin, job_actions
from dledger_py.admin.jobs import list_jobs
from dledger_py.admin.message_states import counts
from dledger_py.admin.messages.dead_letters import resend_dead_letter
from dledger_py.client import connect

DEADLINE_S = 120
DEAD = "%DLQ%shop"
KINDS = ["consumer", "pop_consumer"]


@asynccontextmanager
async def open_shop(rocketmq):
    """Yield a client and an `Admin`, once the group `shop` has a dead letter from `Orders`."""
    with trio.fail_after(DEADLINE_S):
        async with connect(rocketmq.address) as mq:
            await mq.send("Orders", b"bad")
            async with mq.pop_consumer("shop", "Orders", from_="first") as messages:
                (await anext(messages)).reject()
            yield mq, Admin(rocketmq.address, DEADLINE_S)


@asynccontextmanager
async def audited(mq, kind, topic=DEAD):
    """Yield the next message of the group `audit`."""
    async with getattr(mq, kind)("audit", topic, from_="first") as messages:
        yield await anext(messages)


@pytest.mark.parametrize("kind", KINDS)
async def test_a_resent_dead_letter_returns_to_the_consumer_of_dead_letters(rocketmq, kind):
    async with open_shop(rocketmq) as (mq, _admin):
        async with audited(mq, kind) as message:
            message.reject()
        await resend_dead_letter(mq, await rocketmq.assert_dead_letter("audit"), "audit", None)

        async with audited(mq, kind) as message:
            assert ("Orders", 1) == (message.topic, message.delivery_attempt)


@pytest.mark.parametrize("next_kind", KINDS)
@pytest.mark.parametrize("kind", KINDS)
async def test_a_retry_survives_the_deletion_of_the_original_topic(rocketmq, kind, next_kind):
    async with open_shop(rocketmq) as (mq, admin):
        async with audited(mq, kind) as message:
            message.nack(retry_after=3600)
        await admin.delete_topic("Orders", force=True)
        await rocketmq.clock.advance(hours=2)

        async with audited(mq, next_kind) as message:
            assert "Orders" == message.properties["RETRY_TOPIC"]


async def test_a_forwarded_dead_letter_survives_the_deletion_of_the_original_topic(rocketmq):
    async with open_shop(rocketmq) as (mq, admin):
        await mq.send("Repairs", b"bad", properties={"RETRY_TOPIC": "Orders"}, delay=3600)
        await admin.delete_topic("Orders", force=True)
        await rocketmq.clock.advance(hours=2)

        async with audited(mq, "consumer", "Repairs") as message:
            assert b"bad" == message.body


@pytest.mark.parametrize("kind", KINDS)
async def test_a_retry_is_a_job_of_the_dead_letter_topic(rocketmq, kind):
    async with open_shop(rocketmq) as (mq, admin):
        async with audited(mq, kind) as message:
            message.nack(retry_after=3600)
        (job,) = (await list_jobs(admin, "audit", "retrying", topic=DEAD)).jobs
        await job_actions.run_now(admin, "audit", job.id)
        async with audited(mq, kind) as message:
            message.nack(retry_after=3600)
        assert 1 == (await counts(admin, "audit", topic=DEAD)).total.retrying

        await job_actions.purge(admin, "audit", DEAD)

        assert 0 == (await counts(admin, "audit")).total.retrying


@pytest.mark.parametrize("kind", KINDS)
async def test_a_consumed_topic_that_a_producer_has_set_is_ignored(rocketmq, kind):
    async with open_shop(rocketmq) as (mq, admin):
        await mq.send("Repairs", b"bad", properties={"__CONSUMED_TOPIC": DEAD})
        async with audited(mq, kind, "Repairs") as message:
            message.reject()

        assert ["Repairs"] == [job.topic for job in (await list_jobs(admin, "audit", "dead")).jobs]
