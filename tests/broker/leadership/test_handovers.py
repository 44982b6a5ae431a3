"""Tests that operations started on one leader continue on the next, with three real brokers."""

from collections.abc import Iterable

from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.locks import LockedQueues, LockQueues, QueueLockBody, UnlockQueues
from dledger_py.remoting.commands.pop import ChangeInvisibleTime, Handle
from dledger_py.remoting.commands.send import RecallMessage
from dledger_py.remoting.commands.statistics import MessageQueue
from dledger_py.remoting.wire.properties import encode as properties_text
from tests.broker.pop.pop_harness import GROUP
from tests.broker.pop.pop_requests import acknowledge, popped, populate
from tests.broker.running_brokers import BrokerGroup, Member, brokers, dial, digests, send
from tests.polling import PATIENCE_S

LONG_MS = 3_600_000


async def next_leader(group: BrokerGroup) -> Member:
    """Stop the leader and return its successor."""
    first = await group.wait_leader()
    await group.wait_all_applied()
    await group.stop(first.node)
    return await group.wait_leader()


def queues_of(client_id: str, queue_ids: Iterable[int] = (0,)) -> bytes:
    queues = tuple(
        MessageQueue(topic="orders", broker_name="broker-a", queue_id=queue_id)
        for queue_id in queue_ids
    )
    return encode_body(QueueLockBody(client_id=client_id, consumer_group=GROUP, mq_set=queues))


async def locked(client: Connection, client_id: str) -> list[int]:
    reply = await client.call(LockQueues(), queues_of(client_id))
    return [queue.queue_id for queue in decode_body(LockedQueues, reply.body).queues]


async def change(client: Connection, handle: Handle, ms: int) -> int:
    request = ChangeInvisibleTime(
        consumer_group=GROUP,
        topic="orders",
        queue_id=handle.queue_id,
        extra_info=handle.encode(),
        offset=handle.offset,
        invisible_time=ms,
    )
    try:
        return (await client.call(request, timeout_s=PATIENCE_S)).code
    except ResponseError as error:
        return error.code


async def test_a_queue_lock_survives_leader_changes_until_it_is_released(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        async with dial(await group.wait_leader()) as client:
            await populate(client, 0)
            await client.call(CreateGroup(), encode_body(GroupConfig(group_name=GROUP)))
            first_locked = await locked(client, "one")
        async with dial(await next_leader(group)) as client:
            other_locked = await locked(client, "other")
            still = await locked(client, "one")
            await client.call(UnlockQueues(), queues_of("other"))
            other_refused = await locked(client, "other")
            await client.call(UnlockQueues(), queues_of("one"))
            free = await locked(client, "other")
        await group.wait_all_applied()
        states = await digests(group)

    assert ([0], [], [0], [], [0]) == (first_locked, other_locked, still, other_refused, free)
    assert 1 == len(states)


async def test_an_ordered_pop_can_be_retried_on_the_next_leader(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        how = {"order": True, "invisible_time": LONG_MS, "max_msg_nums": 2}
        async with dial(await group.wait_leader()) as client:
            await populate(client, 4)
            first = await popped(client, attempt_id="a1", **how)
        async with dial(await next_leader(group)) as client:
            other = await popped(client, attempt_id="a2", **how)
            again = await popped(client, attempt_id="a1", **how)
            old = await change(client, first.handles[0], LONG_MS)
            kept = await change(client, again.handles[0], LONG_MS)
            await acknowledge(client, *first.handles)
            blocked = await popped(client, attempt_id="a3", **how)
            await acknowledge(client, *again.handles)
            rest = await popped(client, attempt_id="a3", **how)
        await group.wait_all_applied()
        states = await digests(group)

    assert [b"0", b"1"] == first.bodies == again.bodies
    assert [0, 0] == again.counts
    assert ([], []) == (other.bodies, blocked.bodies)
    assert (208, 0) == (old, kept)
    assert [b"2", b"3"] == rest.bodies
    assert 1 == len(states)


async def test_a_replaced_handle_is_invalid_on_the_next_leader(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        async with dial(await group.wait_leader()) as client:
            await populate(client, 3)
            got = await popped(client, invisible_time=LONG_MS)
            first, second, third = got.handles
            changed = await change(client, first, LONG_MS)
        leader = await next_leader(group)
        async with dial(leader) as client:
            again = await change(client, first, LONG_MS)
            await acknowledge(client, first, second)
            at = leader.broker.context.state.offsets.get(GROUP, "orders", 0)
            split = await change(client, third, LONG_MS)
        await group.wait_all_applied()
        left = leader.broker.context.state.pops.count
        states = await digests(group)

    assert (0, 208, 0) == (changed, again, split)
    assert 0 == at
    assert 2 == left
    assert 1 == len(states)


async def test_a_timed_message_can_be_recalled_on_the_next_leader(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        first = await group.wait_leader()
        async with dial(first) as client:
            due_ms = first.broker.context.now_ms() + 3_600_000
            replies = [
                await send(
                    client,
                    "orders",
                    b"%d" % number,
                    properties=properties_text(
                        {"TIMER_DELIVER_MS": str(due_ms), "UNIQ_KEY": f"U{number}"}
                    ),
                )
                for number in range(2)
            ]
        second = await next_leader(group)
        async with dial(second) as client:
            handle = replies[0].header.recall_handle
            recall = RecallMessage(producer_group="pg", topic="orders", recall_handle=handle)
            answer = (await client.call(recall)).header
        moves = second.broker.context.state.moves

    assert "U0" == answer.msg_id
    assert ["U0"] == [key for key in ("U0", "U1") if moves.recalled("orders", key, due_ms)]
