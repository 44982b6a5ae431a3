"""Tests of the lite consumer, against an embedded broker and against fake broker groups."""

import json
from contextlib import asynccontextmanager

import pytest
import trio
from attrs import evolve

from dledger_py.client import CallTimedOut, ConsumerFailed, NoRoute, ResponseError, connect, sync
from dledger_py.client.pop import lite_subscriptions
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.lite import SubscriptionChanges
from dledger_py.remoting.wire.frame import encode_response
from tests.client.fake_broker import FakeBroker, FakeNameServer, route_body
from tests.client.fake_servers import running

POP_LITE, SUBSCRIBE = 200070, 200071


@asynccontextmanager
async def client(rocketmq, *bodies, attributes=None):
    """Connect, and send each body to the lite topic that its first letter names."""
    await rocketmq.create_topic("t", type="LITE")
    await rocketmq.create_group("g", lite_parent="t", attributes=attributes)
    with trio.fail_after(30):
        async with connect(rocketmq.address, timeout_s=30) as mq:
            for body in bodies:
                await mq.send("t", body.encode(), lite_topic=body[0])
            yield mq


async def take(messages, count):
    """Acknowledge *count* messages, and return their bodies."""
    bodies = []
    for _ in range(count):
        async with (await anext(messages)).ack_on_success() as message:
            bodies.append(message.body.decode())
    return bodies


async def prefetch_second(messages):
    """Return the first message of a lite topic, while the second one waits in the consumer."""
    received = []

    async def receive():
        received.append(await anext(messages))
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive)
        nursery.start_soon(receive)
    assert 1 == len(messages._prefetch)
    return received[0]


async def test_a_consumer_whose_close_is_interrupted_leaves_its_group(rocketmq, monkeypatch):
    async def interrupt(_outcomes):
        raise InterruptedError

    async with client(rocketmq, "b1") as mq:
        with monkeypatch.context() as patch, pytest.raises(InterruptedError):
            async with mq.lite_consumer("g", "t", "a") as messages:
                patch.setattr(type(messages._outcomes), "wait_reported", interrupt)

        async with mq.lite_consumer("g", "t", "b") as messages:
            assert ["b1"] == await take(messages, 1)


async def test_only_subscribed_lite_topics_are_delivered_each_in_order(rocketmq):
    async with (
        client(rocketmq, "a1", "b1", "c1", "a2") as mq,
        mq.lite_consumer("g", "t", "a") as messages,
    ):
        assert ["a1", "a2"] == await take(messages, 2)
        await messages.subscribe("c", "d")
        await messages.unsubscribe("a", "unknown")
        assert {"c", "d"} == messages.subscriptions
        await mq.send("t", b"a3", lite_topic="a")
        await mq.send("t", b"d1", lite_topic="d")
        assert ["c1", "d1"] == sorted(await take(messages, 2))


async def test_a_change_waits_for_other_changes_only_until_its_timeout(rocketmq):
    async with client(rocketmq) as mq, mq.lite_consumer("g", "t", "a") as messages:
        messages._services = evolve(messages._services, timeout_s=0)
        async with messages._lite_topics._lock, trio.open_nursery() as calls:

            async def fails(change, name):
                with pytest.raises(CallTimedOut):
                    await change(name)

            calls.start_soon(fails, messages.subscribe, "b")
            calls.start_soon(fails, messages.unsubscribe, "a")

        assert frozenset() == messages.subscriptions


async def test_a_subscription_can_start_at_either_end(rocketmq):
    async with client(rocketmq, "a1") as mq, mq.lite_consumer("g", "t") as messages:
        await messages.subscribe("a", from_="last")
        await mq.send("t", b"a2", lite_topic="a")
        assert ["a2"] == await take(messages, 1)
        await messages.unsubscribe("a")
        await messages.subscribe("a", from_="first")
        assert ["a1", "a2"] == await take(messages, 2)


