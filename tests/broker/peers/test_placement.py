"""Tests that a topic gets the same broker groups, however it is created and whatever is running."""

import pytest
import trio
from click.testing import CliRunner

from dledger_py.broker.errors import NoLeader
from dledger_py.broker.peers import receiver, reporter
from dledger_py.broker.peers.receiver import PeerReceiver
from dledger_py.broker.state.commands.peers import RecordPeerTopics
from dledger_py.cli.main import cli
from dledger_py.client.errors import CallTimedOut, ResponseError
from dledger_py.client.produce import topic_creation
from dledger_py.client.transport.routes import RouteCache
from dledger_py.remoting.commands.topics import DeleteTopic, GetTopic
from tests.broker.peers.cluster import A, B, C, open_cluster
from tests.broker.running_brokers import dial, send
from tests.polling import PATIENCE_S, wait_until


async def create(cluster, how):
    client = await cluster.client()
    if how == "updateTopic":
        arguments = [
            "admin",
            "updateTopic",
            "-n",
            cluster.address,
            "-torders",
            "-r4",
            "-w4",
            "--force",
        ]
        result = await trio.to_thread.run_sync(CliRunner().invoke, cli, arguments)
        assert "Created the new topic" in result.output
    else:
        await (client.send("orders", b"x") if how == "send" else client.create_topic("orders"))


@pytest.mark.parametrize("how", ["send", "create_topic"])
async def test_a_new_topic_stays_writable_while_one_group_is_down(tmp_path, how):
    async with open_cluster(tmp_path) as cluster:
        await create(cluster, how)
        assert {A: 4, B: 4} == cluster.queue_list("orders")
        await cluster.settle()

        for stopped, other in ((A, B), (B, A)):
            await cluster.stop(stopped)
            assert other == (await (await cluster.client()).send("orders", b"x")).broker
            await cluster.start(stopped)


@pytest.mark.parametrize("how", ["send", "create_topic", "updateTopic"])
async def test_a_group_that_was_down_creates_the_topic_when_it_returns(tmp_path, how):
    async with open_cluster(tmp_path, A, B, C) as cluster:
        await cluster.stop(C)
        await create(cluster, how)
        await cluster.settle()
        assert {A: 4, B: 4, C: 4} == cluster.queue_list("orders")

        await cluster.stop(A)
        await cluster.start(C)
        assert [B, C] == cluster.writable("orders")
        assert {A: 4, B: 4, C: 4} == cluster.queue_list("orders")


async def test_the_first_send_waits_until_every_group_is_in_the_route(tmp_path, monkeypatch):
    """Otherwise, a consumer that starts next would overlook a group until its route expires."""
    apply, may_apply, routes = PeerReceiver._apply, trio.Event(), []

    async def apply_late(*arguments):
        await may_apply.wait()
        await apply(*arguments)

    async def send_first():
        async with dial(await cluster.groups[A].wait_leader()) as connection:
            await send(connection, "orders", b"x")
        routes.append(cluster.writable("orders"))

    async with open_cluster(tmp_path) as cluster, trio.open_nursery() as nursery:
        monkeypatch.setattr("dledger_py.broker.peers.reporter.PROPAGATION_TIMEOUT_S", PATIENCE_S)
        monkeypatch.setattr(PeerReceiver, "_apply", apply_late)
        nursery.start_soon(send_first)
        await wait_until(lambda: cluster.leader(A).state.queues.next_offset("orders", 0))
        await wait_until(lambda: cluster.writable("orders"))
        await cluster.ask(A, GetTopic(topic="orders"))  # An early response would overtake this one.
        may_apply.set()

    assert [[A, B]] == routes


