"""Tests that clients connected to a follower through a stable address are fully served."""

import pytest
import trio

from dledger_py.broker.produce import replies
from dledger_py.remoting.commands.clients import Heartbeat
from tests.broker.clients.consumer_requests import BEAT, REPLY
from tests.broker.running_brokers import dial
from tests.broker.settings.stable_groups import stable_group
from tests.polling import PATIENCE_S


@pytest.mark.slow
async def test_a_reply_reaches_a_requester_that_reconnects_after_it_was_sent(tmp_path, monkeypatch):
    monkeypatch.setattr(replies, "RECONNECT_TIMEOUT_S", PATIENCE_S)
    pushed = []

    def take(connection, frame):
        if frame.code == 326:
            pushed.append(frame.body)
            connection.respond_nowait(frame, 0)

    async with stable_group(tmp_path) as group:
        leader, (follower, _) = await group.wait_leader(), await group.wait_followers()
        table = leader.broker.context.client_table
        async with dial(follower) as first:
            await first.call(Heartbeat(), BEAT, timeout_s=PATIENCE_S)
            await group.wait_until(lambda: table.producer("c1"))
            await group.stop(follower.node)
        await group.wait_until(lambda: table.producer("c1").connection.closed)

        async with (
            dial(leader) as replier,
            dial(leader, on_request=take) as second,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(lambda: replier.call(REPLY, b"late", timeout_s=PATIENCE_S))
            await group.wait_until(lambda: leader.broker.sharing.calls._in_flight)
            await second.call(Heartbeat(), BEAT, timeout_s=PATIENCE_S)

    assert [b"late"] == pushed


async def test_a_consumer_group_is_created_when_only_a_follower_gets_its_heartbeat(tmp_path):
    async with stable_group(tmp_path) as group:
        follower, _ = await group.wait_followers()
        async with dial(follower) as consumer:
            await consumer.call(Heartbeat(), BEAT, timeout_s=PATIENCE_S)
            state = follower.broker.context.state
            await group.wait_until(lambda: "%RETRY%shop" in state.topics)

            assert "shop" in state.groups
