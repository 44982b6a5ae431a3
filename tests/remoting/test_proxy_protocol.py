"""Tests for the PROXY protocol on a remoting port, with and without TLS."""

import socket
import struct
from contextlib import asynccontextmanager

import pytest
from structlog.testing import capture_logs

from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.log_limit import LINES_PER_ADDRESS_MAX
from dledger_py.remoting.server import ServerLimits
from dledger_py.remoting.wire.frame import encode_request
from dledger_py.remoting.wire.message import pack_host
from dledger_py.remoting.wire.proxy_header import UNEXPECTED_HEADER
from dledger_py.runtime.client_tls import ClientTls
from tests.polling import wait_until
from tests.remoting.echo_server import ask, has_unread, serving
from tests.remoting.proxy_headers import BALANCER, CLIENT, CLOUD_EXTENSIONS, LOCAL, raw_v2, v1, v2
from tests.remoting.tls_clients import (
    OTHER_ADDRESS,
    PausableHost,
    encrypted,
    plain,
    reasons,
    start_handshake,
)
from tests.runtime.certificates import settings_in

# The handler for this request records the connection.
IDENTIFY = encode_request(DeleteTopic.code, 1, {"topic": "T"})
OTHER_CLIENT = ("192.0.2.8", 4711)


@pytest.fixture(params=["disabled", "permissive", "enforcing"])
def mode(request):
    return request.param


@pytest.fixture
def host():
    return PausableHost()


@pytest.fixture
def serve(tmp_path, mode, host):
    @asynccontextmanager
    async def serve(limits=None, trusted=("127.0.0.1",), **more):
        tls = None if mode == "disabled" else ClientTls(settings_in(tmp_path, mode=mode))
        async with serving(
            limits, tls=tls, host=host, proxy_protocol_from=trusted, **more
        ) as served:
            yield served

    return serve


@pytest.fixture
def identify(mode):
    async def identify(served, client):
        """Return the connection as handlers see it."""
        client = client if mode == "disabled" else encrypted(client)
        await client.send(IDENTIFY)
        await client.receive_frames()
        return served.handler.connections[-1]

    return identify


async def starting_with(served, *packets, source="127.0.0.1"):
    """Open a connection and let the server read these packets from it, one at a time."""
    client = await plain(served, source)
    connection = max(served.server._connections.values(), key=lambda connection: connection.id)
    for packet in packets:
        await client.send(packet)
        await wait_until(
            lambda: connection.closed or not has_unread(connection.socket), interval_s=0
        )
    return client


async def test_handlers_see_the_addresses_in_the_header(serve, identify):
    async with serve() as served:
        for header in (v1(), v2(), v2(extensions=CLOUD_EXTENSIONS)):
            for packets in ([header], [bytes([byte]) for byte in header]):
                connection = await identify(served, await starting_with(served, *packets))

                assert (CLIENT, BALANCER) == (connection.remote, connection.local)
                assert pack_host(*CLIENT) == connection.packed_remote


async def test_a_connection_that_names_no_client_keeps_its_own_address(serve, identify):
    async with serve() as served:
        for packets in ([], [LOCAL], [b"PROXY UNKNOWN\r\n"]):
            client = await starting_with(served, *packets)
            assert client.stream.socket.getsockname() == (await identify(served, client)).remote
        stranger = await plain(served, OTHER_ADDRESS)
        assert OTHER_ADDRESS == (await identify(served, stranger)).remote[0]


async def test_data_in_the_same_packet_as_the_header_is_served(serve, mode):
    async with serve() as served:
        for header in (v1(), v2()):
            client = await plain(served)
            await client.send(header, ask(1))
            (response,) = await client.receive_frames()

            assert (16 if mode == "enforcing" else 0) == response.code


async def test_plain_text_is_admitted_by_the_address_of_the_client_and_not_the_balancer(tmp_path):
    for admitted, codes in ((CLIENT[0], [0, 16, 16]), ("127.0.0.0/8", [16, 0, 0])):
        tls = ClientTls(settings_in(tmp_path, plain_text_from=(admitted,)))
        async with serving(None, tls=tls, proxy_protocol_from=["127.0.0.1"]) as served:
            ways = ((v2(), "127.0.0.1"), (b"", "127.0.0.1"), (b"", OTHER_ADDRESS))
            for (header, source), code in zip(ways, codes, strict=True):
                client = await plain(served, source)
                await client.send(header, ask(1))

                assert [code] == [response.code for response in await client.receive_frames()]


