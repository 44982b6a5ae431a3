"""Tests of prefetched and held pop messages, using Trio's mock clock and an in-memory broker."""

import math
import re
from contextlib import asynccontextmanager
from itertools import cycle

import pytest
import trio

from dledger_py.client.errors import CallTimedOut
from dledger_py.client.pop.consumer import open_pop_consumer
from dledger_py.client.pop.options import pop_options
from dledger_py.client.subscriptions import parse_subscriptions
from dledger_py.client.worker_consumer import open_worker_consumer
from tests.client.consume.pop_broker import (
    INVISIBLE_S,
    LATENCY_S,
    Broker,
    fake_client,
)


@asynccontextmanager
async def client(broker: Broker, *, clock_error_s: float = 0):
    """Yield a function that opens a consumer."""

    async with fake_client(broker, clock_error_s) as mq:

        def consumer(topics="a", ordered=False, hold_s=0, **options):
            options = {"invisible_s": INVISIBLE_S, "concurrency": 16, "ordered": ordered, **options}
            if hold_s:
                return open_worker_consumer(
                    mq, "workers", list(topics), from_="first", hold_s=hold_s, **options
                )
            subscriptions = parse_subscriptions(list(topics))
            return open_pop_consumer(
                mq._services, "workers", subscriptions, pop_options(**options), now_s=mq._now_s
            )

        yield consumer


async def handle(messages, number: int, durations_s) -> None:
    for _, duration_s in zip(range(number), cycle(durations_s)):
        message = await anext(messages)
        await trio.sleep(duration_s)
        message.ack()


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("durations_s", [[0.7], [5.5], [0.01, 0.01, 5.6, 0.2, 3]])
async def test_slow_handlers_get_each_message_once(autojump_clock, durations_s, ordered) -> None:
    broker = Broker(a=18, b=6)
    async with client(broker) as consumer, consumer("ab", ordered) as messages:
        await handle(messages, 24, durations_s)

    assert {} == broker.visible_at
    assert {1} == set(broker.attempts.values())


async def test_fast_handlers_need_no_renewals(autojump_clock) -> None:
    broker = Broker(a=50)
    async with client(broker) as consumer, consumer() as messages:
        await handle(messages, 50, [0.001])

    assert ({}, 0) == (broker.visible_at, broker.renewals)


@pytest.mark.parametrize(("duration_s", "held_max"), [(0.02, 8), (0.3, 4)])
async def test_only_quick_handlers_have_messages_waiting_for_their_slots(
    autojump_clock, duration_s, held_max
) -> None:
    broker, held = Broker(a=60), []

    async def work():
        for _ in range(12):
            await handle(messages, 1, [duration_s])
            held.append(len(messages._prefetch) + len(messages._in_progress) + 1)

    async with (
        client(broker) as consumer,
        consumer(concurrency=4) as messages,
        trio.open_nursery() as handlers,
    ):
        for _ in range(4):
            handlers.start_soon(work)

    assert held_max == max(held)


async def test_quick_handlers_leave_no_large_pop_waiting_after_a_backlog(autojump_clock) -> None:
    broker = Broker(a=40)
    async with client(broker) as consumer, consumer(concurrency=4) as messages:
        await handle(messages, 40, [0.001])
        await trio.sleep(0.1)
        assert ({}, True) == (broker.visible_at, broker.last_pop.max_msg_nums <= 4)


@pytest.mark.parametrize("may_hold", [True, False])
async def test_acknowledgements_wait_briefly_for_the_next_pop(autojump_clock, may_hold) -> None:
    broker = Broker(a=1)
    async with client(broker) as consumer, consumer() as messages:
        message, acknowledger = await anext(messages), messages._outcomes.acknowledger
        acknowledger.may_hold = may_hold
        messages._pop_size = lambda *_: 0
        acknowledger.hold(True)
        message.ack()
        await trio.sleep(0.01)
        assert may_hold == bool(broker.visible_at)
        await trio.sleep(0.02)
        assert {} == broker.visible_at


