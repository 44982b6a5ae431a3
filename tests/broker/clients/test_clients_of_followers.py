"""Tests that clients connected to a follower through a stable address are fully served."""

import pytest
import trio

from dledger_py.broker.clients import sharing
from dledger_py.broker.consume import offsets
from dledger_py.broker.produce import replies
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    SubscriptionData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.pop import PeekMessage
from dledger_py.remoting.commands.topic_storage import GetTopicStorage, TopicStorage
from dledger_py.remoting.wire.codes import ResponseCode
from tests.broker.clients.consumer_requests import BEAT, REPLY
from tests.broker.running_brokers import GROUP, bodies, dial, pull, send
from tests.broker.settings.stable_groups import stable_group
from tests.polling import PATIENCE_S, wait_until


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
            await group.wait_until(lambda: leader.broker.parts.sharing.calls._in_flight)
            await second.call(Heartbeat(), BEAT, timeout_s=PATIENCE_S)

    assert [b"late"] == pushed


async def test_a_follower_responds_to_a_heartbeat_once_the_group_has_subscribed(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(sharing, "LEADER_WAIT_S", PATIENCE_S)
    data = ConsumerData(
        group_name="shop", subscription_data_set=(SubscriptionData(topic="orders"),)
    )
    beat = encode_heartbeat(HeartbeatData(client_id="c1", consumer_data_set=(data,)))
    async with stable_group(tmp_path) as group:
        await group.wait_initialised()
        leader, (follower, _) = await group.wait_leader(), await group.wait_followers()
        async with dial(follower) as consumer:
            await consumer.call(Heartbeat(), beat, timeout_s=PATIENCE_S)

            state = leader.broker.context.state
            assert "%RETRY%shop" in state.topics
            assert ("shop", "orders") in state.subscribers.by_pair


async def test_a_follower_responds_to_a_heartbeat_even_if_the_leader_does_nothing(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(sharing, "LEADER_WAIT_S", 0.01)
    monkeypatch.setattr(sharing, "_is_recorded", lambda _broker, _consumers: False)
    async with stable_group(tmp_path) as group:
        follower, _ = await group.wait_followers()
        async with dial(follower) as consumer:
            assert 0 == (await consumer.call(Heartbeat(), BEAT, timeout_s=PATIENCE_S)).code


async def test_pulls_and_previews_on_a_follower_include_the_newest_message(tmp_path):
    async with stable_group(tmp_path) as group:
        leader, (follower, _) = await group.wait_leader(), await group.wait_followers()
        async with dial(leader) as producer, dial(follower) as reader:
            await send(producer, "orders", b"newest")
            assert [b"x", b"newest"] == bodies(await pull(reader, "orders"))

            await send(producer, "orders")
            reply = await reader.call(GetTopicStorage(topic="orders"), timeout_s=PATIENCE_S)
            assert 3 == decode_body(TopicStorage, reply.body).log_messages

            await send(producer, "orders")
            peek = PeekMessage(consumer_group=GROUP, topic="orders", queue_id=0, max_msg_nums=9)
            assert 4 == len(bodies(await reader.call(peek, timeout_s=PATIENCE_S)))


async def test_a_new_group_can_commit_an_offset_through_a_follower(tmp_path):
    commit = UpdateConsumerOffset(
        consumer_group="new", topic="orders", queue_id=0, commit_offset=1, by_consumer=False
    )
    async with stable_group(tmp_path) as group:
        leader, (follower, _) = await group.wait_leader(), await group.wait_followers()
        async with dial(follower) as consumer:
            await consumer.call(commit, timeout_s=PATIENCE_S)

        assert 1 == leader.broker.context.state.offsets.get("new", "orders", 0)


@pytest.mark.parametrize("is_one_way", [True, False], ids=["consumer", "tool"])
async def test_the_leader_knows_who_commits_through_a_follower(tmp_path, monkeypatch, is_one_way):
    commit = UpdateConsumerOffset(consumer_group=GROUP, topic="orders", queue_id=0, commit_offset=1)
    senders = []
    monkeypatch.setattr(
        offsets, "is_outdated_commit", lambda *_, by_consumer: senders.append(by_consumer)
    )
    async with stable_group(tmp_path) as group:
        follower, _ = await group.wait_followers()
        async with dial(follower) as client:
            if is_one_way:
                client.send_oneway_nowait(commit)
            else:
                await client.call(commit)

            assert [is_one_way] == await wait_until(lambda: senders)


async def test_a_consumer_past_the_end_of_a_queue_is_moved_back_on_a_follower(tmp_path):
    async with stable_group(tmp_path) as group:
        follower, _ = await group.wait_followers()
        async with dial(follower) as consumer:
            reply = await pull(consumer, "orders", 9, wait_ms=500)

        assert (ResponseCode.PULL_OFFSET_MOVED, 1) == (reply.code, reply.header.next_begin_offset)