async def test_an_ipv4_balancer_is_trusted_on_a_port_that_listens_on_ipv6():
    listen = (("::ffff:127.0.0.1", 0),)
    async with serving(None, listen, proxy_protocol_from=["127.0.0.1"]) as served:
        client = await served.connect()
        await client.send(v2(), IDENTIFY)
        await client.receive_frames()

        assert CLIENT == served.handler.connections[-1].remote


@pytest.mark.parametrize("trusted", [(), ("127.0.0.1",)])
async def test_header_from_an_untrusted_address_is_rejected_with_limited_logging(serve, trusted):
    async with serve(trusted=trusted) as served:
        with capture_logs() as logs:
            for header in 3 * [v1(), v2()]:
                client = await starting_with(served, header + IDENTIFY, source=OTHER_ADDRESS)
                await client.wait_closed()

        assert LINES_PER_ADDRESS_MAX * [UNEXPECTED_HEADER] == reasons(logs)
        assert "proxy_protocol_from" in UNEXPECTED_HEADER
        assert not served.handler.connections


async def test_second_header_is_rejected_even_if_the_first_names_a_trusted_address(serve):
    async with serve() as served:
        with capture_logs() as logs:
            for headers in (v2() + v1(), v1(("127.0.0.1", 1)) + v2(), LOCAL + v2()):
                await (await starting_with(served, headers + IDENTIFY)).wait_closed()

        assert 3 * [UNEXPECTED_HEADER] == reasons(logs)
        assert "192.0.2.7:4711" == next(line["peer"] for line in logs if "reason" in line)
        assert not served.handler.connections


async def test_a_bad_header_closes_the_connection_immediately(serve):
    async with serve() as served:
        for packets, reason in (
            ([b"PROXY TCP4 nonsense\r\n"], "two addresses and two ports"),
            ([b"PROXY ", 200 * b"x"], "does not end"),
            ([raw_v2(0x21, 0x11, bytes(60_000))[:16]], "longer than"),
            ([b"PR", IDENTIFY], "neither a PROXY protocol header nor a frame"),
        ):
            with capture_logs() as logs:
                await (await starting_with(served, *packets)).wait_closed()

            (logged,) = reasons(logs)
            assert reason in logged


async def test_slow_header_times_out_but_a_silent_client_only_if_tls_is_enforced(serve, host, mode):
    async with serve() as served:
        await starting_with(served)
        await starting_with(served, v2()[:5], v2()[5:])
        slow = await starting_with(served, v2()[:5])
        host.now_s += ServerLimits().handshake_timeout_s
        with capture_logs() as logs:
            served.server._close_overdue()
        await slow.wait_closed()

        silent = 2 * ["timed out waiting for the TLS handshake"] if mode == "enforcing" else []
        assert [*silent, "timed out waiting for a complete PROXY protocol header"] == reasons(logs)


async def test_incomplete_headers_are_limited_in_number(serve):
    async with serve(ServerLimits(handshakes_max=2)) as served:
        oldest, *_ = [await starting_with(served, b"PROXY ") for _ in range(3)]
        await oldest.wait_closed()

        assert 2 == served.connections()


async def test_flood_through_the_balancer_evicts_only_that_clients_connections(serve, identify):
    limits = ServerLimits(unauthenticated_max=4, handshakes_max=4)
    async with serve(limits, authenticates=True) as served:
        early = await starting_with(served, v2())
        for _ in range(8):
            await starting_with(served, v2(OTHER_CLIENT))

        assert 4 == served.connections()
        assert CLIENT == (await identify(served, early)).remote


async def test_health_checks_are_logged_only_at_the_debug_level(serve):
    async with serve(authenticates=True) as served:
        with capture_logs() as logs:
            for packets in ([], [LOCAL], [v1()]):
                for resets in (False, True):
                    sock = (await starting_with(served, *packets)).stream.socket
                    sock.setsockopt(
                        socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0)
                    )
                    sock.close()
            await wait_until(lambda: not served.connections(), interval_s=0)

        assert {"debug"} == {line["log_level"] for line in logs}


@pytest.mark.parametrize("mode", ["enforcing"])
async def test_abandoned_handshake_logs_a_warning_unless_it_came_from_the_balancer(serve):
    async with serve() as served:
        with capture_logs() as logs:
            for header in (LOCAL, v2()):
                client = await starting_with(served, header)
                await start_handshake(client)
                await client.stream.aclose()
            await wait_until(lambda: not served.connections(), interval_s=0)

        assert ["TLS: the client disconnected during the handshake"] == reasons(logs)