async def test_a_pop_does_not_wait_for_the_previous_acknowledgement(autojump_clock) -> None:
    broker = Broker(a=3)
    async with client(broker) as consumer, consumer(concurrency=1) as messages:
        broker.down_until["a"] = 1
        await handle(messages, 2, [0])
        assert trio.current_time() < 1
        await handle(messages, 1, [0])
        assert trio.current_time() >= 1


async def test_large_messages_are_prefetched_up_to_the_byte_limit(autojump_clock) -> None:
    broker = Broker(a=20)
    broker.body = bytes(10_000)
    async with client(broker) as consumer, consumer(prefetch_bytes_max=30_000) as messages:
        await trio.sleep(0.1)
        assert [0, 1, 2] == broker.invisible
        await handle(messages, 20, [0])

    assert {} == broker.visible_at


class CountingBroker(Broker):
    """Records how many pops were in flight, and the sequences of those whose responses it loses."""

    def __init__(self, **messages):
        super().__init__(**messages)
        self.body, self.transit_s = bytes(600_000), 0.01
        self.polls_max, self.losses, self.unanswered = 0, 0, set()

    async def _poll(self, queue, pop):
        self.polls_max = max(self.polls_max, self.polls[queue.topic])
        if pop.unanswered:
            self.unanswered.discard(pop.sequence_id)
        elif self.losses and self.polls[queue.topic] > 1:
            self.losses -= 1
            self.unanswered.add(pop.sequence_id)
            raise CallTimedOut("the response was lost")
        return await super()._poll(queue, pop)


@pytest.mark.parametrize(
    ("body_bytes", "transit_s", "options", "pops"),
    [
        (600_000, 0.01, {}, 8),
        (600_000, 0.01, {"concurrency": 1}, 2),
        (600_000, 0.01, {"prefetch_bytes_max": 3_200_000}, 3),
        (600_000, 0.2, {}, 1),
        (600_000, 0.01, {"ordered": True, "order_by": "message_group"}, 1),
        (1_000, 0.01, {}, 1),
    ],
)
async def test_a_backlog_of_large_messages_on_a_fast_link_has_concurrent_pops(
    autojump_clock, body_bytes, transit_s, options, pops
) -> None:
    broker = CountingBroker(a=24)
    broker.body, broker.transit_s = bytes(body_bytes), transit_s
    async with client(broker) as consumer, consumer(**options) as messages:
        await handle(messages, 24, [0])

    assert (pops, {}, {1}) == (broker.polls_max, broker.visible_at, set(broker.attempts.values()))


async def test_each_concurrent_pop_that_fails_is_repeated_in_its_sequence(autojump_clock) -> None:
    broker = CountingBroker(a=24)
    broker.losses = 3
    async with client(broker) as consumer, consumer() as messages:
        await handle(messages, 24, [0])
        await trio.sleep(2)
        assert (0, set()) == (broker.losses, broker.unanswered)
        await trio.sleep(20)
        assert 1 == broker.polls["a"]


async def test_many_free_slots_are_filled_by_concurrent_pops(autojump_clock) -> None:
    broker = CountingBroker(a=200)
    broker.body, broker.transit_s = b"job", 0.0001
    async with client(broker) as consumer, consumer(concurrency=100):
        await trio.sleep(0.1)
        assert (3, 100) == (broker.polls_max, len(broker.invisible))


@pytest.mark.parametrize(("transit_s", "attempts"), [(3, 1), (7, 2)])
async def test_the_time_in_transit_is_not_taken_from_the_handler(
    autojump_clock, transit_s, attempts
) -> None:
    broker = Broker(a=1)
    broker.body, broker.transit_s = bytes(1_000_000), transit_s
    async with client(broker) as consumer, consumer(concurrency=1) as messages:
        with trio.fail_after(60):
            await handle(messages, 1, [INVISIBLE_S - 1])

    assert ({}, attempts) == (broker.visible_at, broker.attempts["a", 0])


