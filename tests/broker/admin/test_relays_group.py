"""Tests that a client connected to one of three real brokers is reachable through all of them."""

import pytest

from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import Connection
from dledger_py.remoting.commands.heartbeats import Heartbeat
from dledger_py.remoting.commands.operations import TransferLeadership
from dledger_py.remoting.commands.relays import ConsumeDirectly
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import decode_record
from tests.broker.clients.consumer_requests import BEAT, REPLY
from tests.broker.running_brokers import brokers, dial, send
from tests.polling import PATIENCE_S


async def test_a_reply_reaches_its_requester_through_any_member_under_any_leader(tmp_path) -> None:
    taken: list[Frame] = []

    def take(connection: Connection, frame: Frame) -> None:
        if frame.code == 326:
            taken.append(frame)
            connection.respond_nowait(frame, 0)

    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        await group.wait_followers()
        replies = []
        async with dial(leader, on_request=take) as requester:
            await requester.call(Heartbeat(), BEAT, timeout_s=PATIENCE_S)
            for member in group.members.values():
                async with dial(member) as replier:
                    replies.append(await replier.call(REPLY, member.node.encode()))
            successor = next(name for name in group.members if name != leader.node)
            await requester.call(TransferLeadership(transferee_id=successor))
            await group.wait_until(lambda: group.members[successor].leads)
            # This member has not received a heartbeat yet.
            async with dial(group.members[successor]) as replier:
                replies.append(await replier.call(REPLY, b"later"))
        async with dial(leader) as replier:
            with pytest.raises(ResponseError) as not_found:
                await replier.call(REPLY, b"too late")

    assert [b"n0", b"n1", b"n2", b"later"] == [frame.body for frame in taken]
    assert ["0"] * 4 == [reply.header.msg_id for reply in replies]
    assert all(frame.fields["bornHost"].startswith("127.0.0.1:") for frame in taken)
    assert 1 == not_found.value.code


async def test_consume_directly_works_through_any_member(tmp_path) -> None:
    consumed: list[Frame] = []

    def consume(connection: Connection, frame: Frame) -> None:
        if frame.code == 309:
            consumed.append(frame)
            connection.respond_nowait(frame, 0, {}, b'{"consumeResult":"CR_SUCCESS"}')

    async with brokers(tmp_path, 3) as group:
        await group.start()
        follower, other = await group.wait_followers()
        async with dial(follower, on_request=consume) as consumer, dial(other) as tool:
            await consumer.call(Heartbeat(), BEAT, timeout_s=PATIENCE_S)
            stored = await send(tool, "orders", b"hello")
            await group.wait_all_applied()
            answer = await tool.call(
                ConsumeDirectly(consumer_group="shop", client_id="c1", msg_id=stored.header.msg_id)
            )

    (frame,) = consumed
    assert b"hello" == decode_record(frame.body).body
    assert b'{"consumeResult":"CR_SUCCESS"}' == answer.body
