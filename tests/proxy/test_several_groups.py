"""Tests for receiving from a topic that has queues in two broker groups."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio

from dledger_py.proxy.consume import long_polls, pops
from dledger_py.proxy.name_servers import NameServers
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.proxy.statuses import ProxyError, Transient
from dledger_py.remoting.wire.codes import RequestCode
from tests.broker import running_brokers
from tests.polling import wait_until
from tests.proxy.consumers import (
    GROUP,
    TOPIC,
    ack,
    change,
    forward,
    handles,
    in_flight,
    queue,
    receive,
    receiving,
    seen,
    wait_held,
)
from tests.proxy.harness import open_other_group, subscribing

POP, NOTIFICATION = RequestCode.POP_MESSAGE, RequestCode.NOTIFICATION


class Network:
    """Counts the proxy's requests, and delays or fails those for chosen broker groups."""

    def __init__(self, brokers):
        self.requests = Counter()
        self.errors = {}
        self.silent = {}
        """For each broker group, the event that lets its requests through."""
        self._attempt, brokers._attempt = brokers._attempt, self._forward

    async def _forward(self, broker, code, *arguments):
        self.requests[broker, code] += 1
        if broker in self.silent:
            await self.silent[broker].wait()
        if broker in self.errors and code in (POP, NOTIFICATION):
            raise self.errors[broker]
        return await self._attempt(broker, code, *arguments)


@pytest.fixture
async def other(site, monkeypatch):
    """Run broker-b alongside the broker-a of `site`. Receive requests name broker-a."""
    monkeypatch.setattr("dledger_py.proxy.cache.STALE_AFTER_S", 0)
    # A long hold time ensures that no test passes by polling.
    monkeypatch.setattr(long_polls, "SUSPEND_TIMEOUT_S", 60)
    async with open_other_group(site, "broker-b") as opened:
        for group in (site, opened):
            await group.create_group("shop")
        await create_topic(site)
        await create_topic(opened)
        yield opened


@pytest.fixture
def network(site):
    return Network(site.service.proxy.brokers)


@pytest.fixture
def patient(monkeypatch):
    """Prevent pops from becoming overdue, however busy the machine is."""
    monkeypatch.setattr(pops, "HEDGE_DELAY_S_MIN", 60)
    monkeypatch.setattr(pops, "HEDGE_DELAY_S_MAX", 60)


async def create_topic(site, name="orders", perm=6):
    """Create or update the topic, and wait until the proxy can see the change."""
    await site.create_topic(name, perm=perm, one_group=True)
    broker = (await site.broker()).config.broker_name
    while True:
        queues = (await site.service.proxy.metadata.current_topic(name)).queues
        if broker in queues and queues[broker].perm == perm:
            return


async def store(site, *bodies, topic="orders"):
    async with running_brokers.dial(await site.group.wait_leader()) as connection:
        for body in bodies:
            await running_brokers.send(connection, topic, body)


@asynccontextmanager
async def expecting(client, body, **fields):
    """Run a receive while the block executes, and check that it gets this message."""

    async def expect():
        assert [(body, 1)] == seen(await receive(client, 20, **fields))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(expect)
        yield


async def test_handles_name_the_group_that_served_the_receive(site, other):
    client = site.client()
    await store(other, b"acknowledged", b"retried", b"dead")

    first, second, third = handles(await receive(client))

    assert pb.OK == (await ack(client, first)).status.code
    assert pb.OK == (await forward(client, third)).code
    assert pb.OK == (await change(client, second, 0)).status.code
    again = await receive(client, 20)
    assert [(b"retried", 2)] == seen(again)
    assert pb.OK == (await ack(client, *handles(again))).status.code
    assert 0 == await in_flight(other)
    assert [b"dead"] == [record.body for record in await other.stored("%DLQ%shop")]


