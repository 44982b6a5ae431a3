"""Tests for sending to, subscribing to and consuming lite topics over gRPC."""

from math import inf

import pytest
import trio

from dledger_py.proxy.brokers import Brokers
from dledger_py.proxy.consume import lite_subscriptions, long_polls, renewals
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.lite import ChangeLiteSubscriptions
from tests.proxy.consumers import (
    GROUP,
    TOPIC,
    ack,
    change,
    forward,
    handles,
    queue,
    receive,
    receiving,
    renew,
    seen,
    send,
    wait_held,
)
from tests.proxy.harness import message, open_other_group, open_site, subscribing


@pytest.fixture(autouse=True)
def _no_polling(monkeypatch):
    """Use a long hold time, so that no test passes by polling."""
    monkeypatch.setattr(long_polls, "SUSPEND_TIMEOUT_S", 60)


async def create_parent(site, attributes=None, **fields):
    await site.create_topic(queues=4, message_type="LITE")
    attributes = {"+lite.bind.topic": "orders"} | (attributes or {})
    await site.create_group("shop", attributes=attributes, **fields)


async def sync(client, *names, action=pb.PARTIAL_ADD, **fields):
    fields = {"group": GROUP, "topic": TOPIC} | fields
    request = rpc.SyncLiteSubscriptionRequest(action=action, lite_topic_set=names, **fields)
    return (await client.call(request)).status.code


async def subscriber(site, *names, client_id="client", **fields):
    client = site.client(client_id)
    assert pb.OK == await sync(client, *names, **fields)
    return client


def lite_settings(client_type=pb.LITE_PUSH_CONSUMER, topic="orders"):
    settings = subscribing("shop", topic)
    settings.client_type = client_type
    return settings


async def expect(client, expected):
    assert expected == seen(await receive(client, 20))


@pytest.mark.parametrize("auto_renew", [False, True])
async def test_a_client_receives_its_own_lite_topics_in_order(site, auto_renew):
    await create_parent(site)
    client = await subscriber(site, "room")
    await send(client, b"other", lite_topic="hall")
    await send(client, b"a", b"b", lite_topic="room", properties={"colour": "red"})
    options = {"batch_size": 1, "auto_renew": auto_renew, "filter_expression": {"expression": "X"}}

    for offset, body in enumerate((b"a", b"b")):
        (got,) = await receive(client, **options)
        system = got.system_properties
        assert ("orders", body, {"colour": "red"}) == (
            got.topic.name,
            got.body,
            got.user_properties,
        )
        assert (pb.LITE, "room", offset) == (
            system.message_type,
            system.lite_topic,
            system.queue_offset,
        )
        assert [] == await receive(client)
        assert pb.OK == (await ack(client, *handles([got]))).status.code
    assert [] == await receive(client)

    assert pb.OK == await sync(client, "room", action=pb.PARTIAL_REMOVE)
    await send(client, b"c", lite_topic="room")
    assert [] == await receive(client)
    assert pb.OK == await sync(client, "hall", action=pb.COMPLETE_ADD)
    assert [(b"other", 1)] == seen(await receive(client))


@pytest.mark.parametrize(("language", "body"), [("PYTHON", b"ab"), ("JAVA", b"a")])
async def test_the_name_that_the_python_client_splits_is_joined(site, language, body):
    await create_parent(site)
    client = site.client()
    client.metadata["x-mq-language"] = language
    for name in ("a", "ab"):
        await send(client, name.encode(), lite_topic=name)
    assert pb.OK == await sync(client, "a", "b")
    assert [(body, 1)] == seen(await receive(client))


async def test_each_waiting_client_is_woken_by_its_own_lite_topic(site):
    await create_parent(site)
    await send(site.client(), b"stored", lite_topic="later")
    first = await subscriber(site, "a", client_id="first")
    second = await subscriber(site, "b", client_id="second")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect, first, [(b"stored", 1)])
        await wait_held(site)
        async with trio.open_nursery() as inner_nursery:
            inner_nursery.start_soon(expect, second, [(b"new", 1)])
            await wait_held(site, 2)
            await send(site.client(), b"new", lite_topic="b")
        await sync(first, "later")


async def test_a_failing_message_blocks_only_its_lite_topic_until_it_is_a_dead_letter(site):
    await create_parent(site, retry_max_times=1)
    client = await subscriber(site, "room", "hall")
    await send(client, b"bad", b"next", lite_topic="room")
    (handle,) = handles(await receive(client, batch_size=1))
    await send(client, b"forwarded", lite_topic="hall")
    assert pb.OK == (await forward(client, *handles(await receive(client)))).code

    await change(client, (await change(client, handle, 600)).receipt_handle, 0)
    again = await receive(client, 20, batch_size=1)
    assert [(b"bad", 2)] == seen(again)
    await change(client, *handles(again), 0)

    assert [(b"next", 1)] == seen(await receive(client, 20))
    assert [b"bad", b"forwarded"] == sorted(
        record.body for record in await site.stored("%DLQ%shop")
    )


