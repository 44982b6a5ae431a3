"""An embedded cluster with data in two broker groups, of which broker-b can go missing."""

from contextlib import asynccontextmanager, contextmanager
from functools import partial

import pytest
import trio
from attrs import define

from dledger_py.access.cluster_keys import ClusterKeys
from dledger_py.admin import Admin, groups
from dledger_py.admin.requests import requester
from dledger_py.client import connect
from dledger_py.client.errors import ClientError, NoRoute, Unreachable
from dledger_py.client.transport.pool import Pool
from dledger_py.embedded import Cluster, Options, open_cluster
from dledger_py.embedded.cluster_thread import ClusterThread
from dledger_py.embedded.group import Group
from tests.awkward.embedded import AwkwardCluster
from tests.polling import wait_until

USER, SECRET = "root", "a secret"
OUTAGES = ("killed", "forgotten", "cut off", "leaderless")


@define(eq=False)
class TwoGroups:
    """The topics Both, OnlyA and OnlyB each have one message per group, which billing has read.

    The lite group chat is bound to the parent Rooms, and only broker-b has the group hidden.
    """

    cluster: Cluster
    second: Group
    admin: Admin
    addresses: dict[str, str]
    ids: dict[str, str]
    """The unique id of the message in Both on each broker group."""

    @property
    def address(self):
        return self.cluster.address

    async def fill(self):
        keys = {"access_key": USER, "secret_key": SECRET}
        await self.admin.create_user(USER, SECRET, super_user=True)
        await self.admin.create_user("ann", SECRET)
        await self.admin.allow("ann", ["Topic:Both"], ["Pub"])
        await wait_until(Admin(self.address, **keys).cluster_info, retry_on=ClientError)
        for topic, hosts in {"Both": "ab", "OnlyA": "a", "OnlyB": "b", "Spare": "ab"}.items():
            await self._create(topic, hosts)
        await self._create("%DLQ%billing", "ab")
        await self._create("Rooms", "ab", attributes="+message.type=LITE")
        for group in ("billing", "audit", "spare"):
            await groups.update(self.admin, group, {})
        await groups.update(self.admin, "chat", {}, attributes="+lite.bind.topic=Rooms")
        await groups.update(self.admin, "hidden", {}, broker_address=self.addresses["broker-b"])
        async with connect(self.address, timeout_s=30, **keys) as client:
            for topic in ("Both", "OnlyA", "OnlyB", "%DLQ%billing"):
                for _ in await client.queues(topic):  # The sends use the queues in turn.
                    receipt = await client.send(topic, b"x", keys=["key"])
                    self.ids.setdefault(receipt.broker, receipt.message_id)
                    await client.commit_offset("billing", topic, 0, 1, broker=receipt.broker)
        for group, other in ((self.second, "broker-a"), (self.cluster.group, "broker-b")):
            await wait_until(partial(_has_reported, group, other))
        table = self.cluster.name_server.table
        await wait_until(lambda: table.topic_route("Rooms").queue_list, "the lists are registered")

    async def _create(self, topic, hosts, **settings):
        async def is_routed():
            return len((await self.admin.topic_route(topic)).broker_datas) >= len(hosts)

        for host in hosts:
            address = self.addresses[f"broker-{host}"]
            await self.admin.update_topic(
                topic, broker_address=address, read_queues=1, write_queues=1, **settings
            )
        await wait_until(is_routed, f"{topic} has a route", retry_on=NoRoute)

    async def kill(self, count):
        """Kill members of broker-b, the leader first, until the name server has no leader."""
        leader = await self.second.wait_leader()
        for member in sorted(self.second.members.values(), key=lambda m: m is not leader)[:count]:
            member.kill()

        async def is_noticed():
            group = (await self.admin.cluster_info()).broker_addr_table.get("broker-b")
            addresses = group.broker_addrs if group else {}
            return 0 not in addresses and len(addresses) == len(self.second.members) - count

        await wait_until(is_noticed, "the name server has dropped the members")


def _has_reported(group, other):
    leader = group.leader()  # There is none during a handover to the preferred leader.
    return leader is not None and leader.broker.parts.peer_reporter.current.has_reported_to(other)


@asynccontextmanager
async def open_two_groups(folder, nodes=1):
    """Yield a `TwoGroups` whose broker-b has *nodes* members."""
    ClusterKeys.create(key_file := folder / "key")
    settings = {"access.mode": "enforcing", "access.key_file": str(key_file)}
    async with open_cluster(Options(nodes=1, settings=settings)) as cluster:
        options = Options(nodes=nodes, settings=settings)
        second = AwkwardCluster._second_group(cluster, options, folder)
        try:
            for member in second.members.values():
                await cluster._nursery.start(member.run)
            await second.wait_started()
            admin = Admin.with_cluster_key(cluster.address, key_file, timeout_s=30)
            table = (await admin.cluster_routes()).broker_addr_table
            addresses = {name: requester.preferred_address(group) for name, group in table.items()}
            scene = TwoGroups(cluster, second, admin, addresses, {})
            await scene.fill()
            yield scene
        finally:
            for member in second.members.values():
                member.kill()


@contextmanager
def without_broker_b(folder, outage):
    """Run a `TwoGroups` in a thread, and yield it once broker-b has one of the `OUTAGES`."""
    thread = ClusterThread(open_two_groups(folder, 3 if outage == "leaderless" else 1))
    scene = thread.wait_opened()
    try:
        with pytest.MonkeyPatch.context() as patch:
            if outage == "cut off":
                _cut_off(patch, scene.addresses["broker-b"])
            else:
                thread.call(partial(scene.kill, 2 if outage == "leaderless" else 1))
            if outage == "forgotten":  # A restarted name server knows no address of the group.
                scene.cluster.name_server.table._lost.clear()
            yield scene
    finally:
        thread.stop()


def _cut_off(patch, hidden_address):
    """Keep the tools from a registered broker, as if it were frozen but without the timeouts."""

    def check(address):
        if address == hidden_address:
            raise Unreachable(address, "a firewall rejects the connection", at_once=True)

    def connect_to(self, address, *arguments, connect_to=requester.Requester._connect_to):
        check(address)
        return connect_to(self, address, *arguments)

    async def get(self, address, *arguments, get=Pool.get, **options):
        await trio.lowlevel.checkpoint()
        check(address)
        return await get(self, address, *arguments, **options)

    patch.setattr(requester.Requester, "_connect_to", connect_to)
    patch.setattr(Pool, "get", get)
