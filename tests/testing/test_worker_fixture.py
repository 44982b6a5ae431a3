"""Tests that the `rocketmq_worker` fixture keeps a worker and the clock in step."""

import threading
from datetime import timedelta

import pytest
import trio

from dledger_py.client import Client, Message, Sql, sync
from dledger_py.worker import Worker


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"from_": "last"}], ids=str)
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.sampled(3)
def test_one_advance_runs_every_retry(rocketmq, rocketmq_worker, backend, options):
    app, attempts = Worker(), []

    @app.handler("Orders", group="billing", attempts=4, backoff=[60, 600], **options)
    def bill(message: sync.Message) -> None:
        attempts.append(message.delivery_attempt)
        raise KeyError("price")

    with rocketmq_worker(app, backend=backend) as worker:
        worker.client.send("Orders", "o-1", group="ada" if "ordered" in options else None)
        worker.wait_idle()
        assert [1] == attempts
        rocketmq.clock.advance(minutes=11)
        assert [1, 2, 3] == attempts
        rocketmq.clock.advance(minutes=10)
        assert [1, 2, 3, 4] == attempts
        assert ["KeyError: 'price'"] == [
            dead.dead_letter_reason for dead in rocketmq.dead_letters()
        ]


async def test_idleness_includes_messages_that_handlers_send(rocketmq_cluster, rocketmq_worker):
    app, batches = Worker(), []

    @app.handler("Countdown", group="counter")
    async def count(body: str, mq: Client) -> None:
        await mq.send(*(("Countdown", body[1:]) if body[1:] else ("Done", "done")))

    @app.handler("Done", group="archive", batch=10, batch_wait_s=0.02)
    async def archive(bodies: list[str]) -> None:
        batches.append(bodies)

    async with rocketmq_worker(app) as worker:
        await worker.client.send("Countdown", "12345")
        await worker.wait_idle()
        assert [["done"]] == batches
        assert 5 == len(await rocketmq_cluster.messages("Countdown"))


async def test_the_clock_waits_for_a_handler_beyond_its_patience(rocketmq, rocketmq_worker):
    app, attempts, started, release = Worker(), [], trio.Event(), trio.Event()

    @app.handler("Orders", group="billing")
    async def bill(message: Message) -> None:
        attempts.append(message.delivery_attempt)
        await message.extend()  # To the broker, an extension looks like a nack.
        started.set()
        await release.wait()

    async with rocketmq_worker(app) as worker, trio.open_nursery() as nursery:
        await worker.client.send("Orders", "o-1")
        await started.wait()
        before = rocketmq.clock.now()
        nursery.start_soon(lambda: rocketmq.clock.advance(hours=2, patience_s=0))
        try:
            with pytest.raises(AssertionError, match="the handlers of group billing to return"):
                await worker.wait_idle(timeout_s=0.2)
            assert rocketmq.clock.now() - before < timedelta(seconds=25)
        finally:
            release.set()
    assert rocketmq.clock.now() - before >= timedelta(hours=2)
    assert [1] == attempts


def test_a_stuck_handler_fails_the_advance(rocketmq, rocketmq_worker):
    app, started, release = Worker(), threading.Event(), threading.Event()

    @app.handler("Orders", group="billing")
    def bill(body: bytes) -> None:
        started.set()
        release.wait()

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1")
        started.wait()
        worker._target._timeout_s = 0
        try:
            with pytest.raises(AssertionError, match="the worker is still busy after 0 s"):
                rocketmq.clock.advance(hours=1)
        finally:
            release.set()
    rocketmq.assert_delivered("Orders", "o-1", to="billing")


@pytest.mark.parametrize("tags", ["paid", Sql("TAGS = 'paid'")], ids=["tags", "sql"])
def test_filtered_messages_do_not_keep_the_worker_busy(rocketmq_worker, tags, monkeypatch):
    monkeypatch.setattr("dledger_py.testing.workers.REACTION_TIMEOUT_S", 0)
    app = Worker()

    @app.handler("Orders", group="billing", tags=tags)
    async def bill(body: bytes) -> None: ...

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1", tag="new")
        worker.wait_idle()
        assert [0] == [handler.succeeded for handler in worker.statistics().handlers.values()]


def test_mistakes_are_explained(rocketmq_worker):
    app = Worker()

    @app.handler("Orders", group="billing")
    async def bill(body: bytes) -> None: ...

    with pytest.raises(TypeError, match=r"needs a dledger_py\.worker\.Worker"):
        rocketmq_worker(bill)
    with pytest.raises(AttributeError, match=r"use `with rocketmq_worker\(app\) as worker:`"):
        rocketmq_worker(app).wait_idle()


def test_a_start_up_hook_decides_how_its_topic_is_created(rocketmq_worker):
    app = Worker()

    @app.handler("Jobs", group="workers")
    @app.handler("Orders", group="billing")
    def handle(body: str) -> None: ...

    @app.on_startup
    def create(mq: sync.Client) -> None:
        mq.create_topic("Jobs", queues=10, message_type="PRIORITY")

    with rocketmq_worker(app) as worker:
        assert [9, 3] == [worker.client.queues(topic)[-1].queue_id for topic in ("Jobs", "Orders")]