async def test_a_batch_has_one_lite_topic_and_is_repeated_for_the_same_attempt_id(site):
    await create_parent(site)
    client = await subscriber(site, "a", "b")
    for name in "ab":
        await send(client, name.encode(), name.encode(), lite_topic=name)
    first = seen(await receive(client, attempt_id="one"))

    assert first == seen(await receive(client, attempt_id="one"))
    batches = sorted([first, seen(await receive(client, attempt_id="two"))])
    assert [[(b"a", 1)] * 2, [(b"b", 1)] * 2] == batches


async def test_leases_are_renewed_and_termination_ends_leases_and_subscriptions(site, monkeypatch):
    monkeypatch.setattr(renewals, "HEARTBEAT_TIMEOUT_S", inf)
    monkeypatch.setattr(renewals, "ACK_GRACE_MS", 0)
    await create_parent(site)
    client = await subscriber(site, "room", "hall")
    await send(client, b"a", b"b", lite_topic="room")
    first, _second = handles(await receive(client, auto_renew=True))
    assert (2, 2) == (await renew(site), await renew(site))
    assert pb.OK == (await ack(client, first)).status.code

    await client.call(rpc.NotifyClientTerminationRequest(group=GROUP))

    await expect(await subscriber(site, "room", client_id="successor"), [(b"b", 2)])
    await send(client, b"c", lite_topic="hall")
    assert [] == await receive(client)


async def test_an_evicted_client_is_notified_on_its_telemetry_stream(site):
    await create_parent(site, {"+lite.sub.model": "Exclusive"})
    old = await subscriber(site, "room", client_id="old")
    stream = await old.telemetry(lite_settings())

    for name in ("room", "hall"):
        new = await subscriber(site, name, client_id="new")
        for _broker_group in site.sites:
            assert name == (await stream.read()).notify_unsubscribe_lite_command.lite_topic
        await sync(old, "hall")
        await receive(old)  # The next notice arrives on the connection for pops.

    await send(new, b"a", lite_topic="room")
    assert ([], [(b"a", 1)]) == (await receive(old), seen(await receive(new)))


@pytest.mark.parametrize(
    ("option", "bodies"),
    [({"policy": "MAX"}, []), ({"policy": "MIN"}, [b"a", b"b"]), ({"offset": 1}, [b"b"])],
)
async def test_the_offset_option_sets_where_a_subscription_starts(site, option, bodies):
    await create_parent(site)
    await send(site.client(), b"a", b"b", lite_topic="room")
    client = await subscriber(site, "room", offset_option=option)
    assert bodies == [got.body for got in await receive(client)]


@pytest.mark.parametrize(("quota", "expected"), [(None, 2000), ("5", 5), ("-1", 2**31 - 1)])
async def test_settings_routes_and_assignments_suit_lite_consumers(site, quota, expected):
    attributes = {"+lite.sub.client.quota": quota} if quota else {}
    await create_parent(site, attributes, consume_message_orderly=True)
    client = site.client()
    for client_type in (pb.LITE_PUSH_CONSUMER, pb.LITE_SIMPLE_CONSUMER):
        (answer,) = (await client.telemetry(lite_settings(client_type))).answers
        limits = answer.settings.subscription
        assert (expected, 64) == (limits.lite_subscription_quota, limits.max_lite_topic_size)
        heartbeat = rpc.HeartbeatRequest(group=GROUP, client_type=client_type)
        assert pb.OK == (await client.call(heartbeat)).status.code

    assert [pb.LITE] == (await client.route()).message_queues[0].accept_message_types
    answer = await client.call(rpc.QueryAssignmentRequest(group=GROUP, topic=TOPIC))
    assert [-1] * len(site.sites) == [
        assignment.message_queue.id for assignment in answer.assignments
    ]


async def test_invalid_sends_get_the_same_statuses_as_in_apache(tmp_path):
    conflict = pb.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE
    async with open_site(tmp_path, lite_topics_max=1) as site:
        await create_parent(site)
        await site.create_topic("plain")
        for sent, code in (
            (message(lite_topic="x" * 64), pb.OK),
            (message(lite_topic="second"), pb.LITE_TOPIC_QUOTA_EXCEEDED),
            (message(lite_topic="x" * 65), pb.ILLEGAL_LITE_TOPIC),
            (message(lite_topic="a b"), pb.ILLEGAL_LITE_TOPIC),
            (message(properties={"__LITE_TOPIC": "room"}), pb.ILLEGAL_MESSAGE_PROPERTY_KEY),
            (message(), conflict),
            (message(lite_topic="room", message_group="g"), conflict),
            (message(lite_topic="room", priority=1), conflict),
            (message("plain", lite_topic="room"), conflict),
        ):
            assert code == (await site.client().send(sent)).status.code, sent


