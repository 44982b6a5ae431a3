"""Tests of `Admin` and the console through a stable address that points to a real follower."""

from contextlib import asynccontextmanager, closing
from functools import partial

import pytest
import trio
from attrs import frozen

from dledger_py.admin import Admin, MembersOutOfReach, Severity, groups
from dledger_py.admin.broker_groups import settings
from dledger_py.admin.messages import lookups
from dledger_py.admin.requests.requester import ask, decode_response
from dledger_py.broker.statistics.histories import HISTORY_UPDATE_S
from dledger_py.client import connect
from dledger_py.client.errors import Unreachable
from dledger_py.cluster.ports import PortReservations
from dledger_py.console import viewer
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.operations import ViewStatistic
from dledger_py.remoting.commands.statistics import StatisticReply
from dledger_py.remoting.wire.message import offset_message_id, pack_host, parse_offset_message_id
from tests.addresses import name_server_address
from tests.admin.balancer import Balancer
from tests.admin.fake_cluster import fake_cluster
from tests.broker.running_brokers import brokers
from tests.console.visitor import Visitor, open_console
from tests.polling import PATIENCE_S, wait_next_poll


@frozen
class OutsideAdmin(Admin):
    """An `Admin` that can reach only the name server and the stable address."""

    stable_address: str = ""

    async def _ask(self, address, request, body=b"", **options):
        if address not in (*self.name_servers, self.stable_address):
            raise Unreachable(address, "No route to host")
        return await super()._ask(address, request, body, **options)


@asynccontextmanager
async def open_group(folder):
    """Yield a broker group, its load balancer and an `Admin`."""
    with closing(PortReservations()) as ports:
        balancer = Balancer(ports.reserve_any())
        name_server = NameServer(NamesrvConfig(listen=name_server_address(), data_dir=folder))
        async with trio.open_nursery() as nursery:
            ((_, port),) = await nursery.start(name_server.run)
            serve = partial(trio.serve_tcp, balancer.relay, balancer.port, host="127.0.0.1")
            await nursery.start(serve)
            admin = Admin(f"127.0.0.1:{port}", PATIENCE_S)
            stable = {"namesrv": admin.name_servers, "stable_address": balancer.address}
            async with brokers(folder, 3, **stable) as group:
                await group.start()
                balancer.target = (await group.wait_followers())[0].address
                while (await admin.health()).findings:
                    await wait_next_poll()
                yield group, balancer, admin
            nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def _no_server_counts_as_silent(monkeypatch):
    monkeypatch.setattr("dledger_py.broker.admin.whole_group.MEMBER_TIMEOUT_S", PATIENCE_S)
    monkeypatch.setattr(viewer, "STATUS_TIMEOUT_S", PATIENCE_S)


async def test_members_are_shown_and_the_stable_address_is_checked(tmp_path):
    async with open_group(tmp_path) as (group, balancer, admin):
        leader, (follower, _) = await group.wait_leader(), await group.wait_followers()
        addresses = {"{}:{}".format(*member.address) for member in group.members.values()}

        members = (await admin.cluster_info()).broker_addr_table["broker-a"].broker_addrs
        assert addresses == set(members.values())
        assert addresses == {member.address for member in await admin.cluster_list()}
        assert leader.node == (await admin.broker_status())[0].table["raftNode"]
        (health,) = (await admin.health()).groups
        assert (balancer.address, follower.node) == (health.stable_address, health.reached_node)
        async with open_console(admin.name_servers[0]) as port:
            text = f"Stable address {balancer.address} · reaches {follower.node}"
            assert text in (await Visitor(port).get("/consensus")).text

        async with fake_cluster(tmp_path) as stranger:
            balancer.target = ("127.0.0.1", stranger.broker.port)
            (finding,) = (await admin.health()).findings
            assert (await admin.health(try_stable_addresses=False)).healthy
        assert (Severity.UNAVAILABLE, "stable address") == (finding.severity, finding.about)
        assert "not a member of this group" in finding.text


async def test_a_client_that_reaches_only_a_follower_gets_up_to_date_results(tmp_path, monkeypatch):
    async with open_group(tmp_path) as (group, balancer, inside):
        admin = OutsideAdmin(inside.name_servers, PATIENCE_S, stable_address=balancer.address)
        leader, (follower, other) = await group.wait_leader(), await group.wait_followers()
        # The follower never learns of the topic, which simulates an arbitrarily long lag.
        table = type(follower.broker.context.state.topics)
        stale = follower.broker.context.state.topics

        def get(topics, name, get=table.get):
            return None if topics is stale and name == "Lagging" else get(topics, name)

        await admin.update_topic("Lagging", read_queues=3, write_queues=3)
        await group.wait_all_applied()
        monkeypatch.setattr(table, "get", get)
        assert 3 == (await admin.topic_config(balancer.address, "Lagging")).read_queue_nums

        await admin.update_topic("Orders", read_queues=1, write_queues=1)
        await groups.update(admin, "billing", {})
        balancer.target = other.address
        async with connect(admin.name_servers, timeout_s=PATIENCE_S) as client:
            receipt = await client.send("Orders", b"first")
            async with client.consumer("billing", "Orders", from_="first") as consumer:
                await anext(consumer)
                balancer.target = follower.address
                progress = await admin.consumer_progress("billing", topic="Orders")
        assert (1, 1) == (progress.lag, progress.inflight)
        for member in group.members.values():  # Each member does this every few seconds.
            list(
                member.broker.context.rates.sample_steps(
                    int(trio.current_time()) + HISTORY_UPDATE_S
                )
            )
        for name, key in (("TOPIC_PUT_NUMS", "Orders"), ("GROUP_GET_NUMS", "Orders@billing")):
            reply = await ask(
                admin, balancer.address, ViewStatistic(stats_name=name, stats_key=key)
            )
            assert 1 == decode_response(StatisticReply, reply.body, "").stats_day.sum

        _, port, position = parse_offset_message_id(receipt.offset_message_id)
        assert balancer.port == port
        older_id = offset_message_id(pack_host(*leader.address), position)
        for message_id in (receipt.offset_message_id, older_id, receipt.message_id):
            (message,) = await lookups.by_id(admin, "Orders", message_id)
            assert b"first" == message.body

        health = await admin.health()
        assert (True, False, leader.node) == (
            health.serves,
            health.healthy,
            health.groups[0].leader,
        )
        for call in (admin.cluster_list, admin.events):
            with pytest.raises(MembersOutOfReach, match="responds at its stable address"):
                await call()
        for call in (partial(admin.transfer_leader, "n1"), partial(settings.read_settings, admin)):
            with pytest.raises(Unreachable, match="connects to individual members"):
                await call()
