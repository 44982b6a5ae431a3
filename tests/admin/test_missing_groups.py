"""Tests of how `Admin` reports the broker groups that a call cannot include."""

import pytest
from attrs import evolve

from dledger_py.admin import Admin, GroupsMissing, groups, partial_results
from dledger_py.admin.broker_groups import settings
from dledger_py.admin.health.health import evaluate_health
from dledger_py.admin.requests.all_groups import GroupEndpoint
from dledger_py.client.errors import NoRoute
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.commands.routes import BrokerData
from tests.admin.fake_cluster import fake_cluster
from tests.admin.two_groups import open_two_groups
from tests.broker.peers.cluster import A, B, open_cluster
from tests.polling import wait_until

CALLS = {
    "topic_list": lambda admin: admin.topic_list(),
    "topic_status": lambda admin: admin.topic_status("Orders"),
    "consumer_progress": lambda admin: admin.consumer_progress("billing"),
    "broker_status": lambda admin: admin.broker_status(),
    "update_topic": lambda admin: admin.update_topic("Orders"),
}


@pytest.mark.parametrize("call", CALLS)
async def test_a_call_omits_a_lost_group_only_if_the_caller_accepts_that(tmp_path, call):
    async with fake_cluster(tmp_path, lost=("broker-b",)) as fake:
        admin = Admin(fake.name_server)
        with pytest.raises(GroupsMissing, match="broker group broker-b is not registered"):
            await CALLS[call](admin)
        assert [] == fake.broker.changes

        with partial_results() as missing:
            assert await CALLS[call](admin)

    assert ["broker-b"] == list(missing)


async def test_a_disk_floor_that_removed_the_leaders_can_be_undone(tmp_path):
    async with open_two_groups(tmp_path) as scene:

        async def has_no_leaders():
            table = (await scene.admin.cluster_info()).broker_addr_table
            return [False, False] == [0 in group.members for group in table.values()]

        await settings.update(scene.admin, {"diskFloorBytes": str(10**15)})
        await wait_until(has_no_leaders)
        with partial_results() as missing:
            changed = await settings.update(scene.admin, {"diskFloorBytes": ""})
        await scene.second.wait_leader()

    assert (2, {}) == (len(changed), missing)


async def test_a_topic_may_exist_in_a_lost_group(tmp_path):
    async with fake_cluster(tmp_path, lost=("broker-b",)) as fake:
        with pytest.raises(GroupsMissing):
            await Admin(fake.name_server).topic_status("Elsewhere")


async def test_a_lost_group_without_addresses_is_still_listed(tmp_path):
    lost = BrokerData(broker_name="broker-b", cluster="DefaultCluster")
    async with fake_cluster(tmp_path) as fake:
        admin = Admin(fake.name_server)
        (server,) = await admin.name_server_states()
        server = evolve(server, info=evolve(server.info, lost_groups={"broker-b": lost}))
        *_, member = await admin._members([server], None)

        with pytest.raises(GroupsMissing):
            await GroupEndpoint(admin, "broker-b", ()).ask(GetFeatureLevel())

    assert ("broker-b", "its address is not known") == (member.broker_name, member.failure)
    (finding,) = evaluate_health((), [member]).findings
    assert "broker-b has no leader: none of its members responds" == finding.text


async def test_a_stopped_group_matters_only_to_its_topics_even_if_they_are_read_only(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("elsewhere", A)
        await cluster.create_topic("retired", A)
        await cluster.create_topic("retired", B, perm=4)
        await cluster.create_topic("%RETRY%billing")
        await cluster.settle()
        await cluster.stop(B)
        await cluster.restart_name_server()

        assert 4 == len(await cluster.admin.topic_status("elsewhere"))
        for topic in ("retired", "%RETRY%billing", "RMQ_SYS_TRACE_TOPIC"):
            assert cluster.route(topic).broker_datas
            with pytest.raises(GroupsMissing, match=B):
                await cluster.admin.topic_status(topic)


async def test_a_topic_is_not_denied_if_its_group_stops_during_the_call(tmp_path, monkeypatch):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders", B)
        await cluster.settle()
        topic_route = Admin.topic_route

        async def stop_first(admin, topic):
            await cluster.stop(B)
            return await topic_route(admin, topic)

        monkeypatch.setattr(Admin, "topic_route", stop_first)

        with pytest.raises(GroupsMissing, match=B):
            await cluster.admin.topic_hosts("orders")


async def test_a_client_does_not_reset_only_a_part_of_a_topic(tmp_path):
    async with open_cluster(tmp_path) as cluster:
        await cluster.create_topic("orders")
        await groups.update(cluster.admin, "billing", {})
        await cluster.settle()
        await cluster.stop(B)

        with pytest.raises(NoRoute, match=f"{B}' is not running"):
            await (await cluster.client()).reset_offset("billing", "orders", "first")