async def test_invalid_consumer_requests_are_rejected(site, monkeypatch):
    monkeypatch.setattr(lite_subscriptions, "NAMES_MAX", 3)
    await create_parent(site, {"+lite.sub.client.quota": "1"})
    await site.create_topic("plain")
    client = await subscriber(site, "room")
    for names, fields, code in (
        (["hall"], {}, pb.LITE_SUBSCRIPTION_QUOTA_EXCEEDED),
        (["room"] * 4, {}, pb.LITE_SUBSCRIPTION_QUOTA_EXCEEDED),
        (["a$b"], {}, pb.ILLEGAL_LITE_TOPIC),
        ([""], {"action": pb.COMPLETE_ADD}, pb.ILLEGAL_LITE_TOPIC),
        (["room"], {"action": 9}, pb.BAD_REQUEST),
        (["room"], {"offset_option": {"policy": 9}}, pb.BAD_REQUEST),
        (["room"], {"topic": {"name": "plain"}}, pb.ILLEGAL_TOPIC),
        (["room"], {"group": {"name": "ordinary"}}, pb.ILLEGAL_TOPIC),
    ):
        assert code == await sync(client, *names, **fields), (names, fields)

    refusal, _time = await client.stream(receiving(message_queue=queue(topic="plain")))
    assert pb.ILLEGAL_TOPIC == refusal.status.code
    await send(client, b"a", lite_topic="room")
    (handle,) = handles(await receive(client))
    assert pb.INVALID_RECEIPT_HANDLE == (await ack(client, f"{handle}$")).status.code
    for request in (rpc.HeartbeatRequest(group=GROUP, client_type=pb.PUSH_CONSUMER), receiving()):
        assert pb.ILLEGAL_CONSUMER_GROUP == (await client.stream(request))[0].status.code


async def test_a_late_attempt_of_the_proxy_evicts_nobody(site, monkeypatch):
    await create_parent(site, {"+lite.sub.model": "Exclusive"})
    calls, call = [], Brokers.call

    async def record(*arguments, **options):
        if isinstance(arguments[3], ChangeLiteSubscriptions):
            calls.append(arguments)
        return await call(*arguments, **options)

    monkeypatch.setattr(Brokers, "call", record)
    await subscriber(site, "room", client_id="first")
    late_attempt = calls[0]
    second = await subscriber(site, "room", client_id="second")
    await call(*late_attempt)
    await send(second, b"a", lite_topic="room")
    assert [(b"a", 1)] == seen(await receive(second))


async def test_a_subscription_covers_every_broker_group(site):
    async with open_other_group(site, "broker-b") as other:
        for group in (site, other):
            await create_parent(group)
            await group.group.wait_registered()
        names = [f"room-{number}" for number in range(8)]
        client = await subscriber(site, *names)
        for name in names * 2:
            await send(client, name.encode(), lite_topic=name)

        batches = [await receive(client, 20) for _ in names]

        assert [[(name.encode(), 1)] * 2 for name in names] == sorted(map(seen, batches))
        assert {*site.broker_names, "broker-b"} == {
            handles(batch)[0].split()[5] for batch in batches
        }


async def test_consumption_continues_on_another_proxy_and_another_leader(tmp_path):
    async with open_site(tmp_path, size=3) as site, trio.open_nursery() as nursery:
        await create_parent(site)
        await send(site.client(), b"a", b"b", lite_topic="room")
        got = await receive(await subscriber(site, "room"), 20, batch_size=1, auto_renew=True)
        moved = site.client(service=await site.start_service())
        nursery.start_soon(expect, moved, [(b"b", 1)])
        await wait_held(site)

        await site.group.stop((await site.group.wait_leader()).node)

        assert pb.OK == (await ack(moved, *handles(got))).status.code


async def test_lite_consumers_need_sub_on_the_parent_and_the_group(tmp_path):
    async with open_site(tmp_path, secured=True) as site:
        await create_parent(site)
        await site.add_user("writer", "Allow Pub Topic:orders", "Allow Sub Group:shop")
        await site.add_user("outsider", "Allow Sub Topic:orders")
        await site.add_user("reader", "Allow Sub Topic:orders", "Allow Sub Group:shop")
        reader = site.client(user="reader")
        assert pb.OK == await sync(reader, "room")
        for client in (site.client(user="writer"), site.client(user="outsider")):
            assert pb.UNAUTHORIZED == await sync(client, action=pb.COMPLETE_REMOVE)
            assert pb.UNAUTHORIZED == (await client.stream(receiving()))[0].status.code
            await client.call(rpc.NotifyClientTerminationRequest(group=GROUP))

        await send(site.client(user="writer"), b"a", b"b", lite_topic="room")
        first, second = handles(await receive(reader))
        assert pb.OK == (await ack(reader, first)).status.code
        assert pb.OK == (await forward(reader, second)).code
