"""Tests that a worker counts what has happened to a message that its handler settles itself."""

import anyio
import pytest

from dledger_py.client import Message, sync
from dledger_py.worker import Worker
from tests.polling import wait_until

SCRIPTS = ["release", "ack raise", "ack nack", "release raise", "nack ack", "reject release"]


@pytest.mark.parametrize("kind", ["task", "thread", "batch"])
async def test_the_first_outcome_is_counted_and_a_second_is_logged(rocketmq, caplog, kind):
    app, seen = Worker(), []

    def play(message):
        if message.text not in seen:  # A released message succeeds when it returns.
            seen.append(message.text)
            for step in message.text.split():
                if step == "raise":
                    raise KeyError("too late")
                getattr(message, step)()

    async def task(message: Message):
        play(message)

    def thread(message: sync.Message):
        play(message)

    async def batch(messages: list[Message]):
        play(*messages)

    def counts():
        handler = running.statistics().handlers[kind]
        return handler.succeeded, handler.released, handler.retried, handler.dead_lettered

    options = {"backoff": 600, "batch": 1 if kind == "batch" else None}
    app.handler("Orders", group="billing", **options)(locals()[kind])
    await rocketmq.create_topic("Orders", queues=1)
    async with app.running(rocketmq.address) as running:
        await running.client.send_batch("Orders", SCRIPTS)
        await wait_until(lambda: counts()[1:] == (2, 1, 1))
        await rocketmq.clock.advance(seconds=2, patience_s=0)
        await wait_until(lambda: counts()[0] >= 4)

    assert (4, 2, 1, 1) == counts()
    assert 2 == caplog.text.count("failed after it had settled its message")
    assert 3 == caplog.text.count("has no effect")


async def test_a_cancelled_handler_releases_its_message_unless_it_has_acknowledged_it(rocketmq):
    app, seen = Worker(drain_timeout_s=0), []

    @app.handler("Orders", group="billing")
    async def hang(message: Message):
        if message.text == "ack":
            message.ack()
        seen.append(message.text)
        await anyio.sleep_forever()

    await rocketmq.create_topic("Orders", queues=1)
    async with app.running(rocketmq.address) as running:
        await running.client.send_batch("Orders", ["ack", "unsettled"])
        await wait_until(lambda: len(seen) == 2)

    handler = running.statistics().handlers["hang"]
    assert (1, 1, 0) == (handler.succeeded, handler.released, handler.retried)
