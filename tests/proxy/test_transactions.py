"""Tests for transactions through the proxy."""

import pytest
import trio

from dledger_py.proxy.messages import to_grpc_message
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.statuses import OK
from tests.polling import PATIENCE_S
from tests.proxy.harness import message, open_site, publishing, subscribing


async def begin(client, body=b"x"):
    (entry,) = (await client.send(message(body=body, message_type=pb.TRANSACTION))).entries
    return entry.transaction_id


async def test_a_transaction_ends_once_through_any_proxy(site):
    await site.create_topic()
    here, there = site.client(), site.client(service=await site.start_service())
    committed = []
    for client in (here, there):
        kept, dropped = await begin(here), await begin(here)
        assert OK == await client.end(dropped, pb.TRANSACTION_RESOLUTION_UNSPECIFIED)
        assert OK == await client.end(dropped, pb.ROLLBACK)
        assert OK == await client.end(kept) == await client.end(kept)
        assert "it is rolled back" in (await client.end(dropped)).message
        committed.append(kept)
    stored = map(to_grpc_message, await site.stored())
    assert committed == [record.user_properties["__transactionId__"] for record in stored]
    assert pb.INVALID_TRANSACTION_ID == (await here.end(" ")).code
    assert "cannot found transaction data" == (await here.end("unknown")).message


@pytest.mark.parametrize("asked", ["sender", "producer at another proxy"])
async def test_an_orphaned_transaction_is_checked_back(tmp_path, monkeypatch, asked):
    monkeypatch.setattr("dledger_py.broker.transaction.check_back.SCAN_INTERVAL_S", 0.01)
    times = {"transaction_timeout_ms": 100, "transaction_check_interval_ms": 100}
    async with open_site(tmp_path, transaction_check_max=1000, **times) as site:
        await site.create_topic()
        client, settings = site.client(), publishing()
        if asked != "sender":
            client = site.client("other", service=await site.start_service())
            settings = publishing("orders")
        stream = await client.telemetry(settings)
        transaction_id = await begin(site.client(), b"orphan")
        check = (await stream.read()).recover_orphaned_transaction_command
        assert (transaction_id, "orders") == (check.transaction_id, check.message.topic.name)
        assert pb.TRANSACTION == check.message.system_properties.message_type
        assert OK == await client.end(check.transaction_id)
        assert [b"orphan"] == [record.body for record in await site.stored()]


async def test_a_check_waits_until_its_producer_reopens_the_stream(tmp_path, monkeypatch):
    """Go reopens its stream after up to five minutes, and C++ lists only its initial topics."""
    monkeypatch.setattr("dledger_py.broker.transaction.check_back.SCAN_INTERVAL_S", 0.01)
    times = {"transaction_timeout_ms": 100, "transaction_check_interval_ms": 100}
    async with open_site(tmp_path, transaction_check_max=1, **times) as site:
        await site.create_topic(one_group=True)
        client, broker = site.client(), await site.broker()
        transaction_id = await begin(client)
        await site.group.wait_until(lambda: broker.half_messages.overdue.total)

        stream = await client.telemetry(publishing())

        with trio.fail_after(PATIENCE_S):
            check = (await stream.read()).recover_orphaned_transaction_command
        assert transaction_id == check.transaction_id


async def test_consumer_stream_receives_no_transaction_check_backs(site):
    await site.client().telemetry(subscribing("shop"))
    await begin(site.client())
    assert [set()] == [session.topics for session in site.service.proxy.sessions]
