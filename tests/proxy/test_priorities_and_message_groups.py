"""Tests for priority topics and for order per message group, as gRPC consumers see them."""

import pytest
import trio

from dledger_py.proxy.consume import long_polls
from dledger_py.proxy.proto import definition_pb2 as pb
from tests.proxy.consumers import ack, change, handles, receive, seen, send, wait_held
from tests.proxy.harness import message


async def create_keyed_group(site, **fields):
    await site.create_topic(message_type="FIFO", one_group=True)
    attributes = {"+order.scope": "message_group"}
    await site.create_group("shop", consume_message_orderly=True, attributes=attributes, **fields)
    return site.client()


@pytest.mark.parametrize("auto_renew", [False, True])
@pytest.mark.usefixtures("full_responses")
async def test_the_next_receive_returns_the_highest_priority(site, auto_renew):
    await site.create_topic(queues=4, message_type="PRIORITY", one_group=True)
    client = site.client()
    assert [pb.PRIORITY] == (await client.route()).message_queues[0].accept_message_types
    assert pb.MESSAGE_PROPERTY_CONFLICT_WITH_TYPE == (await client.send(message())).status.code
    await send(client, *[b"low"] * 40, priority=0)
    await receive(client, batch_size=1, auto_renew=auto_renew)
    for priority in (1, 9, 2):
        await send(client, b"urgent", priority=priority)

    got = await receive(client, batch_size=1, auto_renew=auto_renew)
    got += await receive(client, batch_size=3, auto_renew=auto_renew)

    assert [9, 2, 1, 0] == [received.system_properties.priority for received in got]
    assert {pb.PRIORITY} == {received.system_properties.message_type for received in got}


@pytest.mark.parametrize("auto_renew", [False, True])
async def test_all_receives_on_one_queue_are_woken(site, monkeypatch, auto_renew):
    monkeypatch.setattr(long_polls, "SUSPEND_TIMEOUT_S", 60)  # The test must not pass by polling.
    client, keys, batches = await create_keyed_group(site), "abcdefghijklmnop", []

    async def consume(key):
        batches.append(await receive(site.client(key), 20, batch_size=1, auto_renew=auto_renew))

    async def produce():
        await client.send(*(message(body=key.encode(), message_group=key) for key in keys * 2))

    async def ack_all():
        await ack(client, *(handles(batch)[0] for batch in batches[: len(keys)]))

    for wake in (produce, ack_all):
        async with trio.open_nursery() as nursery:
            for key in keys:
                nursery.start_soon(consume, key)
            await wait_held(site)
            await wake()
        assert [[(key.encode(), 1)] for key in keys] == sorted(map(seen, batches[-len(keys) :]))


async def test_a_failing_message_group_does_not_block_the_others(site):
    client = await create_keyed_group(site, retry_max_times=1)
    await send(client, b"bad", b"after", message_group="failing")
    await send(client, b"a", b"b", message_group="healthy")
    failing = await receive(client, attempt_id="one")
    assert [(b"bad", 1), (b"after", 1)] == seen(failing)
    healthy = await receive(client, attempt_id="two")
    assert [(b"a", 1), (b"b", 1)] == seen(healthy) == seen(await receive(client, attempt_id="two"))

    for expected in ([(b"bad", 2), (b"after", 1)], [(b"after", 1)]):
        for handle in handles(failing):
            await change(client, handle, 0)
        failing = await receive(client, 20)
        assert expected == seen(failing)
    assert [b"bad"] == [record.body for record in await site.stored("%DLQ%shop")]
