"""Tests of retries whose consumer or original message has gone, with real brokers and clients."""

import pytest
import trio

from dledger_py.broker.consume import stranded_retries
from dledger_py.remoting.commands.topics import DeleteTopic
from tests.broker.peers.cluster import A, open_cluster
from tests.polling import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "before, after", [("consumer", "pop_consumer"), ("pop_consumer", "consumer")]
)
async def test_retries_reach_the_other_kind_of_consumer(tmp_path, monkeypatch, before, after):
    monkeypatch.setattr(stranded_retries, "CHECK_INTERVAL_S", 0.05)
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.create_topic("T", A, queues=1)
        client, state = await cluster.client(), cluster.leader(A).state
        sent = [(await client.send("T", b"%d" % number)).message_id for number in range(3)]
        async with getattr(client, before)("g", "T", from_="first") as messages:
            for message in [await anext(messages) for _ in sent]:
                message.nack(retry_after=1)
        await wait_until(lambda: state.offsets.get("g", "T", 0) == 3)

        with trio.fail_after(PATIENCE_S):
            async with getattr(client, after)("g", "T") as messages:
                retries = [await anext(messages) for _ in sent]
                for message in retries:
                    message.ack()

        assert {(message_id, "T", 2) for message_id in sent} == {
            (retry.message_id, retry.topic, retry.delivery_attempt) for retry in retries
        }
        for topic in ("%RETRY%g", "%RETRY%g+T"):
            await wait_until(lambda topic=topic: state.offsets.get("g", topic, 0) == 3)
            assert 3 == state.queues.next_offset(topic, 0)


async def test_a_retry_that_an_ordered_pop_has_returned_reaches_a_push_consumer(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(stranded_retries, "CHECK_INTERVAL_S", 0.05)
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.create_topic("T", A, queues=1)
        client, state = await cluster.client(), cluster.leader(A).state
        await client.send("T", b"retry")
        with trio.fail_after(PATIENCE_S):
            async with client.pop_consumer("g", "T") as messages:
                (await anext(messages)).nack(retry_after=1)
            async with client.pop_consumer("g", "T", ordered=True) as messages:
                (await anext(messages)).nack(retry_after=3600)
            assert state.pops.get(("g", "%RETRY%g+T", 0)).order.held

            async with client.consumer("g", "T") as messages:
                assert b"retry" == (await anext(messages)).body
        await wait_until(lambda: state.offsets.get("g", "%RETRY%g+T", 0) == 1)
        assert 1 == state.queues.next_offset("%RETRY%g", 0)


@pytest.mark.parametrize("ordered", [False, True])
async def test_a_rejected_message_of_a_deleted_topic_becomes_a_dead_letter(tmp_path, ordered):
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.create_topic("T", A, queues=1)
        client, state = await cluster.client(), cluster.leader(A).state
        await client.send("T", b"old")
        with trio.fail_after(PATIENCE_S):
            async with client.consumer("g", "T", from_="first", ordered=ordered) as messages:
                message = await anext(messages)
                await cluster.ask(A, DeleteTopic(topic="T"))
                await cluster.create_topic("T", A, queues=1)
                await client.send("T", b"new")
                message.reject("poison")

                assert b"new" == (await anext(messages)).body
                await wait_until(lambda: state.queues.next_offset("%DLQ%g", 0) == 1)
