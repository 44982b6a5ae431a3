"""The control port of `dledger dev`, which accepts both HTTP and RocketMQ's remoting protocol.

A remoting client never says which address it connected to, so a name server behind a remapped port
cannot know which address to put in its routes. An HTTP client does say so, in its `Host` header.
Because both protocols share this port, that header is also the right address for the routes.

See also: `control` handles the HTTP requests, and `relay` handles the remoting connections.
"""

import socket
from contextlib import suppress
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.dev.control import Controller
from dledger_py.dev.mapped_addresses import MappedAddresses
from dledger_py.dev.relay import Relay
from dledger_py.embedded import Cluster

log = structlog.get_logger()

CONNECTIONS_MAX: Final = 256  # A relayed connection uses up to five file descriptors.
FIRST_BYTE_TIMEOUT_S: Final = 120.0  # Java clients connect before they have a request to send.
ACCEPT_PAUSE_S: Final = 0.1
REMOTING_FIRST_BYTE: Final = 0  # A frame starts with its length, which is below 16 MiB.


@define(eq=False)
class ControlPort:
    """Accepts connections, and chooses the protocol of each one by its first byte."""

    cluster: Cluster
    _addresses: MappedAddresses = field(factory=MappedAddresses, init=False)

    async def serve(self, listener: socket.socket) -> None:
        """Serve until cancelled."""
        with trio.socket.from_stdlib_socket(listener) as trio_listener:
            async with trio.open_nursery() as nursery:
                while True:
                    try:
                        connection, _address = await trio_listener.accept()
                    except OSError:  # For example, the process is out of file descriptors.
                        await trio.sleep(ACCEPT_PAUSE_S)
                        continue
                    if len(nursery.child_tasks) < CONNECTIONS_MAX:
                        nursery.start_soon(self._serve_connection, connection)
                    else:
                        log.warning("dev.connection_refused", connections_max=CONNECTIONS_MAX)
                        connection.close()

    async def _serve_connection(self, connection: trio.socket.SocketType) -> None:
        with connection:
            try:
                await self._dispatch(trio.SocketStream(connection))
            except* OSError, trio.BrokenResourceError:
                pass  # The client or the server has closed its connection.
            except* Exception:
                log.exception("dev.control_failed")

    async def _dispatch(self, stream: trio.SocketStream) -> None:
        first_byte = b""
        with suppress(trio.TooSlowError), trio.fail_after(FIRST_BYTE_TIMEOUT_S):
            first_byte = await stream.socket.recv(1, socket.MSG_PEEK)
        if not first_byte:
            return
        if first_byte[0] == REMOTING_FIRST_BYTE:
            await Relay(self.cluster, self._addresses, stream).run()
        else:
            await Controller(self.cluster, self._addresses, stream).run()
