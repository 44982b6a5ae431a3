"""Tests for calls from well-behaved clients: messages, statuses, deadlines, flow control and
shutdown.
"""

from random import Random
from urllib.parse import unquote

import h2.connection
import h2.events
import pytest
import trio

from dledger_py.grpc import frames as f
from dledger_py.grpc.calls import GrpcError, GrpcStatus
from dledger_py.grpc.headers import parse_timeout_s
from tests.grpc.wire import (
    HELLO,
    any_certificate,
    block,
    data,
    end,
    fields,
    frame,
    opening,
    prefixed,
    request,
    reset,
    serving,
    settings,
    window,
)


@pytest.mark.parametrize("tls", [False, True])
async def test_h2_exchanges_messages_of_all_sizes_on_parallel_streams(tls, tmp_path):
    sizes = (0, 1, 65_530, 65_531, 1 << 20, 40_000, 40_000, 2 << 20, 7)
    sent = b"".join(prefixed(Random(size).randbytes(size)) for size in sizes)
    unsent = {stream: memoryview(sent) for stream in (1, 3, 5)}
    echoed, trailers = {stream: bytearray() for stream in unsent}, []
    peer = h2.connection.H2Connection()
    peer.initiate_connection()
    peer.update_settings({f.Setting.HEADER_TABLE_SIZE: 0})
    for stream in unsent:
        peer.send_headers(stream, list(fields("/echo").items()))
    async with serving(file=tmp_path / "own.pem", memory_bytes=16 << 20) as running:
        client = await running.connect(b"", tls=tls and any_certificate())
        while len(trailers) < 3:
            for stream, rest in unsent.items():
                while (
                    size := min(len(rest), peer.local_flow_control_window(stream), 16384)
                    if rest
                    else 0
                ):
                    peer.send_data(stream, bytes(rest[:size]), end_stream=size == len(rest))
                    rest = unsent[stream] = rest[size:]
            await client.send(peer.data_to_send())
            for event in peer.receive_data(await client.stream.receive_some()):
                assert not isinstance(event, h2.events.ConnectionTerminated)
                if isinstance(event, h2.events.DataReceived):
                    echoed[event.stream_id] += event.data
                    peer.acknowledge_received_data(len(event.data), event.stream_id)
                elif isinstance(event, h2.events.TrailersReceived):
                    trailers += event.headers

    assert [(b"grpc-status", b"0")] * 3 == trailers
    assert all(sent == echo for echo in echoed.values())


def test_frames_are_the_same_when_they_arrive_byte_by_byte():
    sent, reader = HELLO + request(1), f.Http2FrameReader()

    found = [frame for byte in sent for frame in reader.read(bytes([byte]))]

    assert (4, list(f.Http2FrameReader().read(sent))) == (len(found), found)


async def test_one_send_can_carry_several_messages():
    async with serving() as running:
        client = await running.connect()
        await client.send(opening(1, "/words"), data(1, prefixed(b"a  bc")), end(1))

        assert GrpcStatus.OK == await client.status(1)
        assert prefixed(b"a") + prefixed(b"") + prefixed(b"bc") == client.data[1]


async def test_padding_priorities_continuations_and_unknown_frames_are_accepted():
    whole = block(extra={"x-mq-client-id": "a"})
    async with serving() as running:
        client = await running.connect()
        await client.send(
            frame(0x42, 0, 0, b"?"),
            frame(f.PRIORITY, 0, 9, bytes(5)),
            frame(f.HEADERS, f.PADDED | f.HAS_PRIORITY, 1, b"\2" + bytes(5) + whole[:9] + b"\0\0"),
            frame(f.CONTINUATION, f.END_HEADERS, 1, whole[9:]),
            frame(f.DATA, f.PADDED | f.END_STREAM, 1, b"\1" + prefixed(b"x") + b"\0"),
        )

        assert (GrpcStatus.OK, prefixed(b"x")) == (await client.status(1), client.data[1])
        (call,) = running.service.calls
        assert "a" == call.metadata["x-mq-client-id"]
        assert client.stream.socket.getsockname() == call.remote