async def test_first_sends_that_reach_different_groups_give_one_complete_list(tmp_path):
    """Java's producers choose among the groups of the template, without asking for the topic."""

    async def send_first(name):
        async with dial(await cluster.groups[name].wait_leader()) as connection:
            await send(connection, "orders", b"x")

    async with open_cluster(tmp_path, A, B, C) as cluster:
        async with trio.open_nursery() as nursery:
            for name in (B, C):
                nursery.start_soon(send_first, name)

        assert {A: 4, B: 4, C: 4} == cluster.queue_list("orders")
        await wait_until(lambda: [A, B, C] == cluster.writable("orders"))


async def test_a_group_lists_the_sender_of_a_plan_before_it_records_its_report(
    tmp_path, monkeypatch
):
    def record_all_but_orders(**fields):
        if "orders" in dict(fields["topics"]):
            raise NoLeader("the report was interrupted")
        return RecordPeerTopics(**fields)

    async with open_cluster(tmp_path) as cluster:
        monkeypatch.setattr(receiver, "RecordPeerTopics", record_all_but_orders)
        monkeypatch.setattr(reporter, "PROPAGATION_TIMEOUT_S", 0.01)
        async with dial(await cluster.groups[B].wait_leader()) as connection:
            await send(connection, "orders", b"x")
        await wait_until(lambda: A in cluster.writable("orders"))
        await cluster.stop(B)

        assert {A: 4, B: 4} == cluster.queue_list("orders")


async def test_a_chosen_queue_of_a_new_topic_is_one_queue(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        client = await cluster.client()

        assert {A} == {(await client.send("orders", b"x", queue=1)).broker for _ in range(4)}
        await cluster.stop(A)
        assert B == (await client.send("orders", b"x", queue=1)).broker


async def test_a_plan_does_not_revive_a_deleted_topic(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.stop(B)
        await create(cluster, "send")
        await cluster.stop(A)
        await cluster.start(B)
        await cluster.ask(B, DeleteTopic(topic="orders"))
        await cluster.start(A)

        assert {A: 4} == cluster.queue_list("orders")


async def test_a_send_does_not_add_queues_to_a_topic_of_another_group(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders", B)
        await cluster.stop(B)

        async with dial(await cluster.groups[A].wait_leader()) as producer:
            with pytest.raises(ResponseError, match="is in broker-b, but not in broker-a"):
                await send(producer, "orders")
        await create(cluster, "create_topic")

        assert "orders" not in cluster.leader(A).state.topics


async def test_create_topic_adds_no_group_to_a_topic_that_registers_during_the_call(
    tmp_path, monkeypatch
):
    async def exists(routes, topic, original=RouteCache.exists):
        monkeypatch.setattr(RouteCache, "exists", original)
        is_known = await original(routes, topic)
        await cluster.start(A)
        return is_known

    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders", A)
        await cluster.stop(A)
        monkeypatch.setattr(RouteCache, "exists", exists)

        await create(cluster, "create_topic")

        assert {A: 4} == cluster.queue_list("orders")


@pytest.mark.parametrize("silent", [A, B])
async def test_create_topic_does_not_need_a_registered_group_to_respond(
    tmp_path, monkeypatch, silent
):
    async def create_on(services, group, request, original=topic_creation._create_on):
        if group.broker_name == silent:
            raise CallTimedOut("frozen")
        await original(services, group, request)

    monkeypatch.setattr(topic_creation, "_create_on", create_on)
    async with open_cluster(tmp_path) as cluster:
        await create(cluster, "create_topic")

        assert {A: 4, B: 4} == cluster.queue_list("orders")


async def test_a_send_creates_no_topic_in_a_group_that_forbids_it(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.add(B, auto_create_topics=False)
        await create(cluster, "send")
        await cluster.settle()

        assert {A: 4} == cluster.queue_list("orders")


@pytest.mark.parametrize("how", ["send", "create_topic"])
async def test_a_new_topic_has_the_list_of_the_template_across_clusters(tmp_path, how):
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.add(B, cluster_name="Other")
        await create(cluster, how)

        assert {A: 4, B: 4} == cluster.queue_list("orders")