async def test_a_failure_blocks_its_lite_topic_until_the_message_is_rejected(rocketmq):
    async with (
        client(rocketmq, "a1", "a2") as mq,
        mq.lite_consumer("g", "t", ["a", "b"]) as messages,
    ):
        (await anext(messages)).nack(retry_after=100)
        await mq.send("t", b"b1", lite_topic="b")
        assert ["b1"] == await take(messages, 1)
        await rocketmq.clock.advance(seconds=101)
        retry = await anext(messages)
        assert (b"a1", "a", 2) == (retry.body, retry.lite_topic, retry.delivery_attempt)
        retry.reject()
        assert ["a2"] == await take(messages, 1)
    await rocketmq.assert_dead_letter("g", b"a1")


@pytest.mark.parametrize("reason", ["eviction", "unsubscribe", "close"])
async def test_undelivered_messages_are_released_when_a_subscription_ends(rocketmq, reason):
    attributes = {"lite.sub.model": "Exclusive" if reason == "eviction" else "Shared"}
    async with (
        client(rocketmq, "a1", "a2", attributes=attributes) as mq,
        connect(rocketmq.address) as other_mq,
        other_mq.lite_consumer("g", "t") as new,
    ):
        async with mq.lite_consumer("g", "t", "a") as old:
            first = await prefetch_second(old)
            if reason == "unsubscribe":
                await old.unsubscribe("a")
            await new.subscribe("a")
            first.ack()
            if reason != "close":
                second = await anext(new)
                assert not old.subscriptions
        if reason == "close":
            second = await anext(new)
        assert (b"a2", 1) == (second.body, second.delivery_attempt)


async def test_a_wildcard_group_needs_no_subscription(rocketmq):
    async with (
        client(rocketmq, "a1", "b1", attributes={"lite.sub.wildcard": True}) as mq,
        mq.lite_consumer("g", "t") as messages,
    ):
        assert ["a1", "b1"] == sorted(await take(messages, 2))


async def test_a_subscription_beyond_the_quota_changes_nothing(rocketmq):
    async with (
        client(rocketmq, attributes={"lite.sub.client.quota": 2}) as mq,
        mq.lite_consumer("g", "t", "a") as messages,
    ):
        with pytest.raises(ResponseError) as raised:
            await messages.subscribe("a", "b", "c")
        assert (2018, {"a"}) == (raised.value.code, messages.subscriptions)


async def test_mistakes_raise_errors_that_say_what_to_do(rocketmq):
    await rocketmq.create_group("plain")
    async with client(rocketmq) as mq:
        for group in ("plain", "unknown", "plain"):
            command = f"updateSubGroup -g {group} --attributes \\+lite.bind.topic=t`"
            with pytest.raises(ConsumerFailed, match=command):
                async with mq.lite_consumer(group, "t"):
                    pass
        with pytest.raises(NoRoute):
            async with mq.lite_consumer("g", "missing"):
                pass
        with pytest.raises(TypeError, match="names must be a str or a list of str, not 7"):
            mq.lite_consumer("g", "t", 7)
        async with mq.lite_consumer("g", "t") as messages:
            with pytest.raises(ValueError, match="invalid lite topic name 'a b'"):
                await messages.subscribe("a b")
            with pytest.raises(ValueError, match="'first', 'last' or None, not 0"):
                await messages.subscribe("a", from_=0)
        with pytest.raises(ConsumerFailed, match="the consumer is closed"):
            await messages.subscribe("a")


async def test_a_running_consumer_fails_when_its_group_is_bound_to_another_topic(rocketmq):
    await rocketmq.create_topic("other", type="LITE")
    async with client(rocketmq) as mq, mq.lite_consumer("g", "t", "a") as messages:
        await rocketmq.create_group("g", lite_parent="other")
        await mq.send("t", b"a", lite_topic="a")  # This ends the waiting pop.

        with pytest.raises(ConsumerFailed, match="cannot consume the lite topics of 't'"):
            await take(messages, 2)


