"""Malformed frames, floods and exceeded limits close only the offending connection."""

import socket
from random import Random

import pytest
import trio.testing
from structlog.testing import capture_logs

from dledger_py.grpc import frames as f
from dledger_py.grpc.calls import GrpcStatus
from dledger_py.grpc.frames import ErrorCode
from dledger_py.runtime.descriptors import connection_budget
from tests.grpc.wire import (
    HELLO,
    block,
    data,
    end,
    frame,
    opening,
    prefixed,
    request,
    reset,
    serving,
    settings,
    window,
)

PING = frame(f.PING, 0, 0, b"12345678")
HELD = HELLO + opening(1, "/held")
UNFINISHED = HELLO + frame(f.HEADERS, 0, 1)
IDS = range(1, 400, 2)
INDEXED_4000_BYTES = b"\x40\1a\x7f\xa1\x1e" + b"v" * 4000


def headers(content, flags=0):
    return HELLO + frame(f.HEADERS, f.END_HEADERS | flags, 1, content)


BROKEN = {
    ErrorCode.PROTOCOL_ERROR: {
        "HTTP/1": b"GET / HTTP/1.1\r\n\r\n",
        "no SETTINGS first": f.PREFACE + PING,
        "even stream id": HELLO + opening(2),
        "lower stream id": HELLO + opening(3) + opening(1),
        "DATA of stream 0": HELLO + data(0, b"x"),
        "PING of a stream": HELD + frame(f.PING, 0, 1, bytes(8)),
        "DATA of an idle stream": HELLO + data(1, b"x"),
        "reset of an idle stream": HELLO + reset(1),
        "CONTINUATION alone": HELLO + frame(f.CONTINUATION, f.END_HEADERS, 1, block()),
        "CONTINUATION of another stream": UNFINISHED + frame(f.CONTINUATION, 0, 3),
        "a frame inside headers": UNFINISHED + PING,
        "padding of DATA": HELD + frame(f.DATA, f.PADDED, 1, b"\2x"),
        "padding of HEADERS": headers(b"", f.PADDED),
        "zero for the connection's window": HELLO + window(0, 0),
        "zero for a stream's window": HELD + window(1, 0),
        "PUSH_PROMISE": HELD + frame(f.PUSH_PROMISE, 0, 1, bytes(4)),
        "ENABLE_PUSH": HELLO + settings(ENABLE_PUSH=2),
        "MAX_FRAME_SIZE": HELLO + settings(MAX_FRAME_SIZE=1),
    },
    ErrorCode.FRAME_SIZE_ERROR: {
        "a large frame": HELD + frame(f.DATA, 0, 1, bytes(16_385))[:9],
        "short PING": HELLO + frame(f.PING, 0, 0, b"x"),
        "short SETTINGS": HELLO + frame(f.SETTINGS, 0, 0, b"x"),
        "short GOAWAY": HELLO + frame(f.GOAWAY, 0, 0, b"x"),
        "short reset": HELD + frame(f.RST_STREAM, 0, 1, b"x"),
        "short priority": headers(b"x", f.HAS_PRIORITY),
        "ACK with settings": HELLO + frame(f.SETTINGS, f.ACK, 0, bytes(6)),
    },
    ErrorCode.FLOW_CONTROL_ERROR: {
        "overflow of the connection's window": HELLO + window(0, 2**31 - 1),
        "overflow of a stream's window": HELD + window(1, 2**31 - 1),
        "overflow by SETTINGS": HELD + window(1, 1) + settings(INITIAL_WINDOW_SIZE=2**31 - 1),
        "INITIAL_WINDOW_SIZE": HELLO + settings(INITIAL_WINDOW_SIZE=2**31),
        "DATA beyond the window": HELD + data(1, bytes(65_536)),
    },
    ErrorCode.STREAM_CLOSED: {"DATA after the end": HELD + end(1) + data(1, b"x")},
    ErrorCode.COMPRESSION_ERROR: {
        "unknown index": headers(b"\xbe"),
        "table size above 4096": headers(b"\x3f\xe2\x1f" + block()),
        "table size after a header": headers(block() + b"\x20"),
        "headers that decode to over 64 KiB": headers(block() + INDEXED_4000_BYTES + b"\xbe" * 16),
    },
    ErrorCode.ENHANCE_YOUR_CALM: {
        "many CONTINUATIONs": UNFINISHED + frame(f.CONTINUATION, 0, 1) * 17,
        "large CONTINUATIONs": UNFINISHED + frame(f.CONTINUATION, 0, 1, bytes(14_000)) * 5,
        "flood of resets": HELLO + b"".join(opening(n) + reset(n) for n in IDS),
        "flood of refused calls": HELLO + b"".join(opening(n) for n in IDS),
        "flood of GETs": HELLO + b"".join(opening(n, extra={":method": "GET"}) for n in IDS),
        "flood of PINGs": HELLO + PING * 200,
        "flood of SETTINGS": HELLO + settings() * 200,
        "flood of WINDOW_UPDATEs": HELLO + window(0, 1) * 200,
        "flood of PRIORITY": HELLO + frame(f.PRIORITY, 0, 1, bytes(5)) * 200,
        "flood of empty DATA": HELD + frame(f.DATA, 0, 1) * 200,
        "flood of unknown frames": HELLO + frame(0x42, 0, 0) * 200,
    },
}