REFUSED = {
    "compressed": (opening(1) + data(1, b"\1\0\0\0\1x"), GrpcStatus.UNIMPLEMENTED),
    "over 130 MiB": (
        opening(1) + data(1, (1 + (130 << 20)).to_bytes(5)),
        GrpcStatus.RESOURCE_EXHAUSTED,
    ),
    "truncated": (opening(1) + data(1, prefixed(b"abc")[:-1]) + end(1), GrpcStatus.INTERNAL),
    "bad timeout": (request(1, extra={"grpc-timeout": "-1S"}), GrpcStatus.INTERNAL),
    "bug in the service": (request(1, "/bug"), GrpcStatus.INTERNAL),
}


@pytest.mark.parametrize("case", REFUSED)
async def test_error_is_sent_as_trailers_only_and_affects_only_that_call(case):
    sent, status = REFUSED[case]
    async with serving(memory_bytes=1 << 30) as running:
        client = await running.connect(HELLO + sent)

        assert status == await client.status(1)
        assert ("200", 1) == (client.headers[1][":status"], len(client.seen(f.HEADERS, 1)))
        assert "secret" not in client.headers[1]["grpc-message"]
        await client.send(data(1, b"was on its way"), window(1, 1), reset(1))
        await client.check()


async def test_status_message_is_percent_encoded_and_truncated():
    async with serving() as running:
        client = await running.connect(HELLO + request(1, "/refuse", "5 %\nTür".encode()))
        await client.send(request(3, "/refuse", "😀".encode() * 5000))

        assert GrpcStatus.NOT_FOUND == await client.status(1) == await client.status(3)
        assert "5 %25%0AT%C3%BCr" == client.headers[1]["grpc-message"]
        assert "😀" * 600 == unquote(client.headers[3]["grpc-message"])


@pytest.mark.parametrize(
    "extra, status", [({":method": "GET"}, "405"), ({"content-type": "text/html"}, "415")]
)
async def test_a_request_that_is_not_grpc_gets_an_http_status(extra, status):
    async with serving() as running:
        client = await running.connect(HELLO + request(1, extra=extra))
        await client.check()

        assert status == client.headers[1][":status"]


def test_timeouts_are_parsed_in_all_six_units():
    found = [parse_timeout_s(text) for text in ("8760H", "2M", "3S", "3010m", "5u", "99999999n")]

    assert pytest.approx([31_536_000, 120, 3, 3.01, 5e-6, 0.1]) == found


async def test_the_deadline_cancels_the_call(mock_clock):
    async with serving() as running:
        client = await running.connect(HELLO + request(1, "/held", extra={"grpc-timeout": "3S"}))
        await client.send(request(3, "/zeros", b"100000", {"grpc-timeout": "3S"}))
        await client.wait_for(f.DATA, 3)
        mock_clock.jump(3)

        assert GrpcStatus.DEADLINE_EXCEEDED == await client.status(1)
        assert f.ErrorCode.CANCEL == (await client.wait_for(f.RST_STREAM, 3)).error_code
        assert 3 == running.service.calls[0].deadline


@pytest.mark.parametrize("how", ["reset", "lost connection"])
async def test_client_can_cancel_its_call(how):
    async with serving() as running:
        client = await running.connect(HELLO + request(1, "/held"))
        await client.check()
        await (client.send(reset(1)) if how == "reset" else client.stream.aclose())

        await running.service.cancelled.wait()
        for call in running.service.calls:
            with pytest.raises(GrpcError, match="has ended"):
                await call.send(b"late")


async def test_streams_finish_after_the_client_sends_goaway():
    async with serving() as running:
        client = await running.connect(HELLO + opening(1) + frame(f.GOAWAY, 0, 0, bytes(8)))
        await client.send(end(1))

        assert GrpcStatus.OK == await client.status(1)


