"""Tests of `Message.extend` and of automatic renewals on a real broker."""

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
import trio

from dledger_py.broker.pop.owners import PopOwners
from dledger_py.client import ConnectionLost, ConsumerFailed, ResponseError, connect, sync
from dledger_py.client.transport.queue_requests import QueueRequester
from dledger_py.remoting.commands.pop import ChangeInvisibleTime

MODES = {
    "unordered": {},
    "ordered": {"ordered": True},
    "keyed": {"ordered": True, "order_by": "message_group"},
}


@asynccontextmanager
async def popping(rocketmq, mode="unordered", count=1):
    await rocketmq.create_topic("t", queues=1, type="LITE" if mode == "lite" else None)
    await rocketmq.create_group("g", lite_parent="t" if mode == "lite" else None)
    with trio.fail_after(60):
        async with connect(rocketmq.address, timeout_s=30) as mq:
            for number in range(count):
                await mq.send(
                    "t", f"{number}", **{"lite_topic" if mode == "lite" else "group": "a"}
                )
            if mode == "lite":
                context = mq.lite_consumer("g", "t", "a")
            else:
                context = mq.pop_consumer("g", "t", **MODES[mode])
            async with context as messages:
                yield messages


def after_each_change(monkeypatch, action):
    """Run *action* when the broker has changed an invisible time, before the client knows."""
    request_once = QueueRequester.request_once

    async def intercept(self, queue, request, *arguments):
        reply = await request_once(self, queue, request, *arguments)
        if isinstance(request, ChangeInvisibleTime):
            await action()
        return reply

    monkeypatch.setattr(QueueRequester, "request_once", intercept)


async def assert_acknowledged_without_a_retry(rocketmq, body=b"0"):
    await rocketmq.assert_delivered("t", body, to="g")
    assert [] == await rocketmq.messages("%RETRY%g+t")


@pytest.mark.parametrize("mode", [*MODES, "lite"])
async def test_an_extended_message_outlives_its_invisible_time(rocketmq, mode):
    async with popping(rocketmq, mode) as messages:
        message = await anext(messages)
        for duration in (100, timedelta(seconds=100), 100.0):
            await message.extend(duration)
            await rocketmq.clock.advance(seconds=90)
        message.ack()
        await assert_acknowledged_without_a_retry(rocketmq)


@pytest.mark.parametrize("mode", ["ordered", "keyed", "lite"])
async def test_the_successor_of_an_extended_message_waits_for_it(rocketmq, mode):
    async with popping(rocketmq, mode, count=2) as messages:
        first = await anext(messages)
        await first.extend(600)
        await rocketmq.clock.advance(seconds=300)
        await first.extend(600)  # This would fail if the message had been popped again.
        first.ack()
        second = await anext(messages)
        assert "1" == second.text
        second.ack()


async def test_extensions_do_not_count_as_attempts(rocketmq):
    async with popping(rocketmq) as messages:
        message = await anext(messages)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(message.extend)
        await rocketmq.clock.advance(seconds=61)
        assert 2 == (await anext(messages)).delivery_attempt
        with pytest.raises(ResponseError, match="has expired") as raised:
            await message.extend()
        assert 208 == raised.value.code


async def test_an_ack_works_although_the_extension_before_it_was_cancelled(rocketmq, monkeypatch):
    async def acknowledge_and_cancel():
        message.ack()
        scope.cancel()
        await trio.lowlevel.checkpoint()

    async with popping(rocketmq) as messages:
        message = await anext(messages)
        after_each_change(monkeypatch, acknowledge_and_cancel)
        with trio.CancelScope() as scope:
            await message.extend(600)
        assert scope.cancelled_caught
        await assert_acknowledged_without_a_retry(rocketmq)
        await message.extend()


@pytest.mark.parametrize("retryable", [True, False])
async def test_acks_work_after_the_response_to_an_extension_is_lost(
    rocketmq, monkeypatch, retryable
):
    errors = []

    async def lose_response():
        if errors:
            raise errors.pop()

    async with popping(rocketmq, count=2) as messages:
        received = [await anext(messages) for _ in range(2)]
        after_each_change(monkeypatch, lose_response)
        for message in received:
            errors.append(ConnectionLost("the leader was killed"))
            errors[0].retryable = retryable
            if retryable:
                await message.extend(600)
            else:
                with pytest.raises(ConnectionLost):
                    await message.extend(600)
        for message in received:
            message.ack()
        for message in received:
            await assert_acknowledged_without_a_retry(rocketmq, message.body)


async def test_an_extension_survives_a_change_of_leader(rocketmq_cluster):
    async with popping(rocketmq_cluster) as messages:
        message = await anext(messages)
        await message.extend(100)
        await rocketmq_cluster.kill_leader()
        await rocketmq_cluster.wait_leader()
        await message.extend(600)
        await rocketmq_cluster.clock.advance(seconds=300)
        message.ack()
        await assert_acknowledged_without_a_retry(rocketmq_cluster)


async def test_an_invalid_duration_or_a_closed_consumer_is_an_error(rocketmq):
    async with popping(rocketmq) as messages:
        message = await anext(messages)
        for duration in (0, -1, float("nan"), timedelta(hours=13)):
            with pytest.raises(ValueError, match="duration must"):
                await message.extend(duration)
        with pytest.raises(TypeError, match="duration must"):
            await message.extend("5")
    with pytest.raises(ConsumerFailed, match="has been closed"):
        await message.extend()


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
def test_the_sync_client_extends_too(rocketmq, kind):
    with sync.connect(rocketmq.address, timeout_s=30) as mq:
        mq.send("t", "slow")
        with (
            getattr(mq, kind)("g", "t", from_="first") as messages,
            messages.receive(30).ack_on_success() as message,
        ):
            message.extend(600)
            rocketmq.clock.advance(seconds=300)
    rocketmq.assert_delivered("t", b"slow", to="g")
    assert [] == rocketmq.messages("%RETRY%g+t")


def test_a_delay_above_the_highest_level_is_refused(rocketmq):
    with sync.connect(rocketmq.address, timeout_s=30) as mq:
        mq.send("t", "later")
        with mq.consumer("g", "t", from_="first") as messages:
            message = messages.receive(30)
            for method in (message.nack, message.ack_on_success):
                with pytest.raises(ValueError, match="at most 2 hours"):
                    method(timedelta(hours=3))
            message.ack()


def test_a_timeout_of_zero_receives_a_message_that_is_ready(rocketmq):
    with sync.connect(rocketmq.address, timeout_s=30) as mq:
        mq.send("t", "ready")
        with mq.pop_consumer("g", "t") as messages:
            assert messages.wait_ready(30)
            assert messages.wait_ready(0)
            messages.receive(0).ack()


@pytest.mark.parametrize("mode", [*MODES, "lite"])
async def test_the_broker_holds_the_leases_of_a_blocked_consumer(rocketmq, monkeypatch, mode):
    hold_times_ms = set()
    monkeypatch.setattr(
        PopOwners, "heard_from", lambda _self, _from, request: hold_times_ms.add(request.hold_time)
    )
    async with popping(rocketmq, mode) as messages:
        (await anext(messages)).ack()

    assert {12 * 3_600_000} == hold_times_ms