@pytest.mark.parametrize("code, case", [(code, case) for code in BROKEN for case in BROKEN[code]])
async def test_protocol_violation_closes_only_that_connection(code, case):
    async with serving(control_frames_max=100, control_frames_per_s=0, calls_max=10) as running:
        other = await running.connect(HELLO + opening(1))
        client = await running.connect(BROKEN[code][case])

        assert code == (await client.closed()).error_code
        await other.send(end(1))
        assert GrpcStatus.OK == await other.status(1)


async def test_corrupt_input_causes_no_server_error():
    random = Random(1)
    valid = HELLO + request(1) + opening(3, extra={"grpc-timeout": "1S"}) + window(3, 9) + reset(3)
    with capture_logs() as lines:
        async with serving() as running:
            for _ in range(150):
                damaged = bytearray(valid)
                for _ in range(2):
                    damaged[random.randrange(len(HELLO), len(valid))] = random.randrange(256)
                client = await running.connect(damaged)
                client.stream.socket.shutdown(trio.socket.SHUT_WR)
                await client.closed()

    assert [] == [line for line in lines if line["log_level"] == "error"]
    assert 0 < sum(line["log_level"] == "warning" for line in lines) < 40


async def test_pings_between_responses_slow_pings_and_late_resets_are_not_floods(mock_clock):
    async with serving(control_frames_max=5, control_frames_per_s=1) as running:
        client = await running.connect(HELLO + b"".join(opening(n) for n in IDS))
        for _ in range(10):
            await client.send(PING, window(0, 7))
            await client.check()
        for count in range(11, 21):
            mock_clock.jump(1)
            await client.send(PING)
            assert b"12345678" == (await client.wait_for(f.PING, count=count)).opaque_data
        await client.send(*map(reset, IDS))
        await client.check()


async def test_call_beyond_the_advertised_stream_limit_is_rejected():
    async with serving(calls_max=2) as running:
        client = await running.connect(HELLO + opening(1) + opening(3) + request(5))

        assert ErrorCode.REFUSED_STREAM == (await client.wait_for(f.RST_STREAM, 5)).error_code
        assert 2 == client.frames[0].settings[f.Setting.MAX_CONCURRENT_STREAMS]
        await client.send(reset(1))
        await client.check()


async def test_burst_of_calls_is_started_in_batches(monkeypatch):
    monkeypatch.setattr("dledger_py.grpc.server.READ_SLICE_S", 1e-4)
    first = frame(f.HEADERS, f.END_HEADERS, 1, b"\x83\x84\x5f\x10application/grpc")
    tiny = [frame(f.HEADERS, f.END_HEADERS, n, b"\x83\x84\xbe") for n in range(3, 2000, 2)]
    async with serving() as running:
        await running.connect(b"".join([HELLO, first, *tiny]))

        while (before := len(running.service.calls)) < 1000:
            await trio.lowlevel.checkpoint()
            assert len(running.service.calls) - before <= 512


async def test_thousands_of_empty_messages_do_not_delay_other_calls():
    async with serving() as running:
        client = await running.connect(HELLO + opening(1) + data(1, prefixed(b"") * 3000))
        await client.wait_for(f.DATA, 1)
        await client.check()

        assert len(client.seen(f.DATA, 1)) < 3000


async def hold(running, size, *, login=False):
    """Return a client that has sent all of a message except its last byte."""
    client = await running.connect(HELLO + opening(1, "/login" if login else "/echo"))
    await client.send(data(1, size.to_bytes(5)))
    await client.wait_for(f.WINDOW_UPDATE, 1)
    await client.send(data(1, bytes(size - 1)))
    return client