async def test_window_grows_only_after_the_service_has_consumed_the_messages():
    async with serving() as running:
        client = await running.connect(
            HELLO + opening(1, "/held") + data(1, prefixed(bytes(60_000)))
        )
        await client.check()
        assert [] == client.seen(f.WINDOW_UPDATE, 1)

        running.service.release.set()
        assert 60_005 == (await client.wait_for(f.WINDOW_UPDATE, 1)).window_increment


async def test_large_messages_on_one_connection_are_admitted_one_at_a_time():
    async with serving(memory_bytes=32 << 20) as running:
        client = await running.connect(HELLO + opening(1) + data(1, (3 << 20).to_bytes(5)))
        await client.wait_for(f.WINDOW_UPDATE, 1)
        await client.send(opening(3), data(3, (3 << 20).to_bytes(5)))
        await client.check()
        await client.check()
        assert [] == client.seen(f.WINDOW_UPDATE, 3)

        await client.send(reset(1))
        await client.wait_for(f.WINDOW_UPDATE, 3)


async def test_blocked_stream_does_not_delay_others_and_honours_a_new_initial_window():
    async with serving() as running:
        client = await running.connect(HELLO + settings(INITIAL_WINDOW_SIZE=100))
        await client.send(request(1, "/zeros", b"995"))
        await client.wait_for(f.DATA, 1)
        # This leaves a window of -40.
        await client.send(settings(INITIAL_WINDOW_SIZE=10), window(1, 50))
        await client.check()
        assert 100 == len(client.data[1])

        await client.send(settings(INITIAL_WINDOW_SIZE=950))
        assert (GrpcStatus.OK, 1000) == (await client.status(1), len(client.data[1]))


async def test_streams_share_the_connection_window():
    async with serving() as running:
        client = await running.connect(HELLO + settings(INITIAL_WINDOW_SIZE=1 << 30))
        await client.send(request(1, "/zeros", b"1000000"))
        await client.wait_for(f.DATA, 1)
        await client.send(request(3))
        await client.wait_for(f.HEADERS, 3)
        await client.send(window(0, 20_000))

        assert GrpcStatus.OK == await client.status(3)


async def test_large_responses_complete_one_after_another_on_a_slow_link():
    async with serving() as running:
        client = await running.connect(HELLO + settings(INITIAL_WINDOW_SIZE=1 << 30))
        for stream in (1, 3, 5):
            await client.send(request(stream, "/zeros", b"200000"))
            await client.wait_for(f.HEADERS, stream)

        await client.send(window(0, 350_000))
        while sum(map(len, client.data.values())) < f.INITIAL_WINDOW_BYTES + 350_000:
            assert await client.read()

        assert 2 == [len(content) for content in client.data.values()].count(200_005)


async def test_shutdown_lets_open_calls_finish_and_rejects_new_calls(mock_clock):
    async with serving() as running:
        client = await running.connect(HELLO + opening(1) + opening(3) + request(5))
        await client.status(5)
        running.stop.set()
        goaway = await client.wait_for(f.GOAWAY)
        await client.send(request(7), end(1))

        assert (5, f.ErrorCode.NO_ERROR) == (goaway.last_stream_id, goaway.error_code)
        assert f.ErrorCode.REFUSED_STREAM == (await client.wait_for(f.RST_STREAM, 7)).error_code
        assert GrpcStatus.OK == await client.status(1)
        mock_clock.jump(1)
        assert GrpcStatus.UNAVAILABLE == await client.status(3)
        assert 5 == (await client.closed()).last_stream_id


@pytest.mark.parametrize("server_stops", [False, True])
async def test_a_disconnection_is_reported_unless_the_server_stops(server_stops):
    disconnected, late = trio.Event(), []
    async with serving(drain_s=0) as running:
        client = await running.connect()
        await client.check()
        (call,) = running.service.calls
        call.on_disconnect(disconnected.set)
        if server_stops:
            running.stop.set()
            await client.closed()
        else:
            running.sockets.close()
            await disconnected.wait()
        call.on_disconnect(lambda: late.append(True))

    assert (not server_stops,) * 2 == (disconnected.is_set(), bool(late))
