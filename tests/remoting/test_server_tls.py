"""TLS on the clients' port, and the limits for connections that have proved nothing yet."""

import os
import socket
import ssl
from contextlib import suppress
from itertools import cycle

import pytest
import trio
import trustme
from structlog.testing import capture_logs

from dledger_py.remoting import log_limit
from dledger_py.remoting.accepted_tls import AcceptedTls
from dledger_py.remoting.commands.queries import ViewMessage
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.server import ServerLimits
from dledger_py.remoting.wire.frame import BINARY, JSON, Framer, encode_request
from dledger_py.runtime import certificates
from dledger_py.runtime.client_tls import ClientTls
from dledger_py.runtime.descriptors import connection_budget
from dledger_py.runtime.host import RealHost
from tests.remoting.test_server import SEND_FIELDS, Client, ask, complete, serving, until
from tests.runtime.test_client_tls import settings_in
from tests.runtime.test_tls import CA

TLS_1_2, TLS_1_3 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3
OTHER_CA = trustme.CA()
OTHER_ADDRESS = "127.0.0.2"


class HeldHost(RealHost):
    """A machine on which the test moves the clock of deadlines, and can hold the thread back."""

    def __init__(self):
        super().__init__()
        self.now_s = 0.0
        self.thread = trio.Lock()
        self.steps = []

    def monotonic_s(self):
        return self.now_s

    async def run_in_thread(self, fn, *args, **how):
        if fn.__name__ == "_compute":
            with suppress(OSError):
                self.steps += [each.tls._socket.getpeername()[0] for each in args[0]]
            async with self.thread:
                pass
        return await trio.to_thread.run_sync(fn, *args, **how)


@pytest.fixture
def host():
    return HeldHost()


@pytest.fixture
def serve(tmp_path, host):
    def serve(limits=None, **settings):
        return serving(limits, tls=ClientTls(settings_in(tmp_path, **settings)), host=host)

    return serve


def trusting(ca=CA, *, version=TLS_1_3, signed_by=None):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.maximum_version = version
    context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    ca.configure_trust(context)
    if signed_by:
        signed_by.issue_cert("client").configure_cert(context)
    return context


async def plain(served, source="127.0.0.1"):
    """A connection that the server has accepted."""
    before = served.server.statistics().accepted
    client = Client(await trio.open_tcp_stream(*served.server.addresses[0], local_address=source))
    served.clients.append(client)
    await until(lambda: served.server.statistics().accepted > before)
    return client


def encrypted(client, context=None):
    return Client(trio.SSLStream(client.stream, context or trusting(), server_hostname="127.0.0.1"))


async def authenticate(served, client):
    await client.say(encode_request(DeleteTopic.code, 1, {"topic": "T"}))
    await client.hear()
    served.handler.connections[-1].mark_authenticated()