def test_a_synchronous_consumer_continues_after_a_leader_change(rocketmq_cluster):
    rocketmq_cluster.create_topic("t", type="LITE")
    rocketmq_cluster.create_group("g", lite_parent="t")
    with (
        sync.connect(rocketmq_cluster.address, timeout_s=30, backend="asyncio") as mq,
        mq.lite_consumer("g", "t", "b") as messages,
    ):
        messages.subscribe("a", from_="first")
        messages.unsubscribe("b")
        mq.send("t", b"before", lite_topic="a")
        first = messages.receive(30)
        rocketmq_cluster.kill_leader()
        mq.send("t", b"after", lite_topic="a")
        first.ack()
        assert (b"after", {"a"}) == (messages.receive(30).body, messages.subscriptions)


def changes(broker):
    return [
        (change.action.name, *change.lite_topic_set)
        for frame in broker.requests_of(SUBSCRIBE)
        for change in decode_body(SubscriptionChanges, frame.body).subscription_set
    ]


@asynccontextmanager
async def two_broker_groups():
    names, brokers = FakeNameServer(), (FakeBroker(), FakeBroker())
    for broker in brokers:
        broker.handlers[SUBSCRIBE] = lambda peer, frame: encode_response(frame, 0)
        broker.handlers[POP_LITE] = lambda peer, frame: None
    with trio.fail_after(30):
        async with running(names, *brokers):
            first, second = (json.loads(route_body({"0": b.address}, 1)) for b in brokers)
            second = json.loads(json.dumps(second).replace("broker-a", "broker-b"))
            names.routes["t"] = json.dumps(
                {key: first[key] + second[key] for key in first}
            ).encode()
            async with connect(names.address) as mq:
                yield mq, brokers


async def test_every_broker_group_gets_the_changes_and_the_periodic_refresh(monkeypatch):
    monkeypatch.setattr(lite_subscriptions, "REFRESH_INTERVAL_S", 0.02)
    monkeypatch.setattr(lite_subscriptions, "REPAIR_PAUSE_S", 0.01)
    async with two_broker_groups() as (mq, brokers):
        async with mq.lite_consumer("g", "t", ["a", "b"]) as messages:
            await messages.unsubscribe("b")
            for broker in brokers:
                await broker.wait_for(lambda b=broker: changes(b).count(("COMPLETE_ADD", "a")) >= 3)
        for broker in brokers:
            assert broker.requests_of(POP_LITE)
            headers = [frame.fields for frame in broker.requests_of(SUBSCRIBE)]
            numbers = [int(header["sequenceNumber"]) for header in headers]
            assert 1 == len({header["sequenceId"] for header in headers})
            assert sorted(set(numbers)) == numbers
            assert [("PARTIAL_ADD", "a", "b"), ("PARTIAL_REMOVE", "b"), ("COMPLETE_REMOVE",)] == [
                change for change in changes(broker) if change[0] != "COMPLETE_ADD"
            ]


async def test_a_subscription_that_one_broker_group_refuses_is_undone_on_the_other(monkeypatch):
    monkeypatch.setattr(lite_subscriptions, "REPAIR_PAUSE_S", 0.001)
    async with (
        two_broker_groups() as (mq, (first, second)),
        mq.lite_consumer("g", "t", "a") as messages,
    ):
        await first.wait_for(lambda: len(changes(first)) == 3)  # The refresh for a new route.
        second.handlers[SUBSCRIBE] = lambda peer, frame: encode_response(frame, 2018)
        with pytest.raises(ResponseError):
            await messages.subscribe("b")
        await first.wait_for(lambda: ("PARTIAL_ADD", "b") in changes(first)[:-1])
        assert ("COMPLETE_ADD", "a") == changes(first)[-1]


async def test_a_lost_connection_starts_a_refresh_that_reveals_missed_evictions(monkeypatch):
    monkeypatch.setattr(lite_subscriptions, "REPAIR_PAUSE_S", 0.001)
    monkeypatch.setattr(lite_subscriptions, "REFRESH_INTERVAL_S", 3600)
    async with two_broker_groups() as (mq, (first, _second)):
        peers = []
        first.handlers[POP_LITE] = lambda peer, frame: peers.append(peer)
        async with mq.lite_consumer("g", "t", "a") as messages:
            await first.wait_for(lambda: peers and len(changes(first)) == 3)
            async with messages._lite_topics._lock:  # The first refresh has completed.
                await peers[0].close()
            await first.wait_for(lambda: len(changes(first)) > 3)
