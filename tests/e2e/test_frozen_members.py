"""Tests that requests which waited in a member that was stopped with SIGSTOP undo nothing."""

from contextlib import AsyncExitStack, suppress

import pytest
import trio

from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import open_connection
from dledger_py.cluster.local import LocalCluster
from dledger_py.remoting.commands.offsets import QueryConsumerOffset
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.runtime.freezes import FREEZE_S
from tests.broker.leadership.waiting_requests import commit, encoded, send_nowait
from tests.broker.running_brokers import GROUP, send
from tests.polling import PATIENCE_S, wait_until

pytestmark = pytest.mark.e2e

CONNECTIONS = 100
COMMITS = 100


async def response_codes(waiter):
    """Read the responses. A member that is slow to find the new leader closes its connections."""
    codes = []
    with trio.fail_after(PATIENCE_S), suppress(trio.BrokenResourceError):
        while len(codes) <= COMMITS and (data := await waiter.stream.receive_some()):
            codes += [frame.code for frame in waiter.framer.feed(data)]
    return codes


@pytest.mark.parametrize("role", ["follower", "leader"])
async def test_a_resumed_member_refuses_the_requests_that_waited(tmp_path, role) -> None:
    cluster = LocalCluster(tmp_path, nodes=3)
    waiting = encoded(commit(0)) * COMMITS + encoded(DeleteTopic(topic="orders"))
    async with cluster.running(), AsyncExitStack() as stack:
        leader = await cluster.wait_leader()
        follower, other = (node for node in cluster.members if node != leader)
        frozen = leader if role == "leader" else follower
        addresses = {node: parse_address(m.address) for node, m in cluster.members.items()}
        client = await stack.enter_async_context(open_connection(*addresses[other]))
        topic = CreateTopic(topic="orders", read_queue_nums=1, write_queue_nums=1, perm=6)
        await client.call(topic, timeout_s=PATIENCE_S)
        await send(client, "orders")
        established = send_nowait(addresses[frozen], encoded(commit(0)))
        await stack.enter_async_context(established.stream)
        await established.receive_frames()

        cluster.pause(frozen)
        await wait_until(lambda: cluster.members[frozen].state == "paused")
        resume_at = trio.current_time() + FREEZE_S
        await established.send(waiting)
        clients = [established]
        for _ in range(CONNECTIONS):
            clients.append(send_nowait(addresses[frozen], waiting))
            await stack.enter_async_context(clients[-1].stream)
        await cluster.wait_leader(other_than=frozen)
        await client.call(commit(1), timeout_s=PATIENCE_S)
        await wait_until(lambda: trio.current_time() >= resume_at)
        cluster.resume(frozen)

        codes = {code for waiter in clients for code in await response_codes(waiter)}
        query = QueryConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0)
        assert ({14}, 1) == (codes, (await client.call(query, timeout_s=PATIENCE_S)).header.offset)
