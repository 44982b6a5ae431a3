"""Tests for the PROXY protocol on the gRPC port, with and without TLS."""

import socket
from contextlib import ExitStack, asynccontextmanager

import pytest
import trio
import trustme
from structlog.testing import capture_logs

from dledger_py.grpc.limits import GrpcLimits
from dledger_py.grpc.server import GrpcServer
from dledger_py.grpc.tls import TlsAcceptor
from dledger_py.remoting.wire.proxy_header import UNEXPECTED_HEADER
from dledger_py.runtime.client_tls import ClientTls, TlsSettings
from tests.grpc.certificates import issue
from tests.grpc.wire import HELLO, Client, Echo, Running, any_certificate
from tests.polling import wait_until
from tests.remoting.echo_server import has_unread
from tests.remoting.proxy_headers import CLIENT, LOCAL, v1, v2
from tests.remoting.tls_clients import OTHER_ADDRESS, reasons


@asynccontextmanager
async def serving(tls=None, **limits):
    service = Echo()
    server = GrpcServer(
        service,
        TlsAcceptor(tls, None),
        GrpcLimits(**limits),
        authenticates=True,
        proxy_protocol_from=["127.0.0.1"],
    )
    with socket.create_server(("127.0.0.1", 0)) as listener, ExitStack() as sockets:
        running = Running(listener.getsockname()[1], sockets, service, server)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.run, listener, running.stop)
            with trio.fail_after(60):
                yield running
            nursery.cancel_scope.cancel()


async def starting_with(running, *packets):
    """Open a connection and let the server read these packets from it, one at a time."""
    transports = running.server._transports
    known = set(transports)
    client = await running.connect(b"")
    await wait_until(lambda: set(transports) - known, interval_s=0)
    sock = list(transports.values())[-1].socket
    for packet in packets:
        await client.send(packet)
        await wait_until(lambda: not has_unread(sock), interval_s=0)
    return client


async def seen_as(running, client):
    await client.check()
    return running.service.calls[-1].remote


async def test_calls_see_the_client_address_from_the_proxy_header():
    async with serving() as running:
        for header in (v1(), v2()):
            for packets in ([header + HELLO], [bytes([byte]) for byte in header + HELLO]):
                assert CLIENT == await seen_as(running, await starting_with(running, *packets))


async def test_the_preface_is_not_mistaken_for_a_header_however_it_is_split():
    async with serving() as running:
        for packets in ([HELLO], [b"P", b"R", HELLO[2:]], [LOCAL, b"PR" + HELLO[2:]]):
            client = await starting_with(running, *packets)
            assert client.stream.socket.getsockname() == await seen_as(running, client)


@pytest.mark.parametrize("mode", ["permissive", "enforcing"])
async def test_proxy_header_precedes_the_tls_handshake(tmp_path, mode):
    tls = ClientTls(TlsSettings(mode=mode, **issue(trustme.CA(), tmp_path)))
    async with serving(tls) as running:
        stream = (await running.connect(v2())).stream
        client = Client(trio.SSLStream(stream, any_certificate(), https_compatible=True))
        await client.send(HELLO)

        assert CLIENT == await seen_as(running, client)


async def test_plain_text_is_admitted_by_the_address_of_the_client_and_not_the_balancer(tmp_path):
    files = issue(trustme.CA(), tmp_path)
    tls = ClientTls(TlsSettings(mode="enforcing", plain_text_from=(CLIENT[0],), **files))
    async with serving(tls) as running:
        assert CLIENT == await seen_as(running, await starting_with(running, v2() + HELLO))
        with capture_logs() as logs:
            await (await running.connect(HELLO)).closed()

    assert ["TLS: the client did not use TLS, but tls.mode is enforcing"] == reasons(logs)


async def test_untrusted_repeated_and_malformed_proxy_headers_are_rejected():
    async with serving() as running:
        for start, source, reason in (
            (v1(), OTHER_ADDRESS, UNEXPECTED_HEADER),
            (v2(), OTHER_ADDRESS, UNEXPECTED_HEADER),
            (v2() + v1(), "127.0.0.1", UNEXPECTED_HEADER),
            (b"PROXY TCP4\r\n", "127.0.0.1", "malformed PROXY protocol header"),
        ):
            with capture_logs() as logs:
                await (await running.connect(start + HELLO, source=source)).closed()

            (logged,) = reasons(logs)
            assert reason in logged


async def test_slow_proxy_header_is_subject_to_the_handshake_deadline(monkeypatch):
    monkeypatch.setattr("dledger_py.grpc.server.SWEEP_INTERVAL_S", 0.01)
    async with serving(handshake_timeout_s=0.02) as running:
        with capture_logs() as logs:
            await (await running.connect(v2()[:20])).closed()

        assert ["the handshake timed out"] == reasons(logs)


@pytest.mark.parametrize("limit", ["handshakes_max", "unauthenticated_max"])
async def test_flood_through_the_balancer_evicts_only_that_clients_connections(limit):
    async with serving(**{limit: 4}) as running:
        early = await starting_with(running, v2())
        for _ in range(8):
            await starting_with(running, v2(("192.0.2.8", 4711)))
        await early.send(HELLO)

        assert 4 == len(running.server._transports)
        assert CLIENT == await seen_as(running, early)


async def test_health_checks_are_logged_only_at_the_debug_level():
    async with serving() as running:
        with capture_logs() as logs:
            for packets in ([], [LOCAL], [v1()]):
                await (await starting_with(running, *packets)).stream.aclose()
            await wait_until(lambda: not running.server._transports, interval_s=0)

        assert {"debug"} == {line["log_level"] for line in logs}
