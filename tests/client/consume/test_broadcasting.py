"""Tests of broadcasting, in which every consumer receives every message and commits no offsets."""

import anyio
import anyio.lowlevel
import pytest

from dledger_py.client import connect
from dledger_py.remoting.commands.heartbeats import MessageModel, decode_heartbeat
from tests.client.fake_broker import (
    BEAT,
    COMMIT,
    MAX_OFFSET,
    MEMBERS,
    QUERY_OFFSET,
    ROUTE,
    connected,
    running_cluster,
)
from tests.client.fake_servers import on_both_loops

pytestmark = pytest.mark.usefixtures("quick_retries")

SEND_BACK = 36


@on_both_loops
async def test_every_consumer_receives_every_message() -> None:
    async with running_cluster(queues=2) as cluster:
        for number in range(6):
            cluster.store.append("t", number % 2, b"%d" % number)
        for _ in range(2):
            async with (
                connect(cluster.names.address) as mq,
                mq.consumer("g", "t", from_="first", broadcast=True) as messages,
            ):
                bodies = set()
                async for message in messages:
                    message.ack()
                    bodies.add(message.body)
                    if len(bodies) == 6:
                        break
                assert {queue.topic for queue in messages.queues} == {"t"}

        for code in (COMMIT, QUERY_OFFSET, MEMBERS):
            assert cluster.broker.requests_of(code) == []
        (consumer_data,) = decode_heartbeat(
            cluster.broker.requests_of(BEAT)[0].body
        ).consumer_data_set
        assert consumer_data.message_model is MessageModel.BROADCASTING
        assert [subscription.topic for subscription in consumer_data.subscription_data_set] == ["t"]


@on_both_loops
async def test_a_failed_message_is_retried_locally_and_eventually_dropped() -> None:
    async with connected() as (cluster, mq):
        for number in range(3):
            cluster.store.append("t", 0, b"%d" % number)
        seen = []
        consumer = mq.consumer("g", "t", from_="first", broadcast=True, max_reconsume_times=1)
        async with consumer as messages:
            async for message in messages:
                seen.append((message.queue_offset, message.delivery_attempt))
                if message.queue_offset == 2:
                    message.reject()
                else:
                    async with message.ack_on_success(retry_after=0):
                        if message.queue_offset == 1:
                            raise ValueError("no")
                if len(seen) == 4:
                    break
            (reader,) = messages._assignment._readers.values()
            assert reader.position == 3

        assert sorted(seen) == [(0, 1), (1, 1), (1, 2), (2, 1)]
        assert cluster.broker.requests_of(SEND_BACK) == []


@on_both_loops
async def test_reading_resumes_when_a_queue_reappears() -> None:
    async with connected(queues=2) as (cluster, mq):
        for number in range(3):
            cluster.store.append("t", 1, b"%d" % number)
        routes = mq._services.routes
        again = routes.refresh
        async with mq.consumer("g", "t", from_="first", broadcast=True) as messages:
            (await anext(messages)).ack()
            (await anext(messages)).ack()
            cluster.names.route("t", cluster.broker, queues=1)
            await again("t", routes.get_cached("t"))
            while len(messages.queues) != 1:
                messages._rebalance_soon()
                await anyio.lowlevel.checkpoint()
            cluster.names.route("t", cluster.broker, queues=2)
            await again("t", routes.get_cached("t"))
            messages._rebalance_soon()

            assert (await anext(messages)).queue_offset == 2


@pytest.mark.parametrize("queues_at_start", [0, 1])
@pytest.mark.parametrize(("opened_after_s", "first_offset"), [(0, 0), (1, 0), (60.0025, 2)])
def test_a_queue_that_appears_later_is_read_from_the_time_when_the_consumer_opened(
    queues_at_start, opened_after_s, first_offset
) -> None:
    """The client's clock may be fast, but an old queue that was unavailable is not replayed."""

    async def main() -> None:
        async with connected(queues=1) as (cluster, mq):
            mq._now_s = lambda: 1_700_000_000 + opened_after_s  # Offset n is stored n ms after 0.
            if not queues_at_start:
                del cluster.names.routes["t"]
            routes = mq._services.routes
            async with mq.consumer("g", "t", broadcast=True) as messages:
                while len(messages.queues) != queues_at_start:
                    await anyio.lowlevel.checkpoint()
                while not queues_at_start and len(cluster.names.requests_of(ROUTE)) < 3:
                    messages._rebalance_soon()
                    await anyio.lowlevel.checkpoint()
                for number in range(4):
                    cluster.store.append("t", 1, b"%d" % number)
                cluster.names.route("t", cluster.broker, queues=2)
                if queues_at_start:
                    await routes.refresh("t", routes.get_cached("t"))
                messages._rebalance_soon()

                with anyio.fail_after(2):
                    message = await anext(messages)
                message.ack()
                assert message.queue_offset == first_offset

    anyio.run(main)


@on_both_loops
async def test_reading_starts_with_the_first_message_that_is_sent_inside_the_block() -> None:
    async with connected() as (cluster, mq):
        cluster.store.append("t", 0, b"before")
        async with mq.consumer("g", "t", broadcast=True) as messages:
            cluster.store.append("t", 0, b"inside")
            message = await anext(messages)
            message.ack()
            assert message.body == b"inside"


def test_a_queue_whose_end_is_unknown_at_the_start_is_read_from_the_time_of_opening(
    monkeypatch,
) -> None:
    monkeypatch.setattr("dledger_py.client.consumer.SUBSCRIBE_TIMEOUT_S", 0.05)

    async def main() -> None:
        async with connected() as (cluster, mq):
            mq._now_s = lambda: 1_700_000_000
            handlers = cluster.broker.handlers
            respond, handlers[MAX_OFFSET] = handlers[MAX_OFFSET], lambda _peer, _frame: None
            async with mq.consumer("g", "t", broadcast=True) as messages:
                cluster.store.append("t", 0, b"inside")
                handlers[MAX_OFFSET] = respond
                with anyio.fail_after(20):
                    (await anext(messages)).ack()

    anyio.run(main)


def test_broadcasting_cannot_be_ordered() -> None:
    async def main() -> None:
        async with connected() as (_, mq):
            with pytest.raises(ValueError, match="cannot be combined"):
                mq.consumer("g", "t", ordered=True, broadcast=True)

    anyio.run(main)