async def test_waiting_receives_share_one_notification_in_each_group(site, other, network, patient):
    for number in range(5):
        async with expecting(site.client(), b"%d" % number):
            await site.group.wait_until(lambda n=number: network.requests["broker-a", POP] > n)
            await wait_held(other)
            await store(other, b"%d" % number)
    async with trio.open_nursery() as nursery:
        pops_before = network.requests["broker-a", POP]
        for number in range(20):
            nursery.start_soon(receive, site.client(str(number)), 20)
        await site.group.wait_until(lambda: network.requests["broker-a", POP] == pops_before + 20)
        await wait_held(site)
        await wait_held(other)
        nursery.cancel_scope.cancel()
    await store(other, b"after the cancellation")
    broker = await other.broker()
    await other.group.wait_until(lambda: not broker.held_pops.polls.busy)

    assert 1 == network.requests["broker-a", NOTIFICATION]
    assert 5 == await in_flight(other)


async def test_backlogs_are_served_evenly_with_one_pop_per_receive(site, other, network, patient):
    await store(site, *[b"a"] * 30)
    await store(other, *[b"b"] * 30)

    batches = [await receive(site.client(), batch_size=1) for _ in range(30)]

    assert {b"a", b"b"} == {message.body for (message,) in batches}
    # A stall can cause a pop to be repeated. Popping from both groups each time would make it 60.
    assert network.requests["broker-a", POP] + network.requests["broker-b", POP] < 35


async def test_a_topic_that_is_registered_during_the_lookup_keeps_its_own_queues(
    site, other, monkeypatch
):
    metadata, unregistered = site.service.proxy.metadata, {"old"}
    await site.create_topic("old", one_group=True)
    route = NameServers.route
    await wait_until(lambda: route(metadata._name_servers, "old"))

    async def miss_once(name_servers, topic):
        if topic in unregistered:
            return unregistered.remove(topic)
        return await route(name_servers, topic)

    monkeypatch.setattr(NameServers, "route", miss_once)

    assert ["broker-a"] == list((await metadata.current_topic("old")).listed)
    assert not unregistered


async def test_a_blocked_fifo_queue_does_not_block_another_group(site, other, patient):
    client = site.client()
    for group in (site, other):
        await group.create_group("shop", consume_message_orderly=True)
    await store(other, b"first", b"second")
    first = await receive(client, batch_size=1)
    assert [(b"first", 1)] == seen(first)

    async with expecting(client, b"unrelated"):
        await wait_held(site)
        await store(site, b"unrelated")
    async with expecting(client, b"second"):
        await wait_held(other)
        await ack(client, *handles(first))


async def test_a_new_group_is_also_ordered_where_its_fifo_topic_has_no_queues_yet(site, other):
    await site.create_topic("steps", message_type="FIFO", one_group=True)
    metadata = site.service.proxy.metadata
    await site.service.proxy.brokers.exists("broker-b")

    await metadata.ensure_consumer_group("steppers", {"steps"})

    assert (await metadata.current_group("steppers", "broker-b")).consume_message_orderly


async def test_new_clients_start_beside_a_silent_group_which_then_learns_the_order(
    site, other, network, monkeypatch
):
    monkeypatch.setattr("dledger_py.proxy.metadata.OTHERS_WAIT_S", 0.05)
    await site.create_topic("steps", message_type="FIFO", one_group=True)
    proxy, table = site.service.proxy, (await other.broker()).client_table
    await proxy.brokers.exists("broker-b")
    network.silent["broker-b"] = trio.Event()

    assert await proxy.metadata.body_bytes_max()
    await site.client().telemetry(subscribing("steppers", "steps"))
    network.silent.pop("broker-b").set()
    await other.group.wait_until(lambda: table.consumer_group("steppers"))

    for broker in ("broker-a", "broker-b"):
        assert (await proxy.metadata.current_group("steppers", broker)).consume_message_orderly


