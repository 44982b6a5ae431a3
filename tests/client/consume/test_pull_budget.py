"""Tests of the limit on the bytes that a consumer has buffered or requested."""

import math
from collections import Counter
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dledger_py.client.consume.queue_locks import QueueLocks
from dledger_py.client.consume.queue_reader import QueueReader
from dledger_py.client.consumer import Consumer
from dledger_py.client.queues import Queue
from dledger_py.client.subscriptions import ConsumeOptions, Subscription
from dledger_py.remoting.commands.offsets import GetMaxOffset
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.remoting.wire.message import encode_record
from tests.client.fake_broker import connected

KB = 1000
SUBSCRIPTION = Subscription(topic="t", expression="*", tags=frozenset())


class Broker:
    """Returns one message per pull, over a link that carries one response at a time."""

    def __init__(self, sizes, bytes_per_s=math.inf):
        self.sizes = sizes
        self.bytes_per_s = bytes_per_s
        self.pulls = Counter()
        self.stored = trio.Event()
        self.link = trio.StrictFIFOLock()
        self.hung_broker = None

    def is_apache(self, _queue):
        return False

    async def transmit(self, size):
        await trio.sleep(0.04)
        async with self.link:
            await trio.sleep(size / self.bytes_per_s)

    async def request_once(self, queue, request, *_options):
        sizes = self.sizes[queue.queue_id]
        if not isinstance(request, PullMessage):
            offset = len(sizes) if isinstance(request, GetMaxOffset) else 0
            return SimpleNamespace(header=SimpleNamespace(offset=offset))
        offset = request.queue_offset
        if queue.broker == self.hung_broker:
            await trio.sleep_forever()
        while offset == len(sizes):
            await self.stored.wait()
        self.pulls[queue.queue_id, offset] += 1
        await self.transmit(sizes[offset])
        body = encode_record(
            topic="t",
            queue_id=queue.queue_id,
            queue_offset=offset,
            flag=0,
            sys_flag=0,
            born_timestamp_ms=0,
            born_host=bytes(8),
            store_timestamp_ms=0,
            store_host=bytes(8),
            body=bytes(sizes[offset]),
        )
        header = SimpleNamespace(next_begin_offset=offset + 1, max_offset=len(sizes))
        return SimpleNamespace(code=0, header=header, body=body)

    request = request_once


@asynccontextmanager
async def consuming(broker, *, locks=None, brokers="a", **options):
    """Yield a consumer of all the broker's queues, and a function that measures its buffer."""
    options = ConsumeOptions(
        **{"concurrency": 1, "from_": "first", "max_reconsume_times": None, **options}
    )
    async with trio.open_nursery() as tasks:
        consumer = Consumer(Mock(tracer=None), tasks, "g", {}, options)
        tasks.start_soon(consumer._redeliver)
        readers = [
            QueueReader(
                *(Queue("t", brokers[number % len(brokers)], number), "g", SUBSCRIPTION, options),
                *(broker, consumer, Mock(), Mock(), AsyncMock(), locks),
            )
            for number in range(len(broker.sizes))
        ]
        for reader in readers:
            tasks.start_soon(reader.run)

        def held_bytes():
            return sum(len(m.body) for reader in readers for m in reader._unfinished.values())

        with trio.fail_after(3600):
            yield consumer, held_bytes
        tasks.cancel_scope.cancel()


async def take(consumer, count, handling_s=0.0):
    taken = []
    for _ in range(count):
        taken.append(message := await anext(consumer))
        await trio.sleep(handling_s)
        message.ack()
    return [(message.queue.queue_id, message.queue_offset) for message in taken]


async def test_the_limit_covers_all_queues_and_messages_are_rarely_pulled_twice(autojump_clock):
    random = Random(1)
    broker = Broker([[random.randrange(50 * KB, 200 * KB) for _ in range(4)] for _ in range(16)])
    async with consuming(broker, prefetch_bytes_max=1000 * KB) as (consumer, held_bytes):
        await trio.sleep(10)
        assert 900 * KB < held_bytes() < 1400 * KB
        taken = await take(consumer, 64, handling_s=1)

    # The readers run in a random order. Without turns, the last queue would start at message 61.
    assert set(range(16)) == {queue_id for queue_id, _ in taken[:32]}
    assert len(set(taken)) == 64
    assert broker.pulls.total() <= 64 + 16


