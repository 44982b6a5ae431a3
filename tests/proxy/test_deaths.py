"""The leader learns of the deaths of gRPC consumers, also through a follower."""

from math import inf

import pytest
import trio

from dledger_py.broker.state.commands.pops import ExpirePops
from dledger_py.broker.state.handles import PopHandle
from dledger_py.proxy.consume import renewals
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.pop import ALONE_DEATHS
from tests.proxy.consumers import GROUP, receive, renew, seen, send, telemetry_of, wait_held
from tests.proxy.harness import open_site, subscribing


async def leases(site):
    pops = (await site.broker()).state.pops
    return [
        (PopHandle(*key, *pop_id), checkpoint)
        for key, queue in pops.queues()
        for pop_id, checkpoint in queue.checkpoints.items()
    ]


async def die(site, client):
    """Close the client's connection, and end the lease once the leader knows of the death."""
    ((handle, lease),), broker = await leases(site), await site.broker()
    client.disconnect()
    await site.group.wait_until(lambda: lease.deaths)
    await broker.proposer.commit(ExpirePops(stamped_ms=broker.now_ms(), pops=(handle,)))


@pytest.mark.parametrize(
    ("size", "secured"), [(1, False), (3, False), (3, True)], ids=["leader", "follower", "secured"]
)
async def test_the_delivery_to_a_consumer_that_dies_is_not_an_attempt(
    tmp_path, monkeypatch, size, secured
):
    monkeypatch.setattr(renewals, "HEARTBEAT_TIMEOUT_S", inf)
    async with open_site(tmp_path, size, secured=secured) as site:
        await site.create_topic(one_group=True)
        await site.create_group("shop")
        user = "alice" if secured else None
        if secured:
            await site.add_user(user, "Allow Pub,Sub Topic:orders", "Allow Sub Group:shop")
        for follower in (await site.group.wait_followers())[:1]:
            address = "{}:{}".format(*follower.address)
            monkeypatch.setattr(site.service.proxy.brokers._members, "address", lambda _: address)  # noqa: B023
        client = site.client(user=user)
        await send(client, b"a")
        await receive(client, 20, auto_renew=True)
        assert 1 == await renew(site)  # The renewal travels on another link than the pop.
        await die(site, client)

        assert [(b"a", 1)] == seen(await receive(site.client(user=user), 20))


async def test_a_silent_push_consumer_keeps_its_lease_while_it_is_connected(site):
    await site.create_topic(one_group=True)
    client = site.client()
    await send(client, b"a")
    await client.telemetry(subscribing("shop", "orders"))
    await receive(client, 20, auto_renew=True)

    assert 1 == await renew(site, renewals.HEARTBEAT_TIMEOUT_S + 1)


async def test_only_the_machines_of_consumers_are_probed(site):
    await site.create_topic(one_group=True)
    client = site.client()
    await send(client, b"a")
    assert not client.last_call.is_probed
    await receive(client)
    assert client.last_call.is_probed


async def test_a_consumer_that_shuts_down_has_not_died(site):
    await site.create_topic(one_group=True)
    client, owners = site.client(), (await site.group.wait_leader()).broker.parts.pop_owners
    await send(client, b"a")
    await receive(client)
    assert owners.all()
    await client.call(rpc.NotifyClientTerminationRequest(group=GROUP))
    client.disconnect()
    await site.group.wait_until(lambda: not owners.all())
    await send(client, b"b")  # Any entry about the lease precedes this message.

    assert [0] == [lease.deaths for _handle, lease in await leases(site)]


async def test_a_consumer_that_holds_a_suspect_does_not_keep_the_others_waiting(site):
    await site.create_topic(one_group=True)
    await send(site.client(), b"suspect")
    for number in range(ALONE_DEATHS):
        client = site.client(host=f"10.0.0.{number}")
        await receive(client, 20)
        await die(site, client)
    holder, other = site.client(host="10.0.1.1"), site.client(host="10.0.1.2")
    assert [(b"suspect", 1)] == seen(await receive(holder, 20))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(receive, holder, 20)
        await wait_held(site)
        (wait_list,) = telemetry_of(site).polls._wait_lists.values()

        async def send_once_both_wait():
            await site.group.wait_until(lambda: len(wait_list.receives) == 2)
            await send(site.client(), b"good")

        nursery.start_soon(send_once_both_wait)
        assert [(b"good", 1)] == seen(await receive(other, 20))
        nursery.cancel_scope.cancel()
