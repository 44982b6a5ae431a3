"""The leader recovers the messages of a pop whose response was lost, on real brokers."""

import pytest
import trio

from dledger_py.remoting.commands.topics import CreateTopic
from tests.broker.pop.pop_requests import LONG_MS, acknowledge, popped, populate
from tests.broker.running_brokers import brokers, dial, send


@pytest.fixture(params=["leader", "follower"])
async def member(request, tmp_path):
    async with brokers(tmp_path, 3, drain_ms=0) as group:
        await group.start()
        await group.wait_initialised()
        async with dial(leader := await group.wait_leader()) as client:
            await populate(client, 0)
            await popped(client)
        await group.wait_all_applied()
        yield group, leader if request.param == "leader" else (await group.wait_followers())[0]


def numbered(client, number, **fields):
    return popped(client, invisible_time=LONG_MS, sequence_id=7, sequence_number=number, **fields)


async def test_only_an_unanswered_delivery_is_released_and_it_costs_no_attempt(member):
    group, member = member
    async with dial(member) as client:
        await send(client, "orders", b"received")
        assert [b"received"] == (await numbered(client, 1)).bodies
        await send(client, "orders", b"lost")
        assert [b"lost"] == (await numbered(client, 3, unanswered=1)).bodies
        await group.wait_all_applied()

        got = await numbered(client, 5, unanswered=2, poll_time=15_000)
        got = got if got.bodies else await numbered(client, 6, poll_time=15_000)

        assert [(b"lost", 0)] == [(record.body, record.reconsume_times) for record in got.records]


async def test_a_pop_that_its_consumer_has_given_up_receives_nothing(member):
    group, member = member
    results = []

    async def wait_on_old_connection():
        results.append(await numbered(old, 1, poll_time=15_000))

    async with dial(member) as old, dial(member) as new:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait_on_old_connection)
            await group.wait_until(lambda: member.broker.context.held_pops.waiting)
            await numbered(new, 2, unanswered=1)
            await send(new, "orders", b"next")

        assert ([], [b"next"]) == (results[0].bodies, (await numbered(new, 3)).bodies)


@pytest.mark.parametrize("is_keyed", [False, True])
async def test_an_ordered_delivery_is_recovered_although_the_repeated_pop_reads_elsewhere(
    member, is_keyed
):
    group, member = member
    ordered = {"order": True, "by_message_group": is_keyed, "max_msg_nums": 1}
    async with dial(member) as client:
        await client.call(
            CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=2, perm=6)
        )
        for queue_id, body in ((0, b"lost"), (0, b"successor"), (1, b"other")):
            await send(client, "orders", body, queue_id=queue_id)
        await group.wait_all_applied()
        await numbered(client, 1, queue_id=0, attempt_id="x", **ordered)
        await numbered(client, 2, queue_id=1, attempt_id="x", unanswered=1, **ordered)

        got = await numbered(client, 3, queue_id=0, attempt_id="y", poll_time=2_000, **ordered)
        assert ([b"lost"], [0]) == (got.bodies, got.counts)

        again = await numbered(client, 4, queue_id=0, attempt_id="y", unanswered=1, **ordered)
        assert ([b"lost"], [0]) == (again.bodies, again.counts)
        assert [] == (await numbered(client, 5, queue_id=0, attempt_id="z", **ordered)).bodies
        await acknowledge(client, *again.handles)
        got = await numbered(client, 6, queue_id=0, attempt_id="w", poll_time=2_000, **ordered)
        assert [b"successor"] == got.bodies
