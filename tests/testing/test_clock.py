"""Tests of advancing virtual time while client requests are still in flight."""

import threading
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest
import trio

from dledger_py.client import TransactionState, connect, sync
from dledger_py.client.transport.pool import WATCHES
from dledger_py.embedded.clock import Clock

HOUR = timedelta(hours=1)
PATIENT = {"patience_s": 30}


@asynccontextmanager
async def client(rocketmq, **options):
    with trio.fail_after(90):
        async with connect(rocketmq.address, timeout_s=30, **options) as mq:
            yield mq


async def fail_all(messages):
    async for message in messages:
        message.nack()


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
@pytest.mark.parametrize("watched", [True, False], ids=["here", "as another process"])
async def test_one_advance_takes_a_worker_through_all_retries(rocketmq, monkeypatch, kind, watched):
    if not watched:
        monkeypatch.delitem(WATCHES, rocketmq.address)
    async with client(rocketmq) as mq:
        await mq.send("Orders", b"broken")
        async with getattr(mq, kind)("billing", "Orders") as messages, trio.open_nursery() as tasks:
            (await anext(messages)).nack()
            tasks.start_soon(fail_all, messages)
            await rocketmq.clock.advance(hours=4, minutes=40, **PATIENT)
            assert [] == await rocketmq.dead_letters()
            await rocketmq.clock.advance(hours=3, **PATIENT)
            assert [17] == [message.reconsume_times for message in await rocketmq.dead_letters()]
            messages.stop()


async def test_advance_waits_for_a_retry_that_becomes_due_between_two_steps(rocketmq, monkeypatch):
    step = Clock._step

    async def step_then_stall(clock, broker, step_ms):
        happened = await step(clock, broker, step_ms // 2)
        clock._offset.ms += step_ms - step_ms // 2
        return happened

    async def fail_slowly(messages):
        async for message in messages:
            for _ in range(20):
                await mq.send("Audit", b"tried")
            message.nack()

    monkeypatch.setattr(Clock, "_step", step_then_stall)
    async with client(rocketmq) as mq:
        await mq.send("Orders", b"broken")
        async with mq.pop_consumer("billing", "Orders") as messages, trio.open_nursery() as tasks:
            (await anext(messages)).nack()
            tasks.start_soon(fail_slowly, messages)
            await rocketmq.clock.advance(minutes=5, **PATIENT)
            assert 4 * 20 == len(await rocketmq.messages("Audit"))  # At 0:10, 0:40, 1:40 and 3:40.
            messages.stop()


def test_an_assertion_advances_the_clock_for_a_worker_that_starts_late(rocketmq):
    def work():
        with sync.connect(rocketmq.address, timeout_s=30) as mq:
            mq.send("Orders", b"broken")
            mq.send("Orders", b"later", delay=3 * HOUR)
            with mq.consumer("billing", "Orders", max_reconsume_times=2) as messages:
                for _ in range(3):
                    messages.receive(30).nack()

    worker = threading.Thread(target=work)
    worker.start()
    rocketmq.assert_dead_letter("billing", b"broken", within=HOUR / 2)
    worker.join()
    rocketmq.assert_not_delivered("Orders", b"later")


def test_a_nack_and_a_one_way_send_arrive_before_the_clock_advances(rocketmq):
    with sync.connect(rocketmq.address, timeout_s=30) as mq:
        mq.send_oneway("Orders", b"x", properties={"DELAY": "17"})
        rocketmq.clock.advance(HOUR, patience_s=0)
        assert 1 == len(rocketmq.messages("Orders"))
        with mq.consumer("billing", "Orders") as messages:
            messages.receive(30).nack(HOUR)
            rocketmq.clock.advance(HOUR, patience_s=0)
            assert 1 == len(rocketmq.messages("%RETRY%billing"))


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_popped_message_is_redelivered_once_if_only_the_test_receives(rocketmq, ordered):
    async with client(rocketmq) as mq:
        await rocketmq.clock.advance(days=1)  # Pop requests carry the client's time.
        await mq.send("Orders", b"x")
        async with mq.pop_consumer("g", "Orders", invisible_s=300, ordered=ordered) as messages:
            await anext(messages)
            await rocketmq.clock.advance(days=1)
            (await anext(messages)).ack()
            await rocketmq.assert_delivered("Orders", to="g")
    assert (0 if ordered else 1) == len(await rocketmq.messages("%RETRY%g+Orders"))
    assert "gave up" not in rocketmq.blocking.report()


async def test_an_expired_prefetched_message_is_not_delivered(rocketmq):
    async with client(rocketmq) as mq:
        for body in (b"1", b"2"):
            await mq.send("Orders", body, group="a")
        async with mq.pop_consumer("g", "Orders", invisible_s=300) as messages:
            (await anext(messages)).ack()
            await rocketmq.clock.advance(HOUR)
            again = await anext(messages)
    assert (b"2", 1) == (again.body, again.reconsume_times)


async def test_a_delivery_time_is_relative_to_the_senders_clock(rocketmq):
    await rocketmq.clock.advance(days=1)
    async with client(rocketmq) as mq:
        await mq.send("Orders", b"x", delay=datetime.now(UTC) + HOUR)
    await rocketmq.assert_not_delivered("Orders")
    await rocketmq.clock.advance(HOUR)
    assert 1 == len(await rocketmq.messages("Orders"))


async def test_one_advance_checks_a_transaction_until_it_ends(rocketmq):
    answers = [TransactionState.COMMIT, *[TransactionState.UNKNOWN] * 5]

    async def check(_message):
        return answers.pop()

    await rocketmq.abandon_transaction("Orders", b"x", producer_group="shop")
    async with client(rocketmq, producer_group="shop", check=check):
        await rocketmq.clock.advance(HOUR, **PATIENT)
    (committed,) = await rocketmq.messages("Orders")
    assert "6" == committed.properties["TRANSACTION_CHECK_TIMES"]


def test_a_transaction_without_a_producer_expires(rocketmq):
    rocketmq.abandon_transaction("Orders", b"x", producer_group="shop")
    rocketmq.clock.advance(hours=73, patience_s=0)
    assert "the transaction expired" in rocketmq.report()
    assert "stopped waiting for a producer of group shop" in rocketmq.report()


@pytest.mark.rocketmq(retention_hours=3, keep_unfinished=False)
async def test_retention_deletes_only_old_messages(rocketmq_cluster):
    async with client(rocketmq_cluster) as mq:
        for body in (b"old", b"new"):
            receipt = await mq.send("Orders", body, group="a")
            await rocketmq_cluster.clock.advance(hours=2)
            await rocketmq_cluster.restart(await rocketmq_cluster.wait_leader())
        assert receipt.queue_offset == await mq.min_offset(
            "Orders", receipt.queue_id, broker=receipt.broker
        )
    assert [b"new"] == [message.body for message in await rocketmq_cluster.messages("Orders")]


def test_invalid_durations_are_rejected(rocketmq):
    with pytest.raises(TypeError, match="must be a timedelta"):
        rocketmq.clock.advance(5)
    for wrong in ({"hours": -1}, {"days": 10_000}, {"patience_s": -1}):
        with pytest.raises(ValueError):
            rocketmq.clock.advance(**wrong)
