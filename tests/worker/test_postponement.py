"""Tests that a handler can postpone a message without counting an attempt."""

import logging
import pickle
from datetime import timedelta
from itertools import pairwise
from threading import Event

import anyio
import pytest

from dledger_py.admin import Admin
from dledger_py.broker.pop.held_pops import HeldPops
from dledger_py.client import Message, sync
from dledger_py.worker import Postpone, Retry, Worker
from dledger_py.worker.process.metrics import collect
from tests.polling import PATIENCE_S


@pytest.mark.parametrize("options", [{}, {"ordered": True}, {"batch": 1}], ids=str)
def test_a_message_outlasts_the_limits_of_its_handler_and_its_group(
    rocketmq, rocketmq_worker, caplog, options
):
    app, deliveries, done = Worker(), [], Event()
    caplog.set_level(logging.DEBUG, "dledger_py.worker.deliveries")
    given_type = list[Message] if "batch" in options else Message

    @app.handler("Orders", group="billing", attempts=1, **options)
    async def bill(given: given_type):
        message = given[0] if "batch" in options else given
        deaths = message.properties.get("CONSUMER_DEATHS")
        deliveries.append((message.delivery_attempt, message.group, deaths))
        if len(deliveries) <= 50:  # The group allows 17 attempts.
            raise Postpone("rate limit", after=0)
        done.set()

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1", group="alice")
        assert done.wait(PATIENCE_S)
        worker.wait_idle()
        statistics = worker.statistics()

    assert [(1, "alice", None)] * 51 == deliveries
    outcomes = {sample.labels["outcome"]: sample.value for sample in collect(statistics)[0].samples}
    assert {"postponed": 50, "succeeded": 1} == {key: n for key, n in outcomes.items() if n}
    levels = [record.levelname for record in caplog.records if record.name.endswith("deliveries")]
    assert ["DEBUG"] * 50 == levels


@pytest.mark.parametrize("ordered", [False, True])
def test_a_postponed_job_waits_and_is_listed_with_its_earlier_attempts(
    rocketmq, rocketmq_worker, ordered
):
    app, calls = Worker(), []
    errors = [KeyError(), Postpone("rate limit", after="10m"), KeyError(), KeyError()]

    @app.handler("Orders", group="billing", attempts=3, backoff=60, ordered=ordered)
    def bill(message: sync.Message):
        calls.append((message.delivery_attempt, rocketmq.clock.now()))
        raise errors.pop(0)

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1", group="alice")
        rocketmq.clock.advance(minutes=5)
        page = anyio.run(Admin(rocketmq.address).list_jobs, "billing", "retrying", backend="trio")
        rocketmq.assert_dead_letter("billing", within=timedelta(minutes=10))

    [job] = page.jobs
    assert ("postponed: rate limit", 1) == (job.last_error, job.failed_attempts)
    attempts, times = zip(*calls, strict=True)
    assert (1, 2, 2, 3) == attempts
    assert [1, 10, 1] == [
        round((end - start).total_seconds() / 60) for start, end in pairwise(times)
    ]


@pytest.mark.not_awkward("groups", reason="priorities apply only within one broker group")
def test_a_postponed_message_keeps_its_priority_and_its_consumer_does_not_yield(
    rocketmq, rocketmq_worker, monkeypatch
):
    seen, yields = [], []
    monkeypatch.setattr(HeldPops, "record_release", lambda *arguments: yields.append(arguments))
    rocketmq.create_topic("Tasks", queues=3, type="PRIORITY")
    app = Worker()

    @app.handler("Tasks", group="workers", concurrency=1)
    async def run(task: str):
        seen.append(task)
        if len(seen) <= 2:
            raise Postpone(after="1m")

    with rocketmq_worker(app) as worker, rocketmq_worker(app):
        worker.client.send("Tasks", "low", priority=0)
        worker.client.send("Tasks", "high", priority=2)
        worker.wait_idle()
        assert ([], 2) == (yields, len(seen))
    with sync.connect(rocketmq.address) as mq:
        mq.send("Tasks", "middle", priority=1)
    rocketmq.clock.advance(minutes=2)
    with rocketmq_worker(app) as worker:
        worker.wait_idle()

    assert ["high", "middle", "low"] == seen[2:]


def test_a_batch_postpones_only_the_messages_that_it_has_not_settled(rocketmq, rocketmq_worker):
    app, batches = Worker(), []

    @app.handler("Orders", group="billing", batch=2, batch_wait_s=1, concurrency=1, attempts=1)
    async def bill(messages: list[Message]):
        batches.append([message.text for message in messages])
        if len(batches) == 1:
            messages[0].ack()
            raise Postpone(after=30)

    rocketmq.create_topic("Orders", queues=1)
    with sync.connect(rocketmq.address) as mq:
        mq.send_batch("Orders", ["a", "b"])
    with rocketmq_worker(app) as worker:
        rocketmq.clock.advance(minutes=1)
        counters = worker.statistics().handlers["bill"]

    assert ([["a", "b"], ["b"]], 2, 1) == (batches, counters.succeeded, counters.postponed)


def test_a_postponed_tick_runs_before_the_next_one(rocketmq, rocketmq_worker):
    app, ticks = Worker(), []

    @app.periodic("report", every="1h")
    async def report(tick: str):
        ticks.append(tick)
        if len(ticks) <= 2:
            raise Postpone(after="40m")

    with rocketmq_worker(app):
        rocketmq.clock.advance(hours=2, minutes=30)

    assert ticks[0] == ticks[1] == ticks[2] < ticks[3]


def test_a_postponement_needs_a_valid_delay_and_is_not_a_retry():
    copy = pickle.loads(pickle.dumps(Postpone("busy", after=timedelta(minutes=1))))
    assert ("busy", 60, False) == (str(copy), copy.after_s, isinstance(copy, Retry))
    with pytest.raises(TypeError, match="after"):
        Postpone("busy")
    with pytest.raises(TypeError, match="pass a delay as after="):
        Postpone(30, after=30)
    with pytest.raises(ValueError, match="after"):
        Postpone(after="13h")
