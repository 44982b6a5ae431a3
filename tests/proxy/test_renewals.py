"""Messages stay invisible while a push consumer is processing them."""

from math import inf

import pytest

from dledger_py.proxy.consume import renewals as limits
from dledger_py.proxy.consume.receipts import ReceiptHandle
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from tests.actors.crashing import chores_of, crash
from tests.polling import PATIENCE_S, wait_until
from tests.proxy.consumers import (
    GROUP,
    ack,
    change,
    handles,
    in_flight,
    receive,
    receiving,
    renew,
    seen,
    send,
)
from tests.proxy.harness import subscribing


async def pushed(site, *bodies, client_id="client"):
    await site.create_topic(one_group=True)
    await send(site.client(), *bodies, message_group="g")
    return handles(await receive(site.client(client_id), auto_renew=True))


@pytest.mark.parametrize("is_fifo", [False, True])
async def test_original_handle_stays_valid_after_renewals_at_any_proxy(site, monkeypatch, is_fifo):
    monkeypatch.setattr(limits, "HEARTBEAT_TIMEOUT_S", inf)
    await site.create_group("shop", consume_message_orderly=is_fifo)
    first, second, third = await pushed(site, b"a", b"b", b"c")
    other = site.client(service=await site.start_service())
    monkeypatch.setattr(limits, "INVISIBLE_MS", 3_600_000)

    assert (3, 3) == (await renew(site), await renew(site))

    broker = await site.broker()
    queue = broker.state.pops.get(("shop", "orders", 0))
    assert (queue.due_ms or queue.order.blocked_until_ms()) > broker.now_ms() + 3_000_000
    await ack(site.client(), first)
    await ack(other, second)
    assert 1 == await in_flight(site)
    await change(other, third, 0)
    assert [(b"c", 2)] == seen(await receive(other, 20))
    assert 0 == await renew(site)


async def test_leases_are_limited_and_expire_when_old_or_when_the_client_is_silent(
    site, monkeypatch
):
    monkeypatch.setattr(limits, "LEASES_MAX", 1)
    await pushed(site, b"a")
    refusal, _time = await site.client().stream(receiving(auto_renew=True))
    assert pb.TOO_MANY_REQUESTS == refusal.status.code
    assert (1, 0) == (await renew(site, 0), await renew(site, limits.HEARTBEAT_TIMEOUT_S + 1))

    monkeypatch.setattr(limits, "HEARTBEAT_TIMEOUT_S", inf)
    await pushed(site, b"b")
    assert (1, 0) == (await renew(site), await renew(site, limits.LEASE_S_MAX))
    assert 2 == await in_flight(site)


@pytest.mark.parametrize("sign_of_life", ["heartbeat", "stream"])
async def test_leases_outlive_the_telemetry_stream_of_a_live_client(
    site, monkeypatch, sign_of_life
):
    """The C++ client reopens its stream every hour."""
    monkeypatch.setattr(limits, "RENEW_AFTER_S", 20)
    client, broker = site.client(), await site.broker()
    stream = await client.telemetry(subscribing("shop", "orders"))
    await pushed(site, b"a")
    monkeypatch.setattr(limits, "INVISIBLE_MS", 3_600_000)

    async def is_renewed():
        await renew(site, 20)
        return broker.state.pops.get(("shop", "orders", 0)).due_ms > broker.now_ms() + 3_000_000

    stream.close()
    await site.group.wait_until(lambda: not any(site.service.proxy.sessions))
    assert not await is_renewed()
    if sign_of_life == "heartbeat":
        await client.call(rpc.HeartbeatRequest(group=GROUP))
    else:
        await client.telemetry(subscribing("shop", "orders"))
    assert await is_renewed()


async def test_leases_end_with_their_connection_although_the_client_has_reconnected(site):
    """The messages may have been sent into a connection that a NAT had forgotten."""
    await site.create_topic(one_group=True)
    old, new = site.client(), site.client(host="127.0.0.2")
    await old.telemetry(subscribing("shop", "orders"))
    await send(new, b"lost")
    await receive(old, 20, auto_renew=True)
    await new.telemetry(subscribing("shop", "orders"))
    await send(new, b"received")
    await receive(new, 20, auto_renew=True)

    old.disconnect()

    assert 1 == await renew(site, 0)


async def test_a_response_that_may_miss_its_deadline_is_not_renewed(site, monkeypatch):
    await site.create_topic(one_group=True)
    await send(site.client(), b"a")
    monkeypatch.setattr("dledger_py.proxy.consume.receive_handler.TRANSIT_S", PATIENCE_S)

    assert [(b"a", 1)] == seen(await receive(site.client(), auto_renew=True))
    assert (0, 1) == (await renew(site, 0), await in_flight(site))


async def test_termination_releases_only_that_clients_messages(site, monkeypatch):
    monkeypatch.setattr(limits, "ACK_GRACE_MS", 0)
    await pushed(site, b"a", client_id="stays")
    await pushed(site, b"b", client_id="leaves")

    await site.client("leaves").call(rpc.NotifyClientTerminationRequest(group=GROUP))

    assert [(b"b", 2)] == seen(await receive(site.client(), 20))
    assert 1 == await renew(site, 0)


async def test_only_a_push_consumer_changes_the_time_in_order_to_retry(site):
    (failed,) = await pushed(site, b"a")
    await change(site.client(), failed, 600)
    queue = (await site.broker()).state.pops.get(("shop", "orders", 0))
    assert 1 == len(queue.failed)

    await change(site.client(), failed, 600)  # The proxy does not renew this message any more.
    assert (1, 0) == (queue.in_flight, len(queue.failed))


async def test_a_renewal_that_crashes_is_repeated_by_the_restarted_chore(site, monkeypatch):
    report, outcomes = ReceiptHandle.report, []

    async def crash_once(receipt, brokers, caller, outcome, *arguments):
        outcomes.append(outcome)
        if len(outcomes) == 1:
            raise RuntimeError("a bug")
        return await report(receipt, brokers, caller, outcome, *arguments)

    monkeypatch.setattr(ReceiptHandle, "report", crash_once)
    monkeypatch.setattr(limits, "RENEW_AFTER_S", 0)
    monkeypatch.setattr(limits, "SCAN_INTERVAL_S", 0.01)
    slot = chores_of(site.service.supervisor)["chores/lease renewals"]
    await crash(slot)  # The new task uses the short interval.
    (handle,) = await pushed(site, b"a")

    await wait_until(lambda: len(outcomes) > 1)
    await ack(site.client(), handle)
    assert (3, 0) == (slot.incarnations, await in_flight(site))