async def test_long_polls_that_return_together_do_not_exceed_the_limit(autojump_clock):
    broker = Broker([[] for _ in range(16)])
    async with consuming(broker, prefetch_bytes_max=500 * KB) as (consumer, held_bytes):
        await trio.sleep(1)
        for sizes in broker.sizes:
            sizes.append(200 * KB)
        stored, broker.stored = broker.stored, trio.Event()
        stored.set()
        await trio.sleep(10)

        assert 600 * KB == held_bytes()
        assert 16 == len(set(await take(consumer, 16)))


async def test_an_application_can_hold_messages_that_are_larger_than_the_limit(autojump_clock):
    broker = Broker([[10 * KB] * 3] * 2)
    async with consuming(broker, prefetch_bytes_max=1, concurrency=6) as (consumer, _):
        assert 6 == len({id(message) for message in [await anext(consumer) for _ in range(6)]})


async def test_blocked_ordered_queues_do_not_stop_the_others(autojump_clock):
    broker = Broker([[100 * KB] * 5] * 4)
    options = {"ordered": True, "prefetch_bytes_max": 150 * KB}
    async with consuming(broker, **options) as (consumer, held_bytes):
        handled = []
        while len(handled) < 5:
            message = await anext(consumer)
            if message.queue.queue_id == 3:
                handled.append(message.queue_offset)
                message.ack()
            else:
                message.nack(retry_after=7200)
        await trio.sleep(10)

        assert [0, 1, 2, 3, 4] == handled
        assert held_bytes() <= 400 * KB


async def test_a_reader_with_a_full_buffer_regains_a_lost_lock(autojump_clock):
    owned = set()
    locks = Mock(QueueLocks, owns=owned.__contains__)
    locks.acquire = AsyncMock(side_effect=lambda queue: owned.add(queue) or True)
    options = {"ordered": True, "prefetch_bytes_max": 15 * KB}
    async with consuming(Broker([[KB, 20 * KB, KB]]), locks=locks, **options) as (consumer, _):
        await trio.sleep(1)
        owned.clear()

        assert [(0, 0), (0, 1), (0, 2)] == await take(consumer, 3)


async def test_a_hung_broker_group_does_not_stop_the_others(autojump_clock):
    broker = Broker([[10 * KB] * 3] * 8)
    broker.hung_broker = "a"
    async with consuming(broker, brokers="ab", prefetch_bytes_max=KB) as (consumer, _):
        assert {1, 3, 5, 7} == {queue_id for queue_id, _ in await take(consumer, 12)}


@pytest.mark.parametrize(("size", "delay_s"), [(200 * KB, 1), (1000 * KB, 1.1)])
async def test_other_responses_wait_behind_few_queues_on_a_slow_link(autojump_clock, size, delay_s):
    broker = Broker([[size] * 3] * 16, bytes_per_s=1000 * KB)
    async with consuming(broker) as (_, held_bytes):
        await trio.sleep(2)
        for _ in range(8):
            with trio.fail_after(delay_s):
                await broker.transmit(100)
            await trio.sleep(0.3)

        assert held_bytes() > 0.8 * trio.current_time() * broker.bytes_per_s


async def test_a_fast_link_with_a_long_round_trip_carries_more_transfers(autojump_clock):
    broker = Broker([[250 * KB] * 6] * 16)
    async with consuming(broker) as (consumer, _):
        await take(consumer, 96)

    assert trio.current_time() < 0.6  # Three transfers at a time would take 1.3 s.


async def test_an_invalid_limit_is_rejected():
    async with connected() as (_, mq):
        for open_consumer in (mq.consumer, mq.pop_consumer, mq.lite_consumer):
            with pytest.raises(ValueError, match="prefetch_bytes_max must be at least 1, got 0"):
                open_consumer("g", "t", prefetch_bytes_max=0)