async def test_the_connection_with_the_most_inbound_bytes_is_closed_at_the_memory_limit():
    async with serving(memory_bytes=1_000_000) as running:
        largest, *others = [await hold(running, n) for n in (490_000, 200_000, 200_000, 200_000)]

        assert b"too much memory" in (await largest.closed()).additional_data
        for client in others:
            await client.check()
        assert 600_000 < running.server.budget.used_bytes < 700_000


@pytest.mark.parametrize(
    "sent",
    [b"".join(map(opening, IDS)), request(1, "/zeros", b"2000000")],
    ids=["calls", "answers"],
)
async def test_open_calls_and_unsent_responses_count_towards_the_memory_limit(sent):
    async with serving(memory_bytes=1_000_000) as running:
        client = await running.connect(HELLO + sent)

        assert b"too much memory" in (await client.closed()).additional_data


async def test_a_client_that_does_not_read_blocks_the_sender():
    async with serving(memory_bytes=16 << 20) as running:
        wide = settings(INITIAL_WINDOW_SIZE=1 << 30) + window(0, 1 << 30)
        client = await running.connect(HELLO + wide + request(1, "/endless"))
        await client.wait_for(f.DATA, 1)
        await trio.testing.wait_all_tasks_blocked()

        assert 0 < running.server.budget.used_bytes < 400_000
        await (await running.connect()).check()


async def test_unauthenticated_connections_share_a_small_memory_budget():
    async with serving(authenticates=True, unauthenticated_bytes_max=100_000) as running:
        user = await hold(running, 200_000, login=True)
        unknown = await hold(running, 200_000)

        assert b"unauthenticated" in (await unknown.closed()).additional_data
        await user.check()


@pytest.mark.parametrize(
    "limit",
    [{"handshakes_max": 3}, {"unauthenticated_max": 3}, {"connections_max": 4}, {}],
    ids=str,
)
async def test_address_with_the_most_pending_connections_loses_one_at_the_limit(limit, mock_clock):
    connection_budget().limit = None if limit else 4
    async with serving(authenticates=True, **limit) as running:
        user = await running.connect()
        await user.check("/login")
        slow = await running.connect(b"", source="127.0.0.2")
        reserve = 1 if "connections_max" in limit else 0
        flood = [await running.connect(b"") for _ in range(3 + reserve)]

        await flood[0].closed()
        await slow.send(HELLO)
        await slow.check()
        await user.check()


async def test_connection_beyond_the_limit_does_not_evict_an_established_connection():
    async with serving(connections_max=1) as running:
        first = await running.connect()
        await first.check()

        assert None is await (await running.connect()).closed()
        await first.check()


@pytest.mark.parametrize("sent", [b"", b"\x16\3", f.PREFACE[:5], f.PREFACE])
async def test_the_handshake_has_a_deadline(sent, mock_clock, tmp_path):
    async with serving(file=tmp_path / "own.pem") as running:
        slow, other = await running.connect(sent), await running.connect()
        await other.check()
        mock_clock.jump(10)

        await slow.closed()
        await other.check()


async def test_authentication_has_a_deadline(mock_clock):
    async with serving(authenticates=True, unauthenticated_timeout_s=5) as running:
        unknown, user = await running.connect(HELD), await running.connect()
        await unknown.check()
        await user.check("/login")
        mock_clock.jump(5)

        assert (
            b"the client did not authenticate in time" == (await unknown.closed()).additional_data
        )
        await user.check()


async def test_the_kernel_probes_a_connection_once_the_service_asks_for_it():
    async with serving() as running:
        await (await running.connect(HELLO + opening(1))).check()
        (transport,) = running.server._transports.values()
        assert not transport.socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)

        running.service.calls[0].probe_peer()

        assert transport.socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


async def test_idle_and_dead_connections_are_closed_unless_they_respond_to_pings(mock_clock):
    async with serving(idle_timeout_s=5, keepalive_s=5) as running:
        idle, dead, alive = [await running.connect(sent) for sent in (HELLO, HELD, HELD)]
        for client in (idle, dead, alive):
            await client.check()
        mock_clock.jump(5)
        assert ErrorCode.NO_ERROR == (await idle.closed()).error_code

        await alive.wait_for(f.PING)
        await alive.send(frame(f.PING, f.ACK, 0, bytes(8)), PING)
        await alive.wait_for(f.PING, count=2)
        mock_clock.jump(5)
        assert b"the client did not respond to a PING" == (await dead.closed()).additional_data
        await alive.check()
