"""An HTTP/1.1 server for GET and HEAD that answers one request on each connection.

Invariants: connections, the size of a request and the time of a connection are limited. At the
limit the oldest connection is closed, so idle ones cannot keep a probe out.

A PROXY protocol header is skipped, from any sender: some balancers add one to their HTTP health
checks, and nothing here depends on the client's address.
"""

import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from http import HTTPStatus
from typing import Final

import h11
import structlog
import trio
from attrs import define, field

from dledger_py.remoting.wire.proxy_header import ProxyHeaderError, parse_header

log = structlog.get_logger()

CONNECTIONS_MAX: Final = 32
REQUEST_BYTES_MAX: Final = 16 << 10
CONNECTION_S: Final = 30.0  # Prometheus gives up after 10 s
ACCEPT_PAUSE_S: Final = 0.1
CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

Response = tuple[int, Sequence[bytes]]
"""The status, and the body in pieces."""


@define(eq=False)
class HttpServer:
    """Serves what `answer` returns for a path."""

    answer: Callable[[str], Awaitable[Response]]
    _connections: list[trio.CancelScope] = field(factory=list, init=False)

    async def run(self, listener: socket.socket) -> None:
        """Serve until cancelled."""
        accepting = trio.socket.from_stdlib_socket(listener)
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    accepted, _address = await accepting.accept()
                except OSError:  # such as no descriptor left
                    await trio.sleep(ACCEPT_PAUSE_S)
                else:
                    nursery.start_soon(self._serve, accepted)

    async def _serve(self, accepted: trio.socket.SocketType) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            self._connections.pop(0).cancel()
        with accepted, trio.move_on_after(CONNECTION_S) as scope:
            self._connections.append(scope)
            with suppress(trio.BrokenResourceError):
                await self._exchange(trio.SocketStream(accepted))
        if scope in self._connections:
            self._connections.remove(scope)

    async def _exchange(self, stream: trio.SocketStream) -> None:
        parser = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
        method = b""
        try:
            if received := await _skip_proxy_header(stream):
                parser.receive_data(received)
            while (request := parser.next_event()) is h11.NEED_DATA:
                parser.receive_data(await stream.receive_some(REQUEST_BYTES_MAX))
            if not isinstance(request, h11.Request):
                return
            method = request.method
            status, body = await self._response(request)
        except h11.RemoteProtocolError as error:
            status, body = error.error_status_hint, [b"this port speaks HTTP/1.1 without TLS\n"]
        except ProxyHeaderError as error:
            status, body = 400, [f"{error}\n".encode()]
        headers = [
            ("Allow", "GET, HEAD"),
            ("Connection", "close"),
            ("Content-Length", str(sum(map(len, body)))),
            ("Content-Type", CONTENT_TYPE),
        ]
        head = h11.Response(status_code=status, reason=HTTPStatus(status).phrase, headers=headers)
        await stream.send_all(parser.send(head))
        if method != b"HEAD":
            for piece in body:
                await stream.send_all(piece)

    async def _response(self, request: h11.Request) -> Response:
        if request.method not in (b"GET", b"HEAD"):
            return 405, [b"GET and HEAD are possible\n"]
        try:
            return await self.answer(request.target.decode().partition("?")[0])
        except Exception:
            log.exception("metrics.failed")
            return 500, [b"the server's log says why, under metrics.failed\n"]


async def _skip_proxy_header(stream: trio.SocketStream) -> bytes:
    """Returns what has arrived of the request. **Raises** ProxyHeaderError."""
    received = b""
    while (header := parse_header(received)) is None:
        if not (more := await stream.receive_some(REQUEST_BYTES_MAX)):
            return b""
        received += more
    return received[header.size_bytes :]
