"""Clients, proxies, brokers and tools work while the lost site's name server is still listed."""

import socket
from contextlib import asynccontextmanager

import pytest

from dledger_py.admin import Admin
from dledger_py.client import NoRoute, connect
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.proxy.connections import Connections
from dledger_py.proxy.name_servers import NameServers
from dledger_py.remoting.commands.route_requests import GetRoute
from tests.addresses import name_server_address
from tests.polling import wait_until
from tests.sites.two_sites import TOPIC, two_sites


@asynccontextmanager
async def after_disaster(folder, name_server: str):
    """Yield the sites after a promotion, and both name servers with that of `main` first."""
    async with two_sites(folder) as sites:
        await sites.send(b"before")
        await sites.wait_replicated()
        await sites.stop(*sites.main)
        await sites.promote()
        await wait_until(lambda: 0 in sites.routed("west"))
        with socket.socket() as port:
            port.bind(("127.0.0.1", 0))
            address = port.getsockname()
            if name_server == "silent":
                port.listen()
            elif name_server == "empty":
                empty = NameServer(
                    NamesrvConfig(listen=name_server_address(), data_dir=folder / "empty")
                )
                (address,) = await sites.group.nursery.start(empty.run)
            yield sites, ["{}:{}".format(*address), sites.addresses["west"]]


async def test_a_client_sends_creates_and_reads_at_the_promoted_site(tmp_path):
    async with after_disaster(tmp_path, "empty") as (sites, servers), connect(servers) as mq:
        with pytest.raises(NoRoute):
            await mq.queues("unknown")
        assert await mq.queues(TOPIC)
        await mq.send(TOPIC, b"after")
        await mq.send("on-first-use", b"after")
        await mq.create_topic("created")

        topics = sites.context(*sites.west).state.topics
        assert "on-first-use" in topics
        assert "created" in topics


async def test_a_proxy_finds_the_promoted_site(tmp_path):
    async with after_disaster(tmp_path, "empty") as (sites, servers):
        name_servers = NameServers(servers, Connections(sites.group.nursery, None, None))

        assert ["broker-a"] == await name_servers.group_names()
        assert await name_servers.route(TOPIC) is not None
        assert await name_servers.route("unknown") is None


@pytest.mark.parametrize("name_server", ["dead", "silent", "empty"])
async def test_tools_work_with_the_name_servers_of_both_sites(tmp_path, name_server):
    async with after_disaster(tmp_path, name_server) as (_, servers):
        admin = Admin(servers, timeout_s=2)

        assert TOPIC in await admin.topic_list()
        assert ["broker-a"] == [group.broker_name for group in await admin.topic_hosts(TOPIC)]
        assert await admin.wipe_write_perm("broker-a")
        assert await admin.add_write_perm("broker-a")
        assert await admin.delete_topic(TOPIC, force=True)
        assert TOPIC not in await admin.topic_list()


async def test_a_broker_queries_the_name_server_that_has_the_route(tmp_path):
    async with two_sites(tmp_path) as sites:
        await sites.send(b"before")
        tables = [server.table for server in sites.name_servers.values()]
        await wait_until(lambda: all(table.topic_route(TOPIC) for table in tables))
        registrar = sites.context(*sites.main).registrar

        for table in tables:  # Either may be the one that the broker queries first.
            route = table.topic_route(TOPIC)
            table.delete_topic(TOPIC)
            assert b"broker-a" in await registrar.query_name_servers(GetRoute(topic=TOPIC))
            table.register_topic(TOPIC, route.queue_datas)