async def test_a_renewal_after_a_long_transit_precedes_the_next_pop(autojump_clock) -> None:
    broker = Broker(a=2)
    broker.body, broker.transit_s = bytes(1_000_000), 3
    async with client(broker) as consumer, consumer() as messages:
        await trio.sleep(3.1)
        assert [0] == broker.invisible
        await handle(messages, 2, [0])


async def test_concurrent_extensions_each_end_within_their_timeout(autojump_clock) -> None:
    async def extend():
        with pytest.raises(CallTimedOut):
            await message.extend()

    broker = Broker(a=1)
    async with client(broker) as consumer, consumer() as messages:
        message = await anext(messages)
        broker.down_until["a"] = math.inf
        async with trio.open_nursery() as calls:
            for _ in range(3):
                calls.start_soon(extend)

        assert trio.current_time() < 6


async def test_a_slow_consumer_stops_prefetching_until_it_is_fast_again(autojump_clock) -> None:
    broker = Broker(a=80)
    async with client(broker) as consumer, consumer() as messages:
        await handle(messages, 20, [1])
        await trio.sleep(0.1)
        assert [] == broker.invisible

        await handle(messages, 30, [0.001])
        await trio.sleep(0.1)
        assert 16 <= len(broker.invisible) <= 32


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_hung_handler_does_not_retain_prefetched_messages(autojump_clock, ordered) -> None:
    broker = Broker(a=16)
    async with client(broker) as consumer, consumer("a", ordered) as messages:
        await anext(messages)
        await trio.sleep(10 * INVISIBLE_S)

        assert [0] == broker.invisible  # Only the handler's own message is still leased.
        assert {("a", 0): 1} == +broker.attempts


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("stored", [3, 40], ids=["a pop is held", "a pop is in flight"])
async def test_closing_does_not_count_an_attempt_for_unseen_messages(
    autojump_clock, stored, ordered
) -> None:
    broker = Broker(a=stored)
    async with client(broker) as consumer:
        async with consumer("a", ordered) as messages:
            await handle(messages, 1, [0])
            await trio.sleep(LATENCY_S * 1.5)
        await trio.sleep(16)

    assert {("a", 0): 1} == +broker.attempts
    assert [] == broker.invisible


async def test_a_message_on_its_way_is_returned_before_its_consumer_leaves(autojump_clock) -> None:
    broker = Broker(a=1)
    broker.transit_s = 0.5
    async with client(broker) as consumer, consumer():
        await trio.sleep(0.01)

    assert {("a", 0): 0} == broker.attempts_at_leave


async def test_a_message_popped_after_its_consumer_closed_is_returned(autojump_clock) -> None:
    broker = Broker()
    broker.is_apache = lambda _queue: True
    async with client(broker) as consumer:
        async with consumer():
            await trio.sleep(1)
        broker.visible_at["a", 0] = 0
        await trio.sleep(1)

    assert ("a", 0) in broker.handles
    assert ([], {}) == (broker.invisible, +broker.attempts)


async def test_a_cancelled_handler_does_not_count_as_an_attempt(autojump_clock) -> None:
    broker = Broker(a=1)
    async with client(broker) as consumer, consumer() as messages:
        with trio.move_on_after(1):
            async with (await anext(messages)).ack_on_success():
                await trio.sleep_forever()

    assert {} == +broker.attempts


@pytest.mark.parametrize("code, next_offset", [(1, 1), (208, 0)])
async def test_a_rejected_renewal_drops_a_message_only_if_its_handle_is_outdated(
    autojump_clock, code, next_offset
):
    broker = Broker(a=2)
    broker.refuses_changes = code
    async with client(broker) as consumer, consumer() as messages:
        await anext(messages)
        await trio.sleep(1)

        assert next_offset == (await anext(messages)).queue_offset