async def shaken_but_for_the_last_step(client):
    """The client's TLS, and its buffers: the test decides what is sent together."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = trusting().wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    while True:
        with suppress(ssl.SSLWantReadError):
            tls.do_handshake()
            return tls, incoming, outgoing
        await client.say(outgoing.read())
        incoming.write(await client.stream.receive_some())


def reasons(logs):
    return [each["reason"] for each in logs if each["log_level"] == "warning" and "reason" in each]


@pytest.mark.parametrize("version", [TLS_1_2, TLS_1_3])
async def test_one_port_serves_tls_and_plain_text(serve, version):
    async with serve(mode="permissive") as served:
        await encrypted(await plain(served), trusting(version=version)).works()
        await (await plain(served)).works()


@pytest.mark.parametrize("version", [TLS_1_2, TLS_1_3])
async def test_a_handshake_goes_on_when_a_full_socket_has_room_again(serve, version, monkeypatch):
    push, full = AcceptedTls.push, cycle([True, False])

    def every_other_time(tls):
        if next(full):
            raise BlockingIOError
        push(tls)

    monkeypatch.setattr(AcceptedTls, "push", every_other_time)
    async with serve() as served:
        await encrypted(await plain(served), trusting(version=version)).works()


async def test_a_server_that_only_connects_with_tls_does_not_serve_it(serve):
    async with serve(mode="disabled", connect=True) as served:
        with pytest.raises(trio.BrokenResourceError):
            await encrypted(await plain(served)).works()


@pytest.mark.parametrize(("serialization", "size"), [(JSON, 4 << 20), (BINARY, 0)])
async def test_enforcing_tells_a_plain_client_why_it_is_not_served(serve, serialization, size):
    async with serve() as served:
        client = await plain(served)
        await client.say(ask(5, body=bytes(size), serialization=serialization), ask(6))
        (answer,) = await client.hear()
        await client.hear_end()

    assert (16, 5, 0) == (answer.code, answer.opaque, served.handler.requests)
    assert "only TLS" in answer.remark


@pytest.mark.parametrize(
    "content",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        bytes(8),
        b"\x16\x03\x01\x00\x04\xff\x00\x00\x00",
        (b"\x16\x03\x01\x40\x00" + b"\x01\x02\x00\x00" * 4096) * 5,
    ],
    ids=["http", "no_header", "no_hello", "huge_hello"],
)
async def test_other_first_bytes_close_only_their_connection(serve, content):
    async with serve() as served:
        client = await plain(served)
        await client.say(content)
        await client.hear_end()
        await encrypted(await plain(served)).works()


@pytest.mark.parametrize(
    ("asked", "signed_by", "alert"),
    [
        ("required", CA, None),
        ("required", None, "CERTIFICATE_REQUIRED"),
        ("optional", None, None),
        ("optional", OTHER_CA, "UNKNOWN_CA"),
        ("none", OTHER_CA, None),
    ],
)
async def test_client_certificates_are_verified_if_asked_for(serve, asked, signed_by, alert):
    async with serve(client_certificates=asked) as served:
        client = encrypted(await plain(served), trusting(signed_by=signed_by))
        if alert is None:
            await client.works()
        else:
            with pytest.raises(trio.BrokenResourceError) as raised:
                await client.hear()
            assert alert in str(raised.value.__cause__)


async def test_a_replaced_certificate_is_used_and_connections_stay(serve, tmp_path, monkeypatch):
    monkeypatch.setattr(certificates, "CHECK_INTERVAL_S", 0.01)
    async with serve() as served:
        old = encrypted(await plain(served))
        await old.works()
        settings_in(tmp_path, issuer=OTHER_CA)
        with trio.fail_after(20):
            while True:
                with suppress(trio.BrokenResourceError):
                    await encrypted(await plain(served), trusting(OTHER_CA)).works()
                    break
        await old.works()


@pytest.mark.parametrize("end", ["close_notify", "shutdown", "forged_record"])
async def test_a_request_in_one_packet_with_handshake_and_end_is_served(serve, end):
    async with serve() as served:
        client = await plain(served)
        tls, incoming, outgoing = await shaken_but_for_the_last_step(client)
        tls.write(ask(3))
        if end == "close_notify":
            with suppress(ssl.SSLWantReadError):
                tls.unwrap()
        elif end == "forged_record":
            outgoing.write(b"\x17\x03\x03\x00\x20" + bytes(32))
        await client.say(outgoing.read())
        if end == "shutdown":
            await client.stream.send_eof()
        with trio.fail_after(20):
            async for content in client.stream:
                incoming.write(content)

    assert 1 == served.handler.requests
    if end != "forged_record":
        assert [3] == [each.opaque for each in Framer().feed(tls.read())]
        with suppress(ssl.SSLZeroReturnError):
            assert b"" == tls.read()  # without a close_notify it wants more


async def test_a_paused_connection_loses_no_request(serve):
    async with serve(ServerLimits(unanswered_max=2)) as served, trio.open_nursery() as nursery:
        client = encrypted(await plain(served))
        sends = [encode_request(310, n, SEND_FIELDS, bytes(30_000)) for n in range(40)]
        nursery.start_soon(client.say, *sends)
        await until(lambda: served.server.statistics().paused)
        for _ in sends:
            await until(lambda: served.handler.waiting)
            complete(served.handler.waiting.pop(0))

        assert list(range(40)) == [each.opaque for each in await client.hear(40)]


async def test_answers_for_a_slow_reader_are_counted_with_their_encrypted_copy(serve):
    async with serve() as served:
        client = encrypted(await plain(served))
        await authenticate(served, client)
        (connection,) = served.handler.connections
        connection.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 100_000)
        fields = {"offset": "1000000"}
        await client.say(*(encode_request(ViewMessage.code, n, fields) for n in range(8)))
        await until(lambda: connection.blocked)

        assert served.server.budget.used_bytes > connection.out_bytes
        assert [bytes(1_000_000)] * 8 == [each.body for each in await client.hear(8)]
        assert 0 == served.server.budget.used_bytes


async def test_handshakes_delay_no_request_and_addresses_take_turns(serve, host):
    async with serve() as served:
        neighbour = encrypted(await plain(served))
        await neighbour.works()
        host.steps.clear()
        async with trio.open_nursery() as nursery, host.thread:
            for source in ["127.0.0.1"] * 5 + [OTHER_ADDRESS]:
                nursery.start_soon(encrypted(await plain(served, source)).works)
                await until(lambda: host.steps)
            connections = served.server._connections.values()
            await until(lambda: sum(each.paused for each in connections) == 6)
            await neighbour.works()

    assert host.steps.index(OTHER_ADDRESS) <= 2


async def test_a_flood_of_handshakes_displaces_its_own_even_from_the_thread(serve, host):
    async with serve(ServerLimits(handshakes_max=3)) as served:
        early = await plain(served, OTHER_ADDRESS)
        async with host.thread:
            for _ in range(6):
                await (await plain(served)).say(b"\x16")
                await until(lambda: host.steps)

        assert 3 == served.connections()
        await encrypted(await plain(served)).works()
        await encrypted(early).works()


async def test_a_handshake_has_a_deadline_and_a_silent_plain_client_has_none(serve, host):
    async with serve(mode="permissive") as served:
        silent, late, done = [await plain(served) for _ in range(3)]
        await shaken_but_for_the_last_step(late)
        done = encrypted(done)
        await done.works()
        host.now_s += ServerLimits().handshake_timeout_s
        await late.hear_end()
        await silent.works()
        await done.works()


async def test_refusals_are_logged_a_few_times_a_minute(serve, host):
    async def refused(source):
        client = await plain(served, source)
        await client.say(bytes(8))
        await client.hear_end()

    async with serve() as served:
        with capture_logs() as logs:
            for source in ["127.0.0.1"] * 10 + [OTHER_ADDRESS]:
                await refused(source)
            host.now_s += log_limit.PERIOD_S
            served.server._close_overdue()
            await refused("127.0.0.1")

    assert ["the client did not use TLS, but tls.mode is enforcing"] * 5 == reasons(logs)
    assert [7] == [each["closed_connections"] for each in logs if "closed_connections" in each]


@pytest.mark.parametrize("limit", [{"unauthenticated_max": 3}, {"connections_max": 4}, {}])
async def test_a_flood_of_unauthenticated_connections_locks_no_client_out(limit):
    connection_budget().limit = None if limit else 4
    async with serving(ServerLimits(**limit), authenticates=True) as served:
        known = await plain(served)
        await authenticate(served, known)
        early = await plain(served, OTHER_ADDRESS)
        *_, newest = [await plain(served) for _ in range(8)]

        assert 4 == served.connections()
        for client in (known, early, newest):
            await client.works()


async def test_unsigned_requests_do_not_extend_the_deadline(host):
    async with serving(authenticates=True, host=host) as served:
        known, unknown = await plain(served), await plain(served)
        await authenticate(served, known)
        host.now_s += ServerLimits().unauthenticated_timeout_s - 1
        await unknown.say(ask(1, body=bytes(1 << 20)))
        await unknown.hear()
        host.now_s += 1
        served.server._close_overdue()
        await unknown.hear_end()
        await known.works()


async def test_a_large_first_frame_displaces_stalled_ones():
    frame = ask(1, body=os.urandom(4 << 20))
    limits = ServerLimits(unauthenticated_bytes_max=6 << 20)
    async with serving(limits, authenticates=True) as served:
        silent, known, new, stalled = [await plain(served) for _ in range(4)]
        await authenticate(served, known)
        await known.say(frame[:-1])
        await stalled.say(frame[:-1])
        await until(lambda: served.server.budget.used_bytes == 2 * (len(frame) - 1))
        await new.say(frame)
        await new.hear()
        await stalled.hear_end()
        await known.say(frame[-1:])
        await known.hear()
        await silent.works()


async def test_a_connection_that_ends_inside_a_frame_leaves_nothing_in_the_budget():
    async with serving() as served:
        client = await plain(served)
        await client.say(ask(1, body=bytes(100_000))[:-1])
        await client.stream.aclose()
        await until(lambda: not served.connections())

        assert 0 == served.server.budget.used_bytes
