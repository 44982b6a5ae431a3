"""Runs a cluster that enforces access control, with the teams `a` and `b`.

The teams are set up as docs/guide/operations/teams.md describes. Team A may also manage its topics
and consumer groups, and team B may not.
"""

import shlex
import socket
from contextlib import ExitStack, asynccontextmanager

import trio
from attrs import frozen

from dledger_py.admin import Admin, retention
from dledger_py.client import AccessDenied, connect
from dledger_py.client.credentials import Credentials
from dledger_py.grpc.limits import GrpcLimits
from dledger_py.grpc.server import GrpcServer
from dledger_py.grpc.tls import TlsAcceptor
from tests.broker.running_brokers import Member, dial
from tests.docs.pages import read
from tests.grpc.wire import Running
from tests.monitoring.scraping import scrape
from tests.polling import wait_until
from tests.proxy.harness import Site, open_site
from tests.teams.connections import GrpcConnection, RemotingConnection

LIMIT = 48
"""The lowered size of a shared table. If one owner fills it, another can still have 6 rows."""

TOPICS = ("a-orders", "a-idle", "b-remoting", "b-grpc")


@frozen
class Cluster:
    site: Site
    leader: Member
    grpc_port: Running
    admin: Admin

    @property
    def context(self):
        return self.leader.broker.context

    def admin_of(self, team):
        return Admin(self.site.name_server, 30, **_keys(team))

    def client_of(self, team, **options):
        return connect(self.site.name_server, timeout_s=30, **_keys(team), **options)

    async def dial(self, team, protocol):
        """Open a connection that stays open until the cluster stops."""
        if protocol == "grpc":
            return GrpcConnection(self.site, team, await self.grpc_port.connect())

        async def keep_open(task_status):
            async with dial(self.leader, credentials=Credentials(**_keys(team))) as connection:
                task_status.started(RemotingConnection(connection))
                await trio.sleep_forever()

        return await self.site.nursery.start(keep_open)

    async def count(self, topic):
        """Return the number of messages in a topic."""
        return sum(queue.messages for queue in await self.admin.topic_status(topic))

    async def wait_routed(self, *topics):
        async def are_routed():
            return set(topics) <= set(await self.admin.topic_list())

        await wait_until(are_routed, f"the name server lists {topics}")

    async def wait_reached(self, limit):
        await wait_until(lambda: limit in self.context.limits.counts, limit)

    async def check_reported(self, limit, owner):
        """Check that the metric and the events name this limit and this owner, and no others."""
        scraped, name = await scrape(self.leader.broker.monitor), "dledger_limit_reached_total"
        (count,) = scraped.values(name, limit=limit, owner=owner)
        assert [count] == scraped.values(name), self.context.limits.counts

        async def events():
            return [event for event in await self.admin.events() if event.key == "limit.reached"]

        (event,) = await wait_until(events, "the event limit.reached", interval_s=0.05)
        assert (owner, True) == (event.subject, repr(limit) in event.text)


@asynccontextmanager
async def open_cluster(folder):
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as sockets:
        async with open_site(folder, secured=True) as site:
            server = GrpcServer(
                site.service,
                TlsAcceptor(None, None),
                GrpcLimits(connections_max=LIMIT, drain_s=0),
                authenticates=True,
                reached=site.service.proxy.reached,
            )
            site.nursery.start_soon(server.run, listener, trio.Event())
            admin = Admin.with_cluster_key(site.name_server, folder / "key", timeout_s=30)
            grpc_port = Running(listener.getsockname()[1], sockets)
            cluster = Cluster(site, await site.group.wait_leader(), grpc_port, admin)
            await _set_up_teams(cluster)
            yield cluster


async def _set_up_teams(cluster):
    admin = cluster.admin
    lines = "".join(read("docs/guide/operations/teams.md").blocks("console")).splitlines()
    ordinary, managing = (line for line in lines if line.startswith("$ dledger access allow shop"))
    for team, line in (("a", managing), ("b", ordinary)):
        *resources, _option, actions = shlex.split(line.replace("shop", team))[5:]
        await admin.create_user(team, _keys(team)["secret_key"])
        await admin.allow(team, resources, actions.split(","))
        await admin.set_quota(
            "user", team, "send", messages_per_second=2000, bytes_per_second=10 << 20
        )
        await admin.set_quota("user", team, "receive", bytes_per_second=30 << 20)
    for topic in TOPICS:
        await admin.update_topic(topic, read_queues=1, write_queues=1)
        await retention.set_rule(admin, topic, "30d, 20GiB")
    await cluster.wait_routed(*TOPICS)
    await cluster.site.service.users.refresh()
    async with cluster.client_of("b") as client:
        await wait_until(lambda: client.queues("b-remoting"), retry_on=AccessDenied)


def _keys(team):
    return {"access_key": team, "secret_key": f"secret of {team}"}