@pytest.mark.parametrize("error_s, takes_zero_for_now", [(-20, True), (0, False)])
async def test_pops_use_the_clients_clock_only_if_the_broker_needs_it(
    autojump_clock, error_s, takes_zero_for_now
):
    broker = Broker(a=1)
    broker.takes_zero_for_now = takes_zero_for_now
    async with client(broker, clock_error_s=error_s) as consumer, consumer() as messages:
        with trio.fail_after(0.2):
            await anext(messages)


async def test_the_broker_can_tell_a_retry_from_a_renewal_and_a_release(autojump_clock) -> None:
    broker = Broker(a=3)
    async with client(broker) as consumer, consumer() as messages:
        first = await anext(messages)
        await first.extend()
        first.nack(100)
        await trio.sleep(INVISIBLE_S / 2)

    kinds = [(change.offset, change.retry, change.suspend) for change in broker.changes]
    assert [(0, False, False), (0, True, False)] == kinds[:2]
    assert [(1, False, False), (1, None, True)] == [kind for kind in kinds if kind[0] == 1][:2]
    assert {43_200_000} == {change.hold_time for change in broker.changes} - {None}


@pytest.mark.parametrize("outcome", ["ack", "nack"])
async def test_an_outcome_survives_an_outage_within_the_lease(autojump_clock, outcome) -> None:
    broker = Broker(a=1)
    async with client(broker) as consumer, consumer(invisible_s=40) as messages:
        message = await anext(messages)
        broker.down_until["a"] = trio.current_time() + 25
        message.ack() if outcome == "ack" else message.nack(100)
        await trio.sleep(60)

        assert {("a", 0): 1} == broker.attempts


async def test_stalled_reports_block_neither_other_brokers_nor_the_exit(autojump_clock) -> None:
    broker = Broker(a=1)
    async with client(broker) as consumer:
        async with consumer("a", invisible_s=300, concurrency=1) as messages:
            message = await anext(messages)
            broker.down_until["a"] = math.inf
            broker.visible_at["a", 1] = 0
            message.ack()
            assert 1 == (await anext(messages)).queue_offset
            assert trio.current_time() < 6
        assert trio.current_time() < 20


@pytest.mark.parametrize("topics", ["a", "ab"])
async def test_waiting_messages_go_to_an_idle_consumer(autojump_clock, topics) -> None:
    broker = Broker(a=8)
    async with client(broker) as consumer, consumer(topics, invisible_s=300) as busy:
        await anext(busy)
        await trio.sleep(5)
        async with consumer(topics, invisible_s=300) as idle:
            with trio.fail_after(2):
                await handle(idle, 7, [0])

    assert {1} == set(broker.attempts.values())


async def test_a_lone_consumer_keeps_its_messages_and_an_empty_one_asks_nothing(autojump_clock):
    broker = Broker(a=8)
    async with client(broker) as consumer, consumer(invisible_s=300) as messages:
        await handle(messages, 8, [1])
        await trio.sleep(1)
        requests = broker.polling_requests
        await trio.sleep(60)

        assert [] == broker.changes
        assert 0 < requests == broker.polling_requests


async def test_held_leases_are_still_used_after_a_freeze(autojump_clock, caplog) -> None:
    broker = Broker(a=3)
    async with client(broker) as consumer, consumer(hold_s=100) as messages:
        first = await anext(messages)
        await trio.sleep(0.1)
        autojump_clock.jump(60)
        broker.visible_at = dict.fromkeys(broker.visible_at, trio.current_time() + INVISIBLE_S)
        await first.extend()
        first.ack()
        with trio.fail_after(1):
            await handle(messages, 2, [0])

    assert ({}, {1}, "") == (broker.visible_at, set(broker.attempts.values()), caplog.text)
    assert (100_000, 1200) == (broker.last_pop.hold_time, broker.last_pop.poll_time)
    assert {100_000} == {change.hold_time for change in broker.changes if not change.suspend}


