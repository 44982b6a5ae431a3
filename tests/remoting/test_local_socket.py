"""Tests for connections whose client and server share an event loop."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from attrs import define, field
from structlog.testing import capture_logs

from dledger_py.client.errors import ConnectionLost
from dledger_py.client.transport.connection import open_connection
from dledger_py.remoting.commands.groups import GetGroup
from dledger_py.remoting.connections import STOPPED
from dledger_py.remoting.local_socket import LocalServers
from dledger_py.remoting.router import RequestContext, Response, handles, routes
from dledger_py.remoting.server import Server, ServerLimits
from dledger_py.remoting.wire.frame import encode_request
from dledger_py.runtime.client_tls import ClientTls
from tests.remoting.tls_clients import trusting
from tests.runtime.certificates import settings_in

ECHO = GetGroup(group="echo")


@define
class Echo:
    """Echoes bodies. The response is completed by another task."""

    nursery: trio.Nursery
    bodies: list = field(factory=list)
    outstanding_max: int = 0

    @handles(GetGroup)
    def echo(self, request: GetGroup, context: RequestContext):
        deferred, body = context.deferred(), context.frame.body
        self.bodies.append(body)
        self.outstanding_max = max(self.outstanding_max, context.connection.outstanding_requests)

        async def respond():
            deferred.respond(Response(body=body))

        self.nursery.start_soon(respond)
        return deferred


@asynccontextmanager
async def connected(nursery, on_request=None, tls=None, **limits):
    echo = Echo(nursery)
    server = Server(routes([echo]), [("127.0.0.1", 0)], limits=ServerLimits(**limits), tls=tls)
    ((host, port),) = await nursery.start(server.run)
    with trio.fail_after(60):
        async with open_connection(
            host, port, on_request=on_request, tls=tls and trusting()
        ) as client:
            await client.call(ECHO, timeout_s=60)
            echo.bodies.clear()
            (peer,) = server.established()
            servers = LocalServers([SimpleNamespace(server=server)])
            yield SimpleNamespace(
                client=client, server=server, peer=peer, echo=echo, servers=servers
            )


async def check_echo(client, body):
    assert body == (await client.call(ECHO, body, timeout_s=60)).body


async def test_the_client_can_flush_its_output_as_soon_as_a_response_arrives(nursery):
    async with connected(nursery) as pair:
        pending_calls = []

        def around_delivery(deliver):
            deliver()
            pending_calls.append(len(pair.client._pending))

        pair.servers.around_delivery = around_delivery
        assert pair.servers.try_attach(pair.client)
        await check_echo(pair.client, b"x")

    assert [0] == pending_calls


@pytest.mark.parametrize("size", [1, 700_000])
async def test_requests_bypass_the_socket_and_respect_the_quota(nursery, size):
    async with connected(nursery, outstanding_requests_max=2) as pair:
        assert pair.servers.try_attach(pair.client)
        sends = pair.client.write_count
        async with trio.open_nursery() as calls:
            for number in range(10):
                calls.start_soon(check_echo, pair.client, bytes([number]) * size)
                await trio.lowlevel.checkpoint()

        assert sends == pair.client.write_count
        assert pair.echo.outstanding_max <= 2


async def test_a_frame_that_is_partly_in_the_socket_is_completed_first(nursery):
    async with connected(nursery) as pair:
        frame = encode_request(ECHO.code, 99, {"group": "g"}, b"first")
        await pair.client._stream.send(frame[:20])
        while not pair.peer.framer.pending_bytes:
            await trio.lowlevel.checkpoint()
        pair.servers.try_attach(pair.client)
        async with trio.open_nursery() as calls:
            calls.start_soon(check_echo, pair.client, b"second")
            for _ in range(10):
                await trio.lowlevel.checkpoint()
            await pair.client._stream.send(frame[20:])

        assert [b"first", b"second"] == pair.echo.bodies


async def test_a_tls_connection_can_be_attached(nursery, tmp_path):
    closed = trio.Event()
    async with connected(nursery, tls=ClientTls(settings_in(tmp_path))) as pair:
        pair.servers.try_attach(pair.client)
        pair.peer.on_close(closed.set)
        await check_echo(pair.client, b"secret")

        assert pair.peer.is_local
        assert pair.peer.tls is not None
    with trio.fail_after(60):
        await closed.wait()


async def test_only_the_clients_own_connection_is_attached(nursery):
    async with connected(nursery) as pair, connected(nursery) as other:
        other.peer.remote, other.peer.local = pair.client.socket_addresses()  # as by a balancer

        assert other.servers.try_attach(pair.client)
        assert not other.peer.is_local


async def test_a_connection_that_was_reset_is_not_attached(nursery):
    async with connected(nursery) as pair:
        pair.server.close(pair.peer, STOPPED)

        assert pair.servers.try_attach(pair.client)
        assert not pair.peer.is_local


async def test_attaching_waits_while_the_server_has_unsent_data(nursery):
    async with connected(nursery) as pair:
        pair.peer.request(ECHO)

        assert not pair.servers.try_attach(pair.client)


async def test_the_server_can_send_requests_and_sees_the_client_close(nursery):
    replied, closed = trio.Event(), trio.Event()
    async with connected(nursery, lambda client, frame: client.respond_nowait(frame)) as pair:
        pair.servers.try_attach(pair.client)
        pair.peer.on_close(closed.set)
        pair.peer.request(ECHO, on_reply=lambda _frame: replied.set())
        await replied.wait()
    with trio.fail_after(60):
        await closed.wait()


async def test_an_exception_in_the_client_closes_only_its_connection(nursery):
    async with connected(nursery, lambda _client, _frame: 1 / 0) as pair:
        pair.servers.try_attach(pair.client)
        with capture_logs() as lines:
            pair.peer.request(ECHO)
            await pair.client.wait_closed()
        with pytest.raises(ConnectionLost):
            await pair.client.call(ECHO)
        async with open_connection(*pair.server.addresses[0]) as other:
            await check_echo(other, b"still running")

    assert "remoting.local_client_failed" in [line["event"] for line in lines]