async def test_a_push_consumer_receives_only_from_the_assigned_group(site, other, network):
    client = site.client()
    await store(other, b"b")
    request = rpc.QueryAssignmentRequest(topic=TOPIC, group=GROUP)
    a, b = (entry.message_queue for entry in (await client.call(request)).assignments)

    assert [] == await receive(client, 0.05, auto_renew=True, message_queue=a)
    assert 0 == network.requests["broker-b", POP] + network.requests["broker-b", NOTIFICATION]
    assert [(b"b", 1)] == seen(await receive(client, auto_renew=True, message_queue=b))


async def test_silent_group_gets_one_pop_and_its_late_messages_are_released(
    site, other, network, monkeypatch
):
    monkeypatch.setattr(pops, "_shuffled", lambda brokers, _attempt_id: sorted(brokers))
    client = site.client()
    assert [] == await receive(client)
    await store(site, b"late")
    await store(other, *[b"b"] * 3)
    network.requests.clear()
    responses = trio.Event()
    brokers = site.service.proxy.brokers
    attempt = brokers.attempt

    async def delayed(caller, broker, *arguments, **options):
        reply = await attempt(caller, broker, *arguments, **options)
        if broker == "broker-a":
            await responses.wait()
        return reply

    monkeypatch.setattr(brokers, "attempt", delayed)
    for _ in range(3):
        assert [(b"b", 1)] == seen(await receive(client, 20, batch_size=1))
    assert 1 == network.requests["broker-a", POP]
    state = (await site.broker()).state
    await site.group.wait_until(lambda: state.pops.count)

    async with expecting(client, b"late"):
        responses.set()


async def test_a_consumer_can_start_while_the_first_group_is_silent(site, other, network):
    for group in (site, other):
        await group.create_topic("news")
        await group.create_group("readers")
    await create_topic(other, "marker")  # This registration also includes the earlier topic.
    await store(other, b"b", topic="news")
    network.silent["broker-a"] = trio.Event()
    client, readers = site.client(), {"name": "readers"}

    got = await receive(client, 20, message_queue=queue(topic="news"), group=readers)
    assigned = await client.call(rpc.QueryAssignmentRequest(topic=TOPIC, group=readers))

    assert ([(b"b", 1)], pb.OK) == (seen(got), assigned.status.code)


async def test_receive_fails_only_if_all_broker_groups_are_down(site, other, network):
    client = site.client()
    network.errors["broker-a"] = Transient("no leader")
    await store(other, b"b")
    assert [(b"b", 1)] == seen(await receive(client))
    assert [] == await receive(client)

    network.errors["broker-b"] = Transient("no leader")
    first, _ = await client.stream(receiving(), timeout_s=0.3)
    assert pb.PROXY_TIMEOUT == first.status.code

    await store(site, b"a")
    async with expecting(client, b"a"):
        await site.group.wait_until(lambda: network.requests["broker-a", NOTIFICATION])
        del network.errors["broker-a"]


async def test_a_denial_in_one_group_is_reported_when_no_other_has_messages(site, other, network):
    network.errors["broker-a"] = ProxyError(pb.UNAUTHORIZED, "access denied", 16)
    await store(other, b"b")

    assert [(b"b", 1)] == seen(await receive(site.client()))
    assert pb.UNAUTHORIZED == (await site.client().stream(receiving()))[0].status.code


async def test_long_poll_follows_groups_that_gain_and_lose_read_permission(
    site, other, monkeypatch
):
    monkeypatch.setattr(long_polls, "ROUTE_REFRESH_S", 0.01)
    client = site.client()
    await store(other, b"b")
    await create_topic(other, perm=2)

    async with expecting(client, b"b"):
        await wait_held(site)
        await create_topic(other)
    async with expecting(client, b"a"):
        await wait_held(other)
        await create_topic(other, perm=2)
        await store(site, b"a")


async def test_receive_fails_only_if_an_operator_has_closed_all_broker_groups(site, other):
    await site.create_group("shop", consume_enable=False)
    assert [] == await receive(site.client())

    await other.create_group("shop", consume_enable=False)
    first, _ = await site.client().stream(receiving(20))
    assert "not allowed to consume" in first.status.message
