"""Tests that the gRPC server refuses the calls that waited through a freeze."""

import socket

import trio

from dledger_py.grpc import frames as f
from tests.grpc.wire import HELLO, Client, request, serving


async def test_calls_that_waited_through_a_freeze_are_refused_and_later_ones_are_served():
    async with serving() as running:
        busy, idle = await running.connect(), await running.connect()
        await busy.check()
        await idle.check()
        running.service.calls.clear()
        with socket.socket(fileno=socket.dup(busy.stream.socket.fileno())) as sock:
            sock.sendall(request(100_005))
        sock = socket.create_connection(("127.0.0.1", running.port))
        sock.sendall(HELLO + request(1))
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
        running.sockets.enter_context(stream.socket)
        unaccepted = Client(stream)
        running.server.freezes.frozen_at_s = 0

        await busy.status(100_005)
        await unaccepted.status(1)
        assert [] == running.service.calls
        resets = busy.seen(f.RST_STREAM, 100_005) + unaccepted.seen(f.RST_STREAM, 1)
        assert [f.ErrorCode.REFUSED_STREAM] * 2 == [reset.error_code for reset in resets]
        await idle.check()
        await unaccepted.check()
