"""Tests of pop consumers that keep order per message group."""

from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from dledger_py.client import Queue, connect, sync
from dledger_py.client.pop.acks import Acknowledger
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import IN_ORDER, AckMessages, BatchAcks, Handle, Origin
from tests.client.fake_broker import connected
from tests.placement import create_in_one_group

KEYED = {"ordered": True, "order_by": "message_group"}
POP = 200050


@asynccontextmanager
async def client(rocketmq, *bodies):
    """Connect, and send each body to a topic with one queue. Its first letter is its group."""
    await create_in_one_group(rocketmq.address, "t")
    with trio.fail_after(30):
        async with connect(rocketmq.address, timeout_s=30) as mq:
            for body in bodies:
                await mq.send("t", body.encode(), group=body[0])
            yield mq


async def test_groups_are_delivered_concurrently_and_each_in_order(rocketmq):
    async with (
        client(rocketmq, "a1", "a2", "b1", "b2") as mq,
        mq.pop_consumer("g", "t", **KEYED) as messages,
    ):
        a1, b1 = await anext(messages), await anext(messages)
        assert [(b"a1", "a"), (b"b1", "b")] == [(a1.body, a1.group), (b1.body, b1.group)]
        b1.ack()
        assert b"b2" == (await anext(messages)).body
        a1.ack()
        assert b"a2" == (await anext(messages)).body


async def test_a_failing_message_blocks_only_its_own_group(rocketmq):
    async with (
        client(rocketmq, "a1", "a2", "b1", "b2") as mq,
        mq.pop_consumer("g", "t", **KEYED) as messages,
    ):
        (await anext(messages)).nack(retry_after=100)
        handled = []
        for _ in range(4):
            async with (await anext(messages)).ack_on_success() as message:
                handled.append((message.body, message.delivery_attempt))
            if len(handled) == 2:
                await rocketmq.clock.advance(seconds=101)
    assert [(b"b1", 1), (b"b2", 1), (b"a1", 2), (b"a2", 1)] == handled


async def test_the_backlog_of_a_slow_group_does_not_use_up_the_concurrency(rocketmq):
    async with (
        client(rocketmq, *(f"a{number}" for number in range(9))) as mq,
        mq.pop_consumer("g", "t", concurrency=3, **KEYED) as messages,
    ):
        received = []

        async def receive():
            received.append((await anext(messages)).body)

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(receive)
            await rocketmq.clock.advance(patience_s=0)
            await mq.send("t", b"b0", group="b")
            await mq.send("t", b"c0", group="c")
    assert [b"a0", b"b0", b"c0"] == received


async def test_a_busy_consumer_leaves_the_other_groups_to_idle_consumers(rocketmq):
    async with (
        client(rocketmq, "a1", "b1") as mq,
        connect(rocketmq.address) as other_mq,
        mq.pop_consumer("g", "t", **KEYED) as busy,
    ):
        assert b"a1" == (await anext(busy)).body
        async with other_mq.pop_consumer("g", "t", **KEYED) as idle:
            assert b"b1" == (await anext(idle)).body


def test_the_synchronous_client_keeps_order_per_message_group(rocketmq):
    rocketmq.create_topic("t", queues=1)
    with sync.connect(rocketmq.address) as mq:
        for group in "aab":
            mq.send("t", b"job", group=group)
        with mq.pop_consumer("g", "t", **KEYED) as messages:
            assert ["a", "b"] == sorted(messages.receive(30).group for _ in range(2))


@pytest.mark.parametrize(
    ("options", "expected"), [({}, None), ({"ordered": True}, "false"), (KEYED, "true")]
)
async def test_an_ordered_pop_always_states_its_scope(options, expected):
    async with connected() as (cluster, mq), mq.pop_consumer("g", "t", **options):
        cluster.broker.handlers[POP] = lambda peer, frame: None
        await cluster.broker.wait_for(lambda: bool(cluster.broker.requests_of(POP)))
        assert expected == cluster.broker.requests_of(POP)[0].fields.get("byMessageGroup")


async def test_many_waiting_handlers_share_concurrent_pops_with_different_attempt_ids():
    async with (
        connected() as (cluster, mq),
        mq.pop_consumer("g", "t", concurrency=64, **KEYED) as messages,
        trio.open_nursery() as nursery,
    ):
        cluster.broker.handlers[POP] = lambda peer, frame: None
        for _ in range(64):
            nursery.start_soon(anext, messages, None)
        with trio.fail_after(30):
            await cluster.broker.wait_for(lambda: len(cluster.broker.requests_of(POP)) >= 2)
        pops = [frame.fields for frame in cluster.broker.requests_of(POP)]
        assert ["32", "32"] == [pop["maxMsgNums"] for pop in pops]
        assert pops[0]["attemptId"] != pops[1]["attemptId"]
        messages.stop()


async def test_distant_offsets_are_acknowledged_in_one_small_batch():
    offsets, batches = [7, 8, 9, 8_000, 5_000_000], []

    class Requester:
        async def request(self, _queue, request, _timeout_s, body=b""):
            await trio.testing.wait_all_tasks_blocked()
            if isinstance(request, AckMessages):
                batches.append(decode_body(BatchAcks, body).acks)

    async def acknowledge(offset):
        handle = Handle(
            first_offset=7,
            pop_ms=1,
            invisible_ms=1,
            revive_qid=IN_ORDER,
            origin=Origin.TOPIC,
            broker_name="b",
            queue_id=0,
            offset=offset,
        )
        await acknowledger.acknowledge(Queue("t", "b", 0), handle)

    async with trio.open_nursery() as nursery:
        acknowledger = Acknowledger(Requester(), nursery, "g")
        for offset in offsets:
            nursery.start_soon(acknowledge, offset)
    (rows,) = batches
    assert offsets == sorted(offset for row in rows for offset in row.offsets())
    assert max(len(row.bits) for row in rows) <= 44


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"order_by": "message_group"}, "requires ordered=True"),
        ({"ordered": True, "order_by": "key"}, "'queue' or 'message_group', not 'key'"),
    ],
)
async def test_an_invalid_order_is_rejected(options, text):
    async with connected() as (_cluster, mq):
        with pytest.raises(ValueError, match=text):
            mq.pop_consumer("g", "t", **options)
