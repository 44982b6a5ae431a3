"""Tests of retries whose consumer or original message has gone, with real brokers and clients."""

from contextlib import asynccontextmanager

import pytest
import trio

from dledger_py.broker.consume import stranded_retries
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from tests.broker.peers.cluster import A, open_cluster
from tests.polling import PATIENCE_S, wait_until


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(stranded_retries, "CHECK_INTERVAL_S", 0.05)


@pytest.mark.parametrize(
    "before, after", [("consumer", "pop_consumer"), ("pop_consumer", "consumer")]
)
async def test_retries_reach_the_other_kind_of_consumer(tmp_path, before, after):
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


@asynccontextmanager
async def open_with_topic(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.create_topic("T", A, queues=1)
        yield cluster


async def receive(messages, count):
    with trio.fail_after(PATIENCE_S):
        return [await anext(messages) for _ in range(count)]


async def store_pop_retries(cluster, client, keys):
    """Store one due retry for each key, with its index as the body."""
    for number, key in enumerate(keys):
        await client.send("T", b"%d" % number, group=key)
    async with client.pop_consumer("g", "T", from_="first") as messages:
        await receive(messages, len(keys))  # The consumer releases them when it closes.
    state = cluster.leader(A).state
    await wait_until(lambda: state.queues.next_offset("%RETRY%g+T", 0) == len(keys))


@pytest.mark.parametrize(
    "how, expected",
    [
        ({}, 2),  # The failed retry keeps its delay.
        ({"ordered": True}, 3),
        ({"ordered": True, "order_by": "message_group"}, 3),
    ],
)
async def test_a_popped_retry_does_not_hold_up_the_others(tmp_path, how, expected):
    async with open_with_topic(tmp_path) as cluster:
        client, state = await cluster.client(), cluster.leader(A).state
        await store_pop_retries(cluster, client, "kkkk")
        async with client.pop_consumer("g", "T", **how) as messages:
            (await receive(messages, 1))[0].ack()
            (await receive(messages, 1))[0].nack(retry_after=3600)

        async with client.consumer("g", "T") as messages:
            assert expected == len({retry.body for retry in await receive(messages, expected)})

        assert expected == state.queues.next_offset("%RETRY%g", 0)


@pytest.mark.parametrize(
    "change, destination",
    [
        (DeleteTopic(topic="Old"), "%DLQ%g"),
        (CreateTopic(topic="Old", read_queue_nums=0, write_queue_nums=1, perm=6), "%RETRY%g+Old"),
    ],
)
async def test_a_retry_of_an_unreadable_topic_does_not_block_others(tmp_path, change, destination):
    async with open_with_topic(tmp_path) as cluster:
        await cluster.create_topic("Old", A, queues=1)
        client, state = await cluster.client(), cluster.leader(A).state
        async with client.consumer("g", ["Old", "T"], from_="first") as messages:
            for topic in ("Old", "T"):
                await client.send(topic, topic)
                (await receive(messages, 1))[0].nack(retry_after=1)
                await receive(messages, 1)  # The retry stays unfinished.
        await cluster.ask(A, change)

        async with client.pop_consumer("g", "T") as messages:
            assert b"T" == (await receive(messages, 1))[0].body

        assert 1 == state.queues.next_offset(destination, 0)


async def test_a_retry_that_a_keyed_pop_has_acknowledged_does_not_move(tmp_path):
    async with open_with_topic(tmp_path) as cluster:
        client, state = await cluster.client(), cluster.leader(A).state
        await store_pop_retries(cluster, client, "ab")
        async with client.pop_consumer(
            "g", "T", ordered=True, order_by="message_group"
        ) as messages:
            failed, finished = await receive(messages, 2)
            failed.nack(retry_after=3600)
            finished.ack()

        async with client.consumer("g", "T") as messages:
            assert failed.body == (await receive(messages, 1))[0].body

        assert 1 == state.queues.next_offset("%RETRY%g", 0)


async def test_push_consumers_continue_after_a_popped_message_that_waits_for_its_retry(tmp_path):
    async with open_with_topic(tmp_path) as cluster:
        client = await cluster.client()
        for body in (b"failed", b"finished"):
            await client.send("T", body)
        async with client.pop_consumer("g", "T", from_="first") as messages:
            failed, finished = await receive(messages, 2)
            failed.nack(retry_after=3600)
            finished.ack()

        for number, kind in enumerate([client.consumer, client.consumer, client.pop_consumer]):
            await client.send("T", b"%d" % number)
            async with kind("g", "T") as messages:
                (message,) = await receive(messages, 1)
                assert b"%d" % number == message.body
                message.ack()

        assert 1 == cluster.leader(A).state.pops.get(("g", "T", 0)).in_flight


@pytest.mark.parametrize(
    "kinds, unread",
    [(("consumer", "pop_consumer"), "%RETRY%g+T"), (("pop_consumer", "consumer"), "%RETRY%g")],
)
async def test_retries_move_to_the_kind_of_consumer_that_was_first(tmp_path, kinds, unread):
    async with open_with_topic(tmp_path) as cluster:
        broker, clients = cluster.leader(A), [await cluster.client() for _ in kinds]
        async with getattr(clients[0], kinds[0])("g", "T"), getattr(clients[1], kinds[1])("g", "T"):
            group = broker.client_table.consumer_group("g")
            assert 2 == len(group.clients)
            assert [unread] == stranded_retries.StrandedRetries(broker)._unread_topics(group)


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


async def test_messages_that_were_set_aside_reach_a_returning_push_consumer(tmp_path):
    async with open_with_topic(tmp_path) as cluster:
        popping, pushing = await cluster.client(), await cluster.client()
        state = cluster.leader(A).state
        with trio.fail_after(PATIENCE_S):
            async with popping.pop_consumer("g", {"T": "a"}, from_="first"):
                async with pushing.consumer("g", {"T": "a || b"}):
                    await wait_until(lambda: "b" in state.group_tags.of("g", "T"))
                await pushing.send("T", b"b", tag="b")
                await wait_until(lambda: state.queues.next_offset("%RETRY%g+T", 0))

            async with pushing.consumer("g", {"T": "a || b"}) as messages:
                message = await anext(messages)

        assert (b"b", 1) == (message.body, message.delivery_attempt)


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
async def test_the_retry_of_an_absent_service_waits_for_it_and_blocks_no_other(tmp_path, kind):
    async with open_with_topic(tmp_path) as cluster:
        await cluster.create_topic("Other", A, queues=1)
        client, other_client = await cluster.client(), await cluster.client()
        async with client.consumer("g", ["Other", "T"], from_="first") as messages:
            for topic in ("Other", "T"):
                await client.send(topic, topic)
                (await receive(messages, 1))[0].nack(retry_after=1)
                await receive(messages, 1)  # The retry stays unfinished.

        async with client.consumer("g", "T") as messages:
            assert b"T" == (await receive(messages, 1))[0].body
        async with getattr(other_client, kind)("g", "Other") as messages:
            assert b"Other" == (await receive(messages, 1))[0].body
