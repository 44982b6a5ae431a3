"""Tests of the Kombu transport's consumer, with an in-memory broker and a thread that is faked."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from dledger_py.client.errors import ConsumerFailed
from dledger_py.client.thread_consumer import COLLECT_S_MAX, open_thread_consumer
from tests.client.consume.pop_broker import INVISIBLE_S, Broker, fake_client


class Thread:
    """Counts the hand-overs to the event loop, in which the test itself runs."""

    def __init__(self):
        self.calls = self.wakeups = self.arrivals = 0

    def check(self): ...

    def open(self, manager):
        return manager

    def call(self, function):
        self.calls += 1
        return function()

    def call_soon(self, function):
        self.wakeups += 1
        function()

    def on_ready(self):
        self.arrivals += 1


@asynccontextmanager
async def consumer(broker, *, acks_late=True):
    thread = Thread()
    async with (
        fake_client(broker) as mq,
        open_thread_consumer(
            SimpleNamespace(_client=mq, _thread=thread),
            "workers",
            "a",
            concurrency=4,
            invisible_s=INVISIBLE_S,
            acks_late=acks_late,
            on_ready=thread.on_ready,
        ) as messages,
    ):
        yield messages, thread


async def receive(messages, thread):
    """Take a message. After a failed attempt, only `on_ready` leads to another."""
    with trio.fail_after(60):
        while True:
            arrivals = thread.arrivals
            if (message := messages.take()) is not None:
                return message
            while thread.arrivals == arrivals:  # noqa: ASYNC110
                await trio.sleep(0.001)


async def handle(messages, thread, count, duration_s):
    for _ in range(count):
        message = await receive(messages, thread)
        await trio.sleep(duration_s)
        messages.acknowledge(message)


async def test_quick_tasks_rarely_wake_the_event_loop_and_never_wait_for_it(autojump_clock):
    broker = Broker(a=300)
    async with consumer(broker) as (messages, thread):
        await handle(messages, thread, 300, 0.001)

    assert ({}, {1}) == (broker.visible_at, set(broker.attempts.values()))
    assert 0 == thread.calls
    assert thread.wakeups < 150


@pytest.mark.parametrize("acks_late", [True, False])
async def test_only_a_late_acknowledgement_waits_and_only_briefly(autojump_clock, acks_late):
    async with consumer(Broker(a=200), acks_late=acks_late) as (messages, thread):
        await handle(messages, thread, 100, 0.001)
        while len(messages._offers) < (8 if acks_late else 6):
            await handle(messages, thread, 1, 0.001)
        await handle(messages, thread, 1, 0)
        assert acks_late == bool(messages._acknowledged)
        await trio.sleep(COLLECT_S_MAX + 0.001)
        assert not messages._acknowledged


@pytest.mark.parametrize("duration_s", [0.2, 2.5, 20])
async def test_slow_tasks_get_each_message_once(autojump_clock, duration_s):
    broker = Broker(a=8)
    async with consumer(broker) as (messages, thread):
        await handle(messages, thread, 8, duration_s)

    assert ({}, {1}) == (broker.visible_at, set(broker.attempts.values()))


async def test_a_message_that_has_waited_is_renewed_before_it_is_taken(autojump_clock):
    broker = Broker(a=1)
    async with consumer(broker) as (messages, thread):
        await trio.sleep(0.5)
        assert (None, 0) == (messages.take(), broker.renewals)
        await handle(messages, thread, 1, 0)
        assert 1 == broker.renewals


async def test_an_idle_worker_gets_the_offered_messages_and_not_the_claimed_one(autojump_clock):
    broker = Broker(a=4)
    async with consumer(broker) as (messages, thread):
        await trio.sleep(0.1)
        claimed = messages.take()
        messages._surrender(messages._prefetch.ready())  # It has chosen them before the claim.
        await trio.sleep(0.1)
        assert [claimed.queue_offset] == broker.invisible
        assert messages.take() is None
        messages.acknowledge(claimed)
        await handle(messages, thread, 3, 0)

    assert {} == broker.visible_at


async def test_a_paused_consumer_does_not_pop_on_demand(autojump_clock):
    broker = Broker(a=4)
    async with consumer(broker) as (messages, thread):
        await trio.sleep(2 * INVISIBLE_S)  # The consumer returns its messages.
        assert messages.take() is None
        messages.pause()
        await trio.sleep(1)
        assert [] == broker.invisible
        await handle(messages, thread, 1, 0)


async def test_a_stop_keeps_the_claimed_message_and_ends_the_offers(autojump_clock):
    broker = Broker(a=3)
    async with consumer(broker) as (messages, _):
        await trio.sleep(0.1)
        claimed = messages.take()
        messages.stop_soon()
        assert messages.take() is None
        messages.acknowledge(claimed)

    assert {("a", 1), ("a", 2)} == broker.visible_at.keys()
    assert 0 == broker.attempts["a", 1] == broker.attempts["a", 2]


async def test_a_failure_is_announced_and_raised(autojump_clock):
    async with consumer(Broker()) as (messages, thread):
        assert messages.take() is None
        messages._abort(ConsumerFailed("refused"))
        assert 1 == thread.arrivals
        with pytest.raises(ConsumerFailed):
            messages.take()
