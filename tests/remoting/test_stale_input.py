"""Tests that a server refuses the requests that waited through a freeze, and no others."""

import socket
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
import trio

from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import open_connection
from dledger_py.remoting import stale_input
from dledger_py.remoting.commands.offsets import GetMaxOffset
from dledger_py.remoting.connections import ACCEPTS_MAX
from dledger_py.remoting.local_socket import LocalServers
from dledger_py.runtime.freezes import FREEZE_S, FreezeWatch
from dledger_py.runtime.host import RealHost
from tests.polling import wait_until
from tests.remoting.echo_server import Client, ask, serving


class ManualHost(RealHost):
    """A host whose clock for freezes moves only when the test says so."""

    now_s = 0.0
    skipped_ns = 0

    def monotonic_s(self):
        return self.now_s

    def monotonic_ns(self):
        return RealHost.monotonic_ns() + self.skipped_ns

    def freeze(self):
        self.now_s += FREEZE_S
        self.skipped_ns += int(FREEZE_S * 1e9)


@asynccontextmanager
async def freezable():
    host = ManualHost()
    watch = FreezeWatch(host.monotonic_s, lambda: served.server.refuse_waiting_requests())
    async with serving(host=host, freezes=watch) as served:
        client = await served.connect()
        await client.works()
        served.handler.requests = 0
        yield served, client, host


def send_nowait(client, data):
    """Send what fits in the kernel's buffers without running the server, and return its size."""
    with socket.socket(fileno=socket.dup(client.stream.socket.fileno())) as sock:
        return sock.send(data, socket.MSG_DONTWAIT)


async def codes(client, count=1):
    return [frame.code for frame in await client.receive_frames(count)]


async def test_waiting_requests_are_refused_and_an_immediate_retry_is_served():
    async with freezable() as (served, client, host):
        idle = await served.connect()
        await idle.works()
        send_nowait(client, ask(1) + ask(2, one_way=True) + ask(3))
        host.freeze()

        assert [14, 14] == await codes(client, 2)
        assert 1 == served.handler.requests
        await client.works()
        await idle.works()


async def test_requests_in_the_accept_queue_are_refused():
    async with freezable() as (served, _, host):
        for _ in range(ACCEPTS_MAX + 10):
            sock = socket.create_connection(served.server.addresses[0])
            sock.sendall(ask(1))
            served.clients.append(Client(trio.SocketStream(trio.socket.from_stdlib_socket(sock))))
        host.freeze()

        assert {14} == {(await codes(client))[0] for client in served.clients[1:]}
        await (await served.connect()).works()


async def test_a_request_whose_beginning_waited_is_refused():
    async with freezable() as (served, client, host):
        size = served.server.statistics().received_bytes + send_nowait(client, ask(1)[:10])
        host.freeze()
        await wait_until(lambda: served.server.statistics().received_bytes == size)
        await client.send(ask(1)[10:])

        assert [14] == await codes(client)


async def test_requests_that_were_read_before_the_freeze_are_refused():
    async with freezable() as (served, client, host):
        served.handler.on_request = host.freeze
        await client.send(ask(1), ask(2), ask(3))

        assert [0, 14, 14] == await codes(client, 3)


@pytest.mark.parametrize("falls_silent", [True, False])
async def test_requests_that_did_not_fit_in_the_buffers_are_refused(falls_silent):
    async with freezable() as (served, client, host):
        (peer,) = served.server.established()
        request = ask(1, body=bytes(50_000))
        backlog = request * 400
        size = send_nowait(client, backlog)
        assert size < len(backlog)
        host.freeze()
        await client.send(backlog[size:])
        assert {14} == set(await codes(client, 400))
        await client.send(request)  # This request was still on its way.
        assert [14] == await codes(client)

        if falls_silent:
            host.now_s += 2 * stale_input.SILENCE_S
            await wait_until(lambda: not peer.is_stale)
            await client.works()
        else:
            for _ in range(round(stale_input.STALE_S_MAX / 0.125)):
                host.now_s += 0.125
                served.server._freezes.check()
                await client.send(ask(1))
                if host.now_s < FREEZE_S + stale_input.STALE_S_MAX:
                    assert [14] == await codes(client)
            await client.wait_closed()
            assert 0 == served.handler.requests


async def test_requests_from_a_client_in_the_same_process_are_refused():
    request = GetMaxOffset(topic="T", queue_id=7)
    async with (
        freezable() as (served, _, host),
        open_connection(*served.server.addresses[0]) as client,
    ):
        await client.call(request)
        assert LocalServers([SimpleNamespace(server=served.server)]).try_attach(client)
        host.freeze()
        with pytest.raises(ResponseError, match="was frozen"):
            await client.call(request)

        assert 7 == (await client.call(request)).header.offset
