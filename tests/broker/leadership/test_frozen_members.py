"""Tests that a real broker does not execute the requests that waited while it was frozen."""

import socket

import pytest

from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.heartbeats import UnregisterClient
from dledger_py.remoting.commands.operations import UpdateBrokerConfig
from dledger_py.remoting.commands.quotas import SetQuota
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import DeleteTopic
from tests.broker.leadership.waiting_requests import commit, encoded, send_nowait
from tests.broker.running_brokers import Member, bodies, brokers, dial, pull, send
from tests.polling import wait_until

SEND = encoded(
    SendMessage(producer_group="pg", topic="orders", queue_id=0, properties="UNIQ_KEY\x01A\x02"),
    b"old",
)
SETTING = b"maxMessageSize=12345"


def freeze(member: Member) -> None:
    """Make the next check find that the member was frozen."""
    member.broker.context.freezes.frozen_at_s = 0


@pytest.mark.parametrize("role", ["follower", "leader"])
async def test_waiting_requests_that_could_undo_others_are_refused(tmp_path, role) -> None:
    requests = [
        SEND,
        encoded(commit(0), one_way=True),
        encoded(commit(0)),
        encoded(UnregisterClient(client_id="c", consumer_group="g")),
        encoded(UpdateBrokerConfig(), SETTING),
        encoded(DeleteTopic(topic="orders")),
    ]
    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        member = leader if role == "leader" else (await group.wait_followers())[0]
        async with dial(leader) as at_leader:
            await send(at_leader, "orders", b"first")
            # After one send, the connection uses the fast path.
            client = send_nowait(member.address, SEND.replace(b"\\u0001A", b"\\u0001B"))
            async with client.stream:
                await client.receive_frames()
                with socket.socket(fileno=socket.dup(client.stream.socket.fileno())) as sock:
                    sock.sendall(b"".join(requests))
                freeze(member)
                refusals = await client.receive_frames(len(requests) - 1)
                await client.send(encoded(commit(1)))
                (retry,) = await client.receive_frames()
            stored = bodies(await pull(at_leader, "orders"))

    assert {(14, True)} == {(frame.code, "was frozen" in frame.remark) for frame in refusals}
    assert (0, [b"first", b"old"]) == (retry.code, stored)


async def test_a_single_member_serves_the_requests_that_waited(tmp_path) -> None:
    async with brokers(tmp_path, 1) as group:
        await group.start()
        member = await group.wait_leader()
        async with dial(member) as client:
            freeze(member)
            assert 0 == (await send(client, "orders")).code


async def test_a_frozen_leader_does_not_forward_the_sends_that_a_quota_held(tmp_path) -> None:
    quota = SetQuota(kind="topic", name="orders", direction="send", messages_per_second=1)
    async with brokers(tmp_path, 3) as group:
        await group.start()
        await group.wait_initialised()
        leader = await group.wait_leader()
        context, (successor, _) = leader.broker.context, await group.wait_followers()
        context.quotas.sends._budgets.monotonic_ms = lambda: 10**15  # Nothing becomes due.
        async with dial(leader) as at_leader:
            await send(at_leader, "orders")
            await at_leader.call(quota)
            await send(at_leader, "orders")
        client = send_nowait(leader.address, SEND)
        async with client.stream:
            await wait_until(lambda: context.quotas.sends.held)
            freeze(leader)
            context.freezes.check()
            await context.leadership.hand_over(successor.node)
            (response,) = await client.receive_frames()

    assert (14, True) == (response.code, "was frozen" in response.remark)


async def test_a_change_of_settings_is_not_passed_on_after_a_freeze(tmp_path) -> None:
    async with brokers(tmp_path, 3) as group:
        await group.start()
        leader = await group.wait_leader()
        follower = (await group.wait_followers())[0]
        follower.broker.context.settings.on_change(lambda _config: freeze(follower))
        async with dial(follower) as client:
            with pytest.raises(ResponseError, match="was frozen"):
                await client.call(UpdateBrokerConfig(), b"diskFloorBytes=12345", timeout_s=60)

    assert 12345 != leader.broker.context.config.disk_floor_bytes
