"""Accepts browser connections within the process's connection budget, and passes them to Hypercorn.

Hypercorn's accept loop is not used, because it has no connection limit and stops when any
connection raises an error.
"""

import logging
import socket
import ssl
from collections.abc import Callable
from typing import Any, Final

import structlog
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from starlette.applications import Starlette

from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.descriptors import ConnectionSlot, connection_budget
from dledger_py.runtime.system import TCP_USER_TIMEOUT

log = structlog.get_logger()

SEND_TIMEOUT_MS: Final = 10_000
"""The kernel drops a browser's connection if sent data remains unread for this long.

The timeout is needed because Hypercorn's writes cannot be cancelled.
"""

ACCEPT_PAUSE_S: Final = 0.1  # How long to pause when file descriptors run out.


class _Settings(Config):
    include_server_header = False
    keep_alive_timeout = 15  # This is longer than the slowest refresh interval.
    ssl_handshake_timeout = 10  # The other ports use the same timeout.
    # Passing a logger object stops Hypercorn from reconfiguring it.
    errorlog = logging.getLogger("dledger_py.console")


class _Connection(TCPServer):
    async def _read_data(self) -> None:
        await super()._read_data()
        # Without this, Hypercorn would keep the connection open until it times out, even though the
        # browser has already closed it.
        await self.context.terminated.set()


async def serve_app(
    app: Starlette, listener: socket.socket, https: Callable[[], ssl.SSLContext] | None
) -> None:
    """Serve until cancelled, and leave *listener* open. *https* returns the current TLS context."""
    if TCP_USER_TIMEOUT is not None:
        listener.setsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT, SEND_TIMEOUT_MS)
    budget = connection_budget()
    with trio.socket.from_stdlib_socket(listener.dup()) as trio_listener:
        async with trio.open_nursery() as nursery:
            while True:
                try:
                    client_socket, peer = await trio_listener.accept()
                except OSError:
                    await trio.sleep(ACCEPT_PAUSE_S)
                    continue
                slot = budget.acquire("console", join_address(*peer[:2]), client_socket.close)
                if slot is None:
                    client_socket.close()
                else:
                    nursery.start_soon(_serve, app, client_socket, slot, https() if https else None)


async def _serve(
    app: Starlette,
    client_socket: trio.socket.SocketType,
    slot: ConnectionSlot,
    https: ssl.SSLContext | None,
) -> None:
    async def handle(scope: Any, receive: Any, send: Any) -> None:
        slot.used = True
        await app(scope, receive, send)

    try:
        stream: Any = trio.SocketStream(client_socket)
        if https is not None:
            stream = trio.SSLStream(stream, https, server_side=True, https_compatible=True)
        await _Connection(ASGIWrapper(handle), _Settings(), WorkerContext(None), {}, stream).run()
    except Exception:
        # If no request arrived, the connection was evicted or the peer is not a browser.
        if slot.used:
            log.exception("console.connection_failed", peer=slot.peer)
    finally:
        client_socket.close()
        connection_budget().release(slot)
