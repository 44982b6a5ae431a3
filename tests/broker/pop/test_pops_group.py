"""Tests of pops across leader changes in a group of three real brokers."""

from typing import Any

import pytest
import trio

from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.json_bodies import parse
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from tests.broker.pop.pop_harness import GROUP, RETRIES, PopResult
from tests.broker.pop.pop_requests import LONG_MS, acknowledge, popped, populate
from tests.broker.running_brokers import BrokerGroup, Member, brokers, dial, digests, send


async def runtime(client: Connection) -> Any:
    return parse((await client.call(GetBrokerRuntime())).body)["table"]


async def redelivered(group: BrokerGroup, leader: Member, count: int) -> None:
    queues = leader.broker.context.state.queues
    await group.wait_until(lambda: queues.next_offset(RETRIES, 0) == count)


@pytest.mark.usefixtures("full_responses")
async def test_messages_in_flight_survive_a_leader_change(tmp_path) -> None:
    """Messages are acknowledged before the change, after it, or not at all."""
    async with brokers(tmp_path, 3) as group:
        await group.start()
        await group.wait_initialised()  # The retry topic's name depends on the feature level.
        first = await group.wait_leader()
        async with dial(first) as client:
            await populate(client, 6)
            held = await popped(client, max_msg_nums=4, invisible_time=LONG_MS)
            brief = await popped(client, max_msg_nums=1, invisible_time=1)
            await acknowledge(client, held.handles[0])
        await group.wait_all_applied()
        await group.stop(first.node)
        second = await group.wait_leader()
        async with dial(second) as client:
            await acknowledge(client, held.handles[2])
            await redelivered(group, second, 1)
            shown = await runtime(client)
            rest = await popped(client, invisible_time=LONG_MS)
            empty = await popped(client)
            await acknowledge(client, *rest.handles)
            at = second.broker.context.state.offsets.get(GROUP, "orders", 0)
            await acknowledge(client, held.handles[1], held.handles[3])
            at_end = second.broker.context.state.offsets.get(GROUP, "orders", 0)
        await group.start(first.node)
        await group.wait_followers()
        await group.wait_all_applied()
        states = await digests(group)
        left = [member.broker.context.state.pops.count for member in group.members.values()]

    assert [b"0", b"1", b"2", b"3"] == held.bodies
    assert [b"4"] == brief.bodies
    assert {b"4", b"5"} == set(rest.bodies)
    assert 210 == empty.code
    assert (1, 6) == (at, at_end)
    assert ("2", "1") == (shown["popInFlight"], shown["popCheckpoints"])
    assert {"popRetried", "popGivenUp", "popsWaiting"} <= shown.keys()
    assert [0, 0, 0] == left
    assert 1 == len(states)


async def test_a_follower_holds_a_pop_until_a_message_arrives(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        await group.wait_initialised()
        leader = await group.wait_leader()
        async with dial(leader) as producer:
            await populate(producer, 0)
            await popped(producer)  # This also creates and subscribes the consumer group.
            follower = (await group.wait_followers())[0]
            await group.wait_all_applied()
            found: list[PopResult] = []
            async with dial(follower) as client, trio.open_nursery() as nursery:

                async def wait() -> None:
                    found.append(await popped(client, poll_time=60_000))

                nursery.start_soon(wait)
                await group.wait_until(lambda: follower.broker.context.held_pops.polls.busy)
                async with dial(follower) as operator:
                    waiting = (await runtime(operator))["popsWaiting"]
                await send(producer, "orders", b"x")
            async with dial(follower) as client:
                await acknowledge(client, *found[0].handles)
                progress = leader.broker.context.state.offsets.get(GROUP, "orders", 0)

    assert [b"x"] == found[0].bodies
    assert 1 == progress
    assert "1" == waiting


async def test_messages_in_flight_survive_a_restart_of_all_members(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        async with dial(await group.wait_leader()) as client:
            await populate(client, 3)
            got = await popped(client, max_msg_nums=2, invisible_time=LONG_MS)
            await acknowledge(client, got.handles[0])
        await group.wait_all_applied()
        for name in group.names:
            await group.stop(name)
        await group.start()
        async with dial(await group.wait_leader()) as client:
            rest = await popped(client, invisible_time=LONG_MS)
            await acknowledge(client, got.handles[1], *rest.handles)
        await group.wait_all_applied()
        at = [
            m.broker.context.state.offsets.get(GROUP, "orders", 0) for m in group.members.values()
        ]

    assert [b"2"] == rest.bodies
    assert [3, 3, 3] == at
