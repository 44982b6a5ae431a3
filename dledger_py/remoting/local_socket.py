"""Passes frames between a client and a server in the same event loop, without system calls.

The client opens an ordinary TCP connection. If the other end turns out to be a local server, both
ends exchange their frames through memory from then on. The socket stays open, and closing it still
ends the connection. The server treats the connection like any other, so the client's address, the
access checks, the quotas and the behaviour at shutdown stay the same.

Invariants:
- The socket and the memory each carry only whole frames, and the server changes from one source to
  the other only between frames. Data that is already in the socket is therefore not lost.
- Requests are served in the server's task, so a fatal error in a handler stops the server and not
  the client. An exception in the client closes only its connection.
"""

import errno
import socket
from collections.abc import Callable, Sequence
from functools import partial
from operator import call
from typing import Final, Protocol, cast

import structlog
from attrs import define

from dledger_py.remoting.inbound import InboundConnection
from dledger_py.remoting.server import Server
from dledger_py.remoting.wire.frame import Frame, Framer
from dledger_py.runtime.addresses import unmapped
from dledger_py.runtime.host import Socket

log = structlog.get_logger()

_NO_DATA: Final = memoryview(b"")

Address = tuple[str, int]


class LocalClient(Protocol):
    """The client's end of a connection. `client.transport.connection` describes the methods."""

    def socket_addresses(self) -> tuple[Address, Address] | None: ...
    def bypass_socket(self, on_unsent: Callable[[], None]) -> None: ...
    def take_unsent(self) -> bytes: ...
    def deliver(self, frames: list[Frame]) -> None: ...


class ServerOwner(Protocol):
    """An object that has a server, which it replaces whenever the server restarts."""

    @property
    def server(self) -> Server: ...


@define(eq=False)
class LocalServers:
    """The servers that run in this event loop."""

    owners: Sequence[ServerOwner] = ()
    around_delivery: Callable[[Callable[[], None]], None] = call
    """Calls the function that passes frames to a client, which may then have output to send."""

    def record(self, limit: str, owner: str) -> None:
        """Report a limit that a client has reached, together with those of the first server."""
        if self.owners:
            self.owners[0].server.reached.record(limit, owner)

    def try_attach(self, client: LocalClient) -> bool:
        """Bypass the socket if one of the servers has established the client's connection.

        Return False if the server is in the middle of sending, and the caller should try later.
        """
        if (addresses := client.socket_addresses()) is None:
            return True
        for owner in self.owners:
            for connection in owner.server.established():
                if connection.remote == addresses[0] and _addresses(connection) == addresses:
                    if connection.out or connection.blocked:
                        return False
                    local_socket = LocalSocket(self, owner.server, connection, client)
                    connection.socket, connection.is_local = cast(Socket, local_socket), True
                    client.bypass_socket(local_socket.mark_readable)
                    return True
        return True


class LocalSocket:
    """Replaces the socket of an established connection, with the methods that it still needs."""

    def __init__(
        self,
        servers: LocalServers,
        server: Server,
        connection: InboundConnection,
        client: LocalClient,
    ) -> None:
        self._servers = servers
        self._server = server
        self._connection = connection
        self._client = client
        self._socket = sock = connection.socket
        self.fileno, self.setsockopt, self.close = sock.fileno, sock.setsockopt, sock.close
        self._unread = _NO_DATA
        self._framer = Framer()

    def mark_readable(self) -> None:
        self._server.mark_readable(self._connection)

    def recv_into(self, buffer: memoryview) -> int:
        unread = self._unread
        if unread or self._connection.framer.pending_bytes:
            self.mark_readable()  # Return for the requests that this read does not take.
        else:
            unread = memoryview(self._client.take_unsent())
        if not unread:
            return self._socket.recv_into(buffer)
        size = min(len(unread), len(buffer))
        buffer[:size] = unread[:size]
        self._unread = unread[size:] or _NO_DATA
        if self._unread:
            self.mark_readable()
        return size

    def send(self, data: bytes | memoryview) -> int:
        try:
            self._servers.around_delivery(partial(self._client.deliver, self._framer.feed(data)))
        except Exception as error:
            log.exception("remoting.local_client_failed", conn=self._connection.id)
            raise OSError(errno.EPIPE, "the local client failed") from error
        return len(data)


def _addresses(connection: InboundConnection) -> tuple[Address, Address] | None:
    """Return the source and destination from the kernel, as a load balancer can report others."""
    sock = socket.socket(fileno=connection.socket.fileno())
    try:
        source, destination = sock.getpeername(), sock.getsockname()
    except OSError:
        return None
    finally:
        sock.detach()
    return unmapped(source), unmapped(destination)
