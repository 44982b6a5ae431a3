"""Tests of recalling a delayed message with the text of its handle."""

import math
from datetime import UTC, datetime, timedelta

import pytest

from dledger_py.broker.message_states.delayed import DelayedMessages
from dledger_py.client import ClientError, ResponseError, connect
from dledger_py.client.errors import ConnectionLost
from dledger_py.client.shared import SharedClient
from dledger_py.client.transport.connection import Connection
from tests.broker.peers.cluster import A, B, open_cluster


async def test_another_client_recalls_a_message_with_only_the_text_of_its_handle(rocketmq):
    await rocketmq.create_topic("Reminders", queues=1)
    async with connect(rocketmq.address) as sender:
        handles = [
            (await sender.send("Reminders", body, delay=60)).recall_handle for body in "abcd"
        ]
    async with connect(rocketmq.address) as mq:
        for handle in (*handles[:3], handles[0]):
            await mq.recall(handle)
        await rocketmq.clock.advance(minutes=2)
        await rocketmq.assert_delivered("Reminders", body="d")
        assert ["d"] == [message.text for message in await rocketmq.messages("Reminders")]
        with pytest.raises(ResponseError, match="too late"):
            await mq.recall(handles[3])


def test_a_blocking_client_refuses_any_text_but_a_whole_handle(rocketmq):
    mq = SharedClient(rocketmq.address)
    try:
        receipt = mq.send("Reminders", "a", delay=60)
        handle = receipt.recall_handle
        for text in (receipt.message_id, "ü", *(handle[:end] for end in range(len(handle)))):
            with pytest.raises(ValueError, match="recall handle"):
                mq.recall(text)
        mq.recall(handle)
    finally:
        mq.close()
    rocketmq.clock.advance(minutes=2)
    rocketmq.assert_not_delivered("Reminders")


async def send_to_both_groups(cluster, monkeypatch, delay):
    """Send a message whose first response is lost, and return its receipt."""
    exchange = Connection.exchange

    async def lose_response(*arguments):
        frame = await exchange(*arguments)
        if "recallHandle" not in frame.fields:
            return frame
        monkeypatch.setattr(Connection, "exchange", exchange)
        raise ConnectionLost("injected")

    await cluster.create_topic("Reminders")
    await cluster.settle()
    monkeypatch.setattr(Connection, "exchange", lose_response)
    receipt = await (await cluster.client()).send("Reminders", "a", delay=delay)
    assert [1, 1] == [await waiting(cluster, name) for name in (A, B)]
    return receipt


async def waiting(cluster, name):
    return (await DelayedMessages(cluster.leader(name)).count(math.inf)).of("Reminders").total()


@pytest.mark.parametrize("kind", ["duration", "time"])
async def test_a_recall_covers_a_send_that_was_repeated_elsewhere(tmp_path, monkeypatch, kind):
    delay = 3600 if kind == "duration" else datetime.now(UTC) + timedelta(days=1)
    async with open_cluster(tmp_path) as cluster:
        receipt = await send_to_both_groups(cluster, monkeypatch, delay)

        for _ in range(2):
            await (await cluster.client()).recall(receipt.recall_handle)
            assert [0, 0] == [await waiting(cluster, name) for name in (A, B)]


async def test_a_recall_fails_while_a_group_that_may_have_a_copy_is_down(tmp_path, monkeypatch):
    async with open_cluster(tmp_path) as cluster:
        receipt = await send_to_both_groups(cluster, monkeypatch, 3600)
        (other,) = {A, B} - {receipt.broker}
        await cluster.stop(other)
        monkeypatch.setattr("dledger_py.client.errors.NoRoute.retryable", False)

        with pytest.raises(ClientError, match=f"{other}' may have another copy"):
            await (await cluster.client()).recall(receipt)
        assert 0 == await waiting(cluster, receipt.broker)

        await cluster.start(other)
        await (await cluster.client()).recall(receipt)
        assert 0 == await waiting(cluster, other)
