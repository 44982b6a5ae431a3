"""Brokers, name servers and proxies see the real address of a client behind a load balancer."""

import socket
from contextlib import ExitStack, suppress
from uuid import uuid4

import anyio
import pytest
from structlog.testing import capture_logs

from dledger_py import native
from dledger_py.access.refusals import FAILURES_MAX, Refusals
from dledger_py.client.credentials import Credentials
from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import open_connection
from dledger_py.monitoring.endpoint import Endpoint
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.proxy import app
from dledger_py.proxy.methods import PATH
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    Heartbeat,
    HeartbeatData,
    encode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.operations import GetConsumerConnections
from dledger_py.remoting.commands.statistics import ConsumerConnections
from dledger_py.remoting.wire.frame import Frame
from dledger_py.remoting.wire.message import unpack_host
from tests.addresses import name_server_address
from tests.broker.running_brokers import brokers, send
from tests.grpc.wire import HELLO, Running, request
from tests.monitoring.scraping import exchange
from tests.polling import PATIENCE_S
from tests.proxy.harness import message, open_site, signed
from tests.remoting.proxy_headers import CLIENT, LOCAL, v1, v2

TRUSTED = ("127.0.0.1",)
SHOP = Credentials("shop", "secret of shop")
NEIGHBOUR = ("192.0.2.8", 4711)
STRANGER = ("198.51.100.1", 4711)
IPV6_CLIENT = ("2001:db8::7", 4711)


def through_balancer(address, header, credentials=SHOP):
    async def dial(host, port):
        stream = await anyio.connect_tcp(host, port)
        await stream.send(header)
        return stream

    return open_connection(*address, dial=dial, credentials=credentials)


async def add_shop(site):
    await site.create_topic()
    sources = "192.0.2.0/24 2001:db8::/64"
    await site.add_user("shop", f"Allow Pub Topic:orders {sources}")


async def test_leader_and_follower_use_the_real_client_address(tmp_path, monkeypatch):
    async with open_site(tmp_path, 3, secured=True, proxy_protocol_from=TRUSTED) as site:
        await add_shop(site)
        leader, (follower, _) = await site.group.wait_leader(), await site.group.wait_followers()
        compiled = count_compiled_sends(monkeypatch)
        for member in (leader, follower):
            for header in (v2(), v1(IPV6_CLIENT, ("2001:db8::100", 10901))):
                async with through_balancer(member.address, header) as shop:
                    # The first send on a connection does not use the C extension.
                    for _ in range(2):
                        await send(shop, "orders", properties=f"UNIQ_KEY\1{uuid4().hex}\2")
            for header in (v2(STRANGER), LOCAL):
                async with through_balancer(member.address, header) as shop:
                    with pytest.raises(ResponseError, match="Pub on 'Topic:orders'"):
                        await send(shop, "orders")

        born = [unpack_host(record.born_host) for record in await site.stored()]
        assert 2 * [CLIENT, CLIENT, IPV6_CLIENT, IPV6_CLIENT] == born
        assert any(compiled) or not native.compiled


async def test_every_member_lists_a_consumer_with_its_real_address(tmp_path, reserved_port):
    stable_address = f"127.0.0.1:{reserved_port}"
    heartbeat = HeartbeatData(client_id="c", consumer_data_set=(ConsumerData(group_name="shop"),))
    async with brokers(
        tmp_path, 3, stable_address=stable_address, proxy_protocol_from=TRUSTED
    ) as group:
        await group.start()
        follower, _ = await group.wait_followers()
        async with through_balancer(follower.address, v2()) as shop:
            await shop.call(Heartbeat(), encode_heartbeat(heartbeat), timeout_s=PATIENCE_S)
            for member in group.members.values():
                assert ["192.0.2.7:4711"] == await wait_listed(member, "shop")


