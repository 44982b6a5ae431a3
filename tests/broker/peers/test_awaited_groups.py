"""Tests that a broker group does not create a topic that an unheard group may have."""

import pytest

from dledger_py.client.errors import ResponseError
from dledger_py.remoting.commands.peers import RemoveBrokerGroup, ReportTopics
from tests.broker.peers.cluster import A, B, C, open_cluster
from tests.broker.running_brokers import dial, send
from tests.polling import PATIENCE_S, wait_until


async def send_to(cluster, name, topic="orders"):
    async with dial(await cluster.groups[name].wait_leader()) as connection:
        await send(connection, topic)


async def store_orders_in_a(cluster):
    await cluster.create_topic("orders", A)
    await send_to(cluster, A)
    await wait_until(lambda: cluster.name_server.table.owners.is_owned(A))


async def may_create(cluster, name, topic):
    try:
        await send_to(cluster, name, topic)
    except ResponseError:
        return False
    return True


async def test_an_empty_group_waits_for_a_group_that_a_name_server_remembers(tmp_path):
    async with open_cluster(tmp_path, A) as cluster:
        await store_orders_in_a(cluster)
        await cluster.stop(A)
        await cluster.restart_name_server()
        await cluster.add(B)

        with pytest.raises(ResponseError, match="no report from broker-a"):
            await send_to(cluster, B)
        with pytest.raises(ResponseError, match="no report from broker-a"):
            await cluster.create_topic("orders", B)
        await cluster.start(A)

        assert {A: 4} == cluster.queue_list("orders")
        await send_to(cluster, B, "other")


async def test_an_empty_group_waits_for_the_other_groups_of_its_machine(tmp_path):
    async with open_cluster(tmp_path, C) as cluster:
        await cluster.add(B, machine_groups=((A, "127.0.0.1:1"), (B, "127.0.0.1:2")))

        with pytest.raises(ResponseError, match="no report from broker-a"):
            await send_to(cluster, B)
        await cluster.ask(B, RemoveBrokerGroup(broker_name=A))

        await send_to(cluster, B)


async def test_a_group_that_was_down_waits_for_the_groups_that_ran_meanwhile(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.stop(B)
        await store_orders_in_a(cluster)
        await cluster.stop(A)
        await cluster.start(B)

        with pytest.raises(ResponseError, match="no report from broker-a"):
            await send_to(cluster, B)


async def test_a_leader_that_took_over_from_a_running_member_gets_a_report(tmp_path, monkeypatch):
    monkeypatch.setattr("dledger_py.broker.peers.reporter.PROBE_INTERVAL_S", 10 * PATIENCE_S)
    async with open_cluster(tmp_path, A) as cluster:
        await cluster.add(B, 3)
        old = await cluster.groups[B].wait_leader()
        new, _ = await cluster.groups[B].wait_followers()

        await old.broker.context.ledger.transfer_leadership(new.node)

        await wait_until(lambda: new.leads)
        await wait_until(lambda: may_create(cluster, B, "orders"))


async def test_repeated_probes_count_as_a_report(tmp_path):
    """A peer of release 0.11 does not report again when a leader hands over."""
    async with open_cluster(tmp_path) as cluster:
        await cluster.stop(A)
        await cluster.stop(B)
        await cluster.start(B)
        probe = ReportTopics(cluster_name="DefaultCluster", broker_name=A, sequence=0)

        for is_confirmed in (False, True):
            await cluster.ask(B, probe)
            assert is_confirmed == await may_create(cluster, B, "orders")