async def work_in_the_loop(messages, _tasks, work):
    async for message in messages:
        await work(message)


async def work_in_tasks(messages, tasks, work):
    async for message in messages:
        tasks.start_soon(work, message)


async def collect_a_batch(messages, _tasks, work):
    batch = []
    with trio.move_on_after(3 * INVISIBLE_S):
        async for message in messages:
            batch.append(message)  # noqa: PERF401
    for message in batch:
        await work(message)


async def receive_without_a_loop(messages, tasks, work):
    while True:
        tasks.start_soon(work, await anext(messages))


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize(
    "program", [work_in_the_loop, work_in_tasks, collect_a_batch, receive_without_a_loop]
)
async def test_a_job_that_outlasts_its_lease_runs_once(autojump_clock, caplog, program, ordered):
    async def work(message):
        await trio.sleep(3 * INVISIBLE_S)
        message.ack()
        tasks.cancel_scope.cancel()

    broker = Broker(a=1)
    async with (
        client(broker) as consumer,
        consumer("a", ordered) as messages,
        trio.open_nursery() as tasks,
    ):
        await program(messages, tasks, work)

    assert ({}, 1, "") == (broker.visible_at, broker.attempts["a", 0], caplog.text)
    assert 12 * 3_600_000 == broker.last_pop.hold_time  # The broker covers a blocked event loop.


@pytest.mark.parametrize("duration_s", [0.1, 100])
async def test_neither_an_extension_nor_a_renewal_shortens_the_other(autojump_clock, duration_s):
    broker = Broker(a=1)
    async with client(broker) as consumer, consumer() as messages:
        message = await anext(messages)
        await message.extend(duration_s)
        await trio.sleep(3 * INVISIBLE_S)
        assert broker.visible_at["a", 0] > max(duration_s, trio.current_time())
        assert 1 == broker.attempts["a", 0]


async def test_an_outcome_that_has_no_effect_is_logged(autojump_clock, caplog) -> None:
    broker = Broker(a=5)
    async with client(broker) as consumer, consumer() as messages:
        first, second, third, fourth, late = [await anext(messages) for _ in range(5)]
        async with first.ack_on_success():
            first.nack(100)
            first.nack(100)
        assert "" == caplog.text
        first.ack()
        async with second.ack_on_success():
            pass
        second.reject()
        async with third.ack_on_success():
            third.ack()
            raise KeyError
        fourth.ack()
        fourth.release()
    late.ack()

    expected = [
        r"ack\(\) has no effect .* already nack\(\)",
        r"reject\(\) has no effect .* already ack\(\)",
        r"failed on attempt 1, but its outcome is already ack\(\)",
        r"release\(\) has no effect .* already ack\(\)",
        "the consumer has been closed",
    ]
    assert all(re.search(*pair) for pair in zip(expected, caplog.messages, strict=True))
    assert [0, 4] == broker.invisible


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (-1, ValueError),
        (math.nan, ValueError),
        (math.inf, ValueError),
        (43_201, ValueError),
        ("5", TypeError),
        (True, TypeError),
    ],
)
async def test_an_invalid_delay_is_refused_when_it_is_given(autojump_clock, value, error) -> None:
    broker = Broker(a=1)
    async with client(broker) as consumer, consumer() as messages:
        message = await anext(messages)
        for method in (message.nack, message.ack_on_success):
            with pytest.raises(error, match="retry_after must"):
                method(value)
        with pytest.raises(error, match="duration must"):
            await message.extend(value)
        message.nack(43_200)

    assert [43_200_000] == [change.invisible_time for change in broker.changes]


@pytest.mark.parametrize("value", [0, -1, 1.5, math.nan, "2", True])
async def test_an_invalid_concurrency_is_refused(autojump_clock, value) -> None:
    async with client(Broker()) as consumer:
        with pytest.raises((TypeError, ValueError), match="concurrency must"):
            consumer(concurrency=value)
