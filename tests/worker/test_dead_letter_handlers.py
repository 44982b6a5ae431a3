"""Tests handlers that consume a dead-letter topic and fail."""

import anyio
import pytest

from dledger_py.admin import Admin, jobs
from dledger_py.client import Message, connect
from dledger_py.worker import Worker

DEAD = "%DLQ%billing"


async def fail_an_order(rocketmq, rocketmq_worker):
    """Store a dead letter that has used all the attempts that a group has by default."""
    app = Worker()

    @app.handler("Orders", group="billing", backoff=1)
    async def bill(message: Message):
        message.nack()

    async with rocketmq_worker(app) as worker:
        await worker.client.send("Orders", "bad")
        await rocketmq.clock.advance(minutes=5)
        await rocketmq.assert_dead_letter("billing")


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_group_does_not_add_a_dead_letter_of_its_own_again(
    rocketmq, rocketmq_worker, ordered
):
    await fail_an_order(rocketmq, rocketmq_worker)
    app, calls = Worker(), []

    @app.handler(DEAD, group="billing", attempts=1, ordered=ordered)
    async def alert(message: Message):
        calls.append(message)
        if len(calls) < 5:
            message.nack()

    async with rocketmq_worker(app):
        await rocketmq.clock.advance(minutes=5)

    assert (1, 1) == (len(calls), len(await rocketmq.dead_letters("billing")))


@pytest.mark.parametrize("group", ["audit", "billing"])
@pytest.mark.parametrize("ordered, attempts", [(False, 3), (True, 3), (False, "default")])
async def test_a_handler_of_dead_letters_has_its_own_attempts(
    rocketmq, rocketmq_worker, group, ordered, attempts
):
    await fail_an_order(rocketmq, rocketmq_worker)
    app, seen = Worker(), []

    @app.handler(DEAD, group=group, attempts=attempts, backoff=1, ordered=ordered)
    async def alert(message: Message):
        seen.append(message.delivery_attempt)
        if len(seen) < 20:
            message.nack()

    async with rocketmq_worker(app):
        await rocketmq.clock.advance(minutes=5)

    assert list(range(1, (17 if attempts == "default" else attempts) + 1)) == seen
    assert 1 == len(await rocketmq.dead_letters(group))


async def test_a_nack_without_a_reason_does_not_add_a_dead_letter_again(rocketmq, rocketmq_worker):
    await fail_an_order(rocketmq, rocketmq_worker)

    async with connect(rocketmq.address) as mq, mq.pop_consumer("billing", DEAD) as messages:
        with anyio.fail_after(30):
            for _ in range(17):
                (await anext(messages)).nack(retry_after=0)
    await rocketmq.clock.advance(minutes=5)

    assert 1 == len(await rocketmq.dead_letters("billing"))


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("attempts", [1, 3])
async def test_the_jobs_of_a_handler_of_dead_letters_show_only_its_own_attempts(
    rocketmq, rocketmq_worker, ordered, attempts
):
    await fail_an_order(rocketmq, rocketmq_worker)
    app = Worker()

    @app.handler(
        DEAD, group="audit", attempts=attempts, backoff=[1] * (attempts - 1), ordered=ordered
    )
    async def alert(message: Message):
        message.nack()

    async with rocketmq_worker(app):
        await rocketmq.clock.advance(minutes=5)

    page = await jobs.list_jobs(Admin(rocketmq.address), "audit", "dead")
    assert [attempts] == [job.failed_attempts for job in page.jobs]
