"""A minimal HTTP/1.1 server for GET and HEAD, which serves one request per connection.

Invariants: the number of connections, the size of a request and the lifetime of a connection are
all limited. At the connection limit, the oldest connection is closed, so idle connections cannot
lock out a probe.

PROXY protocol headers are ignored, regardless of the sender. Some load balancers add one to their
HTTP health checks, and nothing here depends on the client's address.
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
CONNECTION_TIMEOUT_S: Final = 30.0  # Prometheus times out after 10 s.
ACCEPT_PAUSE_S: Final = 0.1
CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"

Response = tuple[int, Sequence[bytes]]
"""An HTTP status and the chunks of the body."""


@define(eq=False)
class HttpServer:
    """An HTTP server that calls `respond` with each request's path and sends the result."""

    respond: Callable[[str], Awaitable[Response]]
    _connections: list[trio.CancelScope] = field(factory=list, init=False)

    async def run(self, listener: socket.socket) -> None:
        """Serve until cancelled."""
        trio_listener = trio.socket.from_stdlib_socket(listener)
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    connection, _address = await trio_listener.accept()
                except OSError:  # For example, the process is out of file descriptors.
                    await trio.sleep(ACCEPT_PAUSE_S)
                else:
                    nursery.start_soon(self._serve, connection)

    async def _serve(self, connection: trio.socket.SocketType) -> None:
        if len(self._connections) >= CONNECTIONS_MAX:
            self._connections.pop(0).cancel()
        with connection, trio.move_on_after(CONNECTION_TIMEOUT_S) as scope:
            self._connections.append(scope)
            with suppress(trio.BrokenResourceError):
                await self._exchange(trio.SocketStream(connection))
        if scope in self._connections:
            self._connections.remove(scope)

    async def _exchange(self, stream: trio.SocketStream) -> None:
        parser = h11.Connection(h11.SERVER, max_incomplete_event_size=REQUEST_BYTES_MAX)
        method = b""
        try:
            if data := await _skip_proxy_header(stream):
                parser.receive_data(data)
            while (request := parser.next_event()) is h11.NEED_DATA:
                parser.receive_data(await stream.receive_some(REQUEST_BYTES_MAX))
            if not isinstance(request, h11.Request):
                return
            method = request.method
            status, body = await self._response(request)
        except h11.RemoteProtocolError as error:
            status, body = (
                error.error_status_hint,
                [b"this port accepts only HTTP/1.1 without TLS\n"],
            )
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
            for chunk in body:
                await stream.send_all(chunk)

    async def _response(self, request: h11.Request) -> Response:
        if request.method not in (b"GET", b"HEAD"):
            return 405, [b"only GET and HEAD are supported\n"]
        try:
            return await self.respond(request.target.decode().partition("?")[0])
        except Exception:
            log.exception("metrics.failed")
            return 500, [b"internal error; see metrics.failed in the server's log\n"]


async def _skip_proxy_header(stream: trio.SocketStream) -> bytes:
    """Skip an optional PROXY protocol header, and return the request data received so far.

    **Raises** ProxyHeaderError if the header is malformed.
    """
    data = b""
    while (header := parse_header(data)) is None:
        if not (chunk := await stream.receive_some(REQUEST_BYTES_MAX)):
            return b""
        data += chunk
    return data[header.size_bytes :]
