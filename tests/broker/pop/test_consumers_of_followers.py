"""A follower reports its consumers' deaths, departures and silences, on real brokers."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from dledger_py.remoting.commands.heartbeats import Heartbeat, UnregisterClient
from dledger_py.remoting.commands.pop import ANY_QUEUE, PollingInfo
from tests.broker.clients.consumer_requests import BEAT
from tests.broker.pop.pop_requests import LONG_MS, acknowledge, popped, populate
from tests.broker.running_brokers import brokers, dial, send
from tests.polling import PATIENCE_S

QUEUE = ("shop", "orders", 0)


@pytest.fixture
async def group(tmp_path):
    async with brokers(tmp_path, 3, drain_ms=0) as group:
        await group.start()
        await group.wait_initialised()
        async with dial(await group.wait_leader()) as client:
            await populate(client, 1)
            await client.call(Heartbeat(), BEAT, timeout_s=PATIENCE_S)
        yield group


@asynccontextmanager
async def consumer_on(member):
    async with dial(member) as consumer:
        await consumer.call(Heartbeat(), BEAT, timeout_s=PATIENCE_S)
        yield consumer


def lease_on(member):
    (checkpoint,) = member.broker.context.state.pops.get(QUEUE).checkpoints.values()
    return checkpoint


async def test_the_delivery_to_a_consumer_that_dies_is_marked_as_interrupted(group):
    leader, (follower, _other) = await group.wait_leader(), await group.wait_followers()
    async with consumer_on(follower) as consumer:
        await popped(consumer, invisible_time=LONG_MS)
        assert 0 == lease_on(leader).deaths

    assert await group.wait_until(lambda: lease_on(leader).deaths)


async def test_the_messages_of_a_consumer_that_leaves_are_available_immediately(group):
    follower, _other = await group.wait_followers()
    async with consumer_on(follower) as consumer:
        await popped(consumer, invisible_time=LONG_MS)
        leave = UnregisterClient(client_id="c1", consumer_group="shop")
        await consumer.call(leave, timeout_s=PATIENCE_S)

        # A follower that has not applied the first pop forwards this one, which then does not wait.
        with trio.fail_after(PATIENCE_S):
            while not (got := await popped(consumer, poll_time=15_000)).bodies:
                pass

        assert [b"0"] == got.bodies


async def test_a_worker_keeps_its_lease_while_it_is_silent_and_its_polls_are_heard(group):
    leader, (follower, _other) = await group.wait_leader(), await group.wait_followers()
    async with consumer_on(follower) as worker:
        got = await popped(worker, invisible_time=4_000, hold_time=LONG_MS)
        await group.wait_until(lambda: lease_on(leader).until_ms > got.reply.pop_time + 4_000)
        (owned_pops,) = leader.broker.parts.pop_owners._owned_pops.values()
        held_until_ms = owned_pops.held_until_ms
        await group.wait_all_applied()
        await popped(worker, invisible_time=4_000, hold_time=LONG_MS, poll_time=1)

        assert await group.wait_until(lambda: owned_pops.held_until_ms > held_until_ms)


@pytest.mark.parametrize("stops", [False, True], ids=["sends them away", "stops"])
async def test_a_follower_that_closes_its_connections_reports_no_deaths(group, stops):
    leader, (follower, _other) = await group.wait_leader(), await group.wait_followers()
    async with consumer_on(follower) as consumer:
        await popped(consumer, invisible_time=LONG_MS)
        assert leader.broker.parts.pop_owners.all()
        if stops:
            await group.stop(follower.node)
        else:
            follower.broker.context.server.closes_after_responses = True
            follower.broker.context.server.close_idle()
        await group.wait_until(lambda: not leader.broker.parts.pop_owners.all())
    async with dial(leader) as client:
        await populate(client, 1)  # Any entry about the lease precedes this message.

    assert 0 == lease_on(leader).deaths


async def test_a_pop_on_a_follower_stops_waiting_when_an_ordered_lease_expires(group):
    leader, (follower, _other) = await group.wait_leader(), await group.wait_followers()
    async with consumer_on(follower) as consumer:
        await popped(consumer, order=True, invisible_time=300)
        await group.wait_all_applied()
        started_ms = leader.broker.context.now_ms()
        while not (got := await popped(consumer, order=True, poll_time=15_000)).bodies:
            pass

    assert got.reply.pop_time < started_ms + 15_000


async def test_an_ordered_pop_on_a_follower_gets_the_message_that_an_acknowledgement_frees(group):
    follower, _other = await group.wait_followers()
    async with consumer_on(follower) as consumer, trio.open_nursery() as nursery:
        first = await popped(consumer, order=True, invisible_time=LONG_MS)
        await send(consumer, "orders", b"next")
        await group.wait_all_applied()

        async def acknowledge_later():
            await group.wait_until(lambda: follower.broker.context.held_pops.waiting)
            await acknowledge(consumer, *first.handles)

        nursery.start_soon(acknowledge_later)
        assert [b"next"] == (await popped(consumer, order=True, poll_time=15_000)).bodies


async def test_a_busy_worker_learns_of_an_idle_one_on_another_member(tmp_path, reserved_port):
    async with (
        brokers(tmp_path, 3, drain_ms=0, stable_address=f"127.0.0.1:{reserved_port}") as group,
        trio.open_nursery() as nursery,
    ):
        await group.start()
        await group.wait_initialised()
        async with consumer_on(await group.wait_leader()) as client:
            await populate(client, 0)
            await popped(client)  # A follower forwards a group's first pop instead of holding it.
        first, second = await group.wait_followers()
        async with consumer_on(first) as idle, consumer_on(second) as busy:
            nursery.start_soon(partial(popped, idle, poll_time=15_000))
            request = PollingInfo(consumer_group="shop", topic="orders", queue_id=ANY_QUEUE)

            async def count():
                return (await busy.call(request, timeout_s=PATIENCE_S)).header.polling_num

            assert 1 == await group.wait_until(count)
            nursery.cancel_scope.cancel()
