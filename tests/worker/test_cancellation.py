"""Tests what a time limit and the end of the drain do to a running handler."""

import asyncio
import threading

import anyio
import pytest

from dledger_py.client.sync import Message, connect
from dledger_py.worker import Worker, cancellation
from tests.polling import PATIENCE_S, block_until

pytestmark = pytest.mark.slow


@pytest.fixture(params=["time limit", "drain"])
def cancel(request, rocketmq, rocketmq_worker, monkeypatch):
    """Return a function that runs an async function in a handler until that has been cancelled."""
    monkeypatch.setattr(cancellation, "CLEAN_UP_S", PATIENCE_S)

    def run(function):
        app, started = Worker(drain_timeout_s=0.05), threading.Event()
        timeout_s = 0.05 if request.param == "time limit" else None

        @app.handler("Orders", group="billing", attempts=1, timeout_s=timeout_s)
        async def bill(body: bytes):
            started.set()
            await function()

        with rocketmq_worker(app) as worker:
            worker.client.send("Orders", "a")
            block_until(started.is_set)
            if timeout_s:
                assert "time limit" in rocketmq.assert_dead_letter("billing").dead_letter_reason

    return run


async def keep_busy():
    while True:
        await asyncio.to_thread(int)


@pytest.mark.parametrize("work", [anyio.sleep_forever, keep_busy])
@pytest.mark.parametrize("start", [lambda call: call, asyncio.gather], ids=["inline", "in a task"])
def test_clean_up_code_can_await(cancel, work, start):
    events = []

    async def use_database():
        events.append("begin")
        try:
            await work()
        finally:
            for _ in range(3):
                await asyncio.to_thread(int)
            events.append("roll back")

    cancel(lambda: start(use_database()))
    assert ["begin", "roll back"] == events


def test_a_handler_that_ignores_the_cancellation_is_cancelled_again(cancel, monkeypatch):
    monkeypatch.setattr(cancellation, "CLEAN_UP_S", 0.01)

    async def ignore():
        try:
            await anyio.sleep_forever()
        except asyncio.CancelledError:
            await anyio.sleep_forever()

    cancel(ignore)


def test_a_shield_of_anyio_is_respected(cancel):
    shields = []

    async def commit():
        with anyio.move_on_after(0.2, shield=True) as shield:
            await anyio.sleep_forever()
        shields.append(shield)
        await anyio.sleep_forever()

    cancel(commit)
    assert shields


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("batch", [None, 1])
def test_a_key_waits_for_a_thread_that_outlives_the_drain(
    rocketmq, rocketmq_worker, backend, batch
):
    old, new, seen = Worker(drain_timeout_s=0), Worker(), []
    started, may_return = threading.Event(), threading.Event()

    @old.handler("Orders", group="billing", ordered=True, batch=batch)
    def slow(body: list[bytes] if batch else bytes):
        started.set()
        may_return.wait(PATIENCE_S)

    @new.handler("Orders", group="billing", ordered=True)
    def quick(text: str, message: Message):
        seen.append((text, message.delivery_attempt))

    rocketmq.create_topic("Orders", queues=1)
    with connect(rocketmq.address) as mq:
        for text in "ab":
            mq.send("Orders", text, group="key")
    try:
        with rocketmq_worker(old, backend=backend):
            block_until(started.is_set)
        with rocketmq_worker(new) as worker:
            worker.client.send("Orders", "other", group="other key")
            rocketmq.clock.advance(seconds=20)
            worker.wait_idle()
            assert [("other", 1)] == seen
            rocketmq.clock.advance(seconds=30)
            worker.wait_idle()
    finally:
        may_return.set()
    assert [("other", 1), ("a", 2), ("b", 1)] == seen