async def wait_listed(member, consumer_group):
    """Wait until the member knows a consumer of the group, and return the consumers' addresses."""
    request = GetConsumerConnections(consumer_group=consumer_group)
    async with open_connection(*member.address) as admin:
        while True:
            with suppress(ResponseError):
                listed = await admin.call(request, timeout_s=PATIENCE_S)
                consumers = decode_body(ConsumerConnections, listed.body).connection_set
                return [consumer.client_addr for consumer in consumers]


def count_compiled_sends(monkeypatch):
    counts = []
    if native.compiled:
        read_sends = native.compiled.read_sends

        def counting(*arguments):
            result = read_sends(*arguments)
            counts.append(result[0])
            return result

        monkeypatch.setattr(native.compiled, "read_sends", counting)
    return counts


async def test_wrong_signatures_lock_out_only_the_client_that_sent_them(tmp_path):
    async with open_site(tmp_path, secured=True, proxy_protocol_from=TRUSTED) as site:
        await add_shop(site)
        # Freeze the clock so that the lockout minute never ends.
        (await site.broker()).guard._refusals = Refusals(lambda: 0)
        address = (await site.group.wait_leader()).address
        with capture_logs() as logs:
            async with through_balancer(address, v2(), Credentials("shop", "wrong")) as guesser:
                for _ in range(FAILURES_MAX):
                    with pytest.raises(ResponseError):
                        await send(guesser, "orders")
        async with through_balancer(address, v2()) as locked:
            with pytest.raises(ResponseError):
                await send(locked, "orders")
        async with through_balancer(address, v2(NEIGHBOUR)) as neighbour:
            await send(neighbour, "orders")

        assert {CLIENT[0]} == {line["source"] for line in logs if line["event"] == "access.refused"}


async def test_broker_grpc_port_uses_the_real_client_address(tmp_path):
    async with open_site(tmp_path, secured=True, proxy_protocol_from=TRUSTED) as site:
        await add_shop(site)
        config, listener = (
            (await site.broker()).config.proxy_config(),
            socket.create_server(("127.0.0.1", 0)),
        )
        site.nursery.start_soon(app.serve_in_broker, config, listener)
        metadata = {"x-mq-client-id": "c"} | signed("shop", SHOP.secret_key)
        sending = rpc.SendMessageRequest(messages=[message()]).SerializeToString()
        with ExitStack() as sockets:
            running = Running(listener.getsockname()[1], sockets)
            for source, code in ((CLIENT, pb.OK), (STRANGER, pb.UNAUTHORIZED)):
                client = await running.connect(v2(source) + HELLO)
                await client.send(request(1, PATH + "SendMessage", sending, metadata))
                await client.status(1)
                assert code == rpc.SendMessageResponse.FromString(client.data[1][5:]).status.code

        assert [CLIENT] == [unpack_host(record.born_host) for record in await site.stored()]


async def test_name_server_knows_the_address_that_the_client_connected_to(tmp_path, nursery):
    config = NamesrvConfig(
        listen=name_server_address(),
        data_dir=tmp_path,
        loopback_brokers_as="auto",
        proxy_protocol_from=TRUSTED,
    )
    ((host, port),) = await nursery.start(NameServer(config).run)
    async with brokers(tmp_path, 1, namesrv=(f"{host}:{port}",)) as group:
        await group.start()
        await group.wait_registered()
        async with through_balancer((host, port), v2(), None) as names:
            cluster = await names.call_frame(Frame(code=106), timeout_s=PATIENCE_S)

        assert f'"192.0.2.100:{group.members["n0"].address[1]}"' in cluster.body.decode()


async def test_health_probes_ignore_a_proxy_header(nursery):
    listener = socket.create_server(("127.0.0.1", 0))
    nursery.start_soon(Endpoint().serve, listener)
    port, probe = listener.getsockname()[1], b"GET /livez HTTP/1.0\r\n\r\n"

    for header in (LOCAL, v1(), v2()):
        assert (200, "ok\n") == await exchange(port, header + probe)
    status, text = await exchange(port, b"PROXY ?\r\n" + probe)
    assert 400 == status
    assert "malformed PROXY protocol header" in text
