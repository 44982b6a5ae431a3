"""Tests for delivery attempts, ordering and dead letters, as gRPC consumers see them."""

import json

import pytest
import trio

from dledger_py.admin.messages.dead_letters import dead_letters, resend_dead_letter
from dledger_py.client import connect
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.operations import GetConsumerConnections
from tests.proxy.consumers import GROUP, TOPIC, ack, change, forward, handles, receive, seen, send
from tests.proxy.harness import subscribing


@pytest.mark.parametrize("queues", [1, 4])
@pytest.mark.parametrize("auto_renew", [False, True])
async def test_only_the_failing_message_becomes_a_dead_letter(site, queues, auto_renew):
    await site.create_topic(queues=queues, message_type="FIFO")
    await site.create_group("shop", consume_message_orderly=True, retry_max_times=2)
    client = site.client()
    bodies = [b"bad", *(b"good %d" % number for number in range(9))]
    for number, body in enumerate(bodies):
        await send(client, body, message_group=f"customer {number % 4}")
    attempted = []
    for broker in site.broker_names:
        any_queue = {"topic": TOPIC, "id": -1, "broker": {"name": broker}}
        while batch := await receive(
            client, batch_size=16, auto_renew=auto_renew, message_queue=any_queue
        ):
            while batch:
                attempted += seen(batch[:1])
                if batch[0].body == b"bad":
                    break
                await ack(client, *handles([batch.pop(0)]))
            for handle in handles(batch):
                await change(client, handle, 0)

    expected = [(b"bad", 1), (b"bad", 2), (b"bad", 3), *((body, 1) for body in bodies[1:])]
    assert expected == sorted(attempted)
    assert [b"bad"] == [record.body for record in await site.stored("%DLQ%shop")]


@pytest.mark.parametrize("is_fifo", [False, True])
async def test_suspend_does_not_count_as_an_attempt(site, is_fifo):
    await site.create_topic()
    await site.create_group("shop", consume_message_orderly=is_fifo, retry_max_times=0)
    client = site.client()
    await send(client, b"a")
    (handle,) = handles(await receive(client))
    await client.call(
        rpc.ChangeInvisibleDurationRequest(
            group=GROUP, topic=TOPIC, receipt_handle=handle, invisible_duration={}, suspend=True
        )
    )

    assert [(b"a", 1)] == seen(await receive(client, 20))


async def test_new_consumer_group_for_fifo_topics_preserves_order(site):
    await site.create_topic(message_type="FIFO")
    await site.create_topic("news")
    await site.create_group("configured")
    client = site.client()

    async def is_fifo(group, *topics):
        command = rpc.TelemetryCommand(settings=subscribing(group, *topics))
        (response,) = await site.client(group).stream(command, name="Telemetry")
        return response.settings.subscription.fifo

    assert await is_fifo("shop", "orders")
    assert not await is_fifo("mixed", "orders", "news")
    assert not await is_fifo("configured", "orders")
    for body in (b"created", b"paid"):
        await send(client, body, message_group="order 1")
    assert [(b"created", 1)] == seen(await receive(client, batch_size=1))
    assert [] == await receive(site.client("second"))


async def test_a_consumer_that_starts_before_its_fifo_topic_receives_in_order(site):
    client, table = site.client(), (await site.broker()).client_table
    await client.telemetry(subscribing("shop", "orders"))
    assert [] == await receive(client)
    await site.create_topic("news")
    await site.client("later").telemetry(subscribing("later", "news"))
    await site.group.wait_until(lambda: table.consumer_group("later"))

    await site.create_topic(message_type="FIFO")
    for body in (b"created", b"paid"):
        await send(site.client("producer"), body, message_group="order 1")

    assert [(b"created", 1)] == seen(await receive(client, 20))
    assert [] == await receive(site.client("second"))


@pytest.mark.parametrize("has_stream", [True, False])
async def test_the_first_receive_orders_a_group_whose_settings_name_no_topics(site, has_stream):
    """The Rust client sends such settings, and may send its calls to another proxy."""
    await site.create_topic(message_type="FIFO")
    client, table, batches = site.client(), (await site.broker()).client_table, []
    for body in (b"created", b"paid"):
        await send(client, body, message_group="order 1")
    if has_stream:
        await site.create_topic("news")
        await client.telemetry(subscribing("shop"))
        await site.client("later").telemetry(subscribing("later", "news"))
        await site.group.wait_until(lambda: table.consumer_group("later"))

    async def consume(consumer):
        batches.append(seen(await receive(consumer, batch_size=1)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(consume, client)
        nursery.start_soon(consume, site.client("second"))

    assert [[], [(b"created", 1)]] == sorted(batches)
    if has_stream:
        await site.group.wait_until(lambda: table.consumer_group("shop"))
        shown = await site.ask(GetConsumerConnections(consumer_group="shop"))
        assert ["orders"] == list(json.loads(shown.body)["subscriptionTable"])


@pytest.mark.parametrize("is_fifo", [False, True])
@pytest.mark.parametrize("is_connected", [False, True])
async def test_resent_dead_letter_reaches_its_consumer_group(site, is_fifo, is_connected):
    await site.create_topic()
    await site.create_group("shop", consume_message_orderly=is_fifo)
    client, broker = site.client(), await site.broker()
    if is_connected:
        await client.telemetry(subscribing("shop", "orders"))
        await site.group.wait_until(lambda: broker.client_table.consumer_group("shop"))
    await send(client, b"a")
    await forward(client, *handles(await receive(client)))
    for group in site.sites:
        await group.group.wait_registered()
    async with connect(site.name_server) as operator:
        async for letter in dead_letters(operator, "shop"):
            await resend_dead_letter(operator, letter, "shop", None)

    again = await receive(client, 20)
    assert [(b"a", 1)] == seen(again)
    await ack(client, *handles(again))
    assert [0] * len(site.sites) == [
        (await group.broker()).state.pops.count for group in site.sites
    ]
