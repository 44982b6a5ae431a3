"""A proxy that injects network faults between the members of a local cluster.

    keep_members_behind_proxies(directory)  # See `server`.
    async with open_network() as network:
        async with LocalCluster(directory, modules=MODULES, dialled=network.dialled).running():
            network.cut_off("n0", ["n1", "n2"])
            network.heal()

Members connect to each other through proxy ports in this process. Each member has a separate proxy
port for every address that it connects to. The proxy forwards each connection to the target's real
port. Clients and name servers bypass the proxy, so they can always reach every member.

Invariants:
- A *link* is one direction between two members, such as everything that n0 sends to n1. It does not
  matter which member opened the connection.
- A closed link delays data but never loses it. The bytes are buffered in order and connections
  stay open, as if a switch dropped packets and the kernel retransmitted them. The buffered bytes
  are delivered when the link opens.
- The buffers are bounded. Once they are full, data backs up in the sender's socket buffer.
- `break_connections` injects a different kind of fault: it resets both ends of each connection.
"""

import math
import socket
import struct
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Final

import trio
from attrs import define, field

CHUNK_BYTES: Final = 64 * 1024
# Each direction of a connection buffers up to 4 MiB, in addition to the socket buffers.
BUFFERED_CHUNKS_MAX: Final = 64
LINGER_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER enabled with a zero timeout.


@define(eq=False)
class Link:
    """The link from one member to another, which can be closed, delayed or throttled."""

    delay_s: float = 0.0
    bytes_per_s: float = math.inf
    _open: trio.Event = field(factory=trio.Event)

    def __attrs_post_init__(self) -> None:
        self.open()

    @property
    def is_open(self) -> bool:
        return self._open.is_set()

    def close(self) -> None:
        """Stop delivering data."""
        if self.is_open:
            self._open = trio.Event()

    def open(self) -> None:
        """Resume delivery, starting with the buffered data."""
        self._open.set()

    async def wait_arrival(self, sent_at: float, size: int) -> None:
        """Wait until `size` bytes that were sent at `sent_at` have crossed the link."""
        await trio.sleep_until(sent_at + self.delay_s)
        await trio.sleep(size / self.bytes_per_s)
        while not self.is_open:  # The link may have closed again before this task was scheduled.
            await self._open.wait()


@define(eq=False)
class Network:
    """All links and the connections that use them."""

    _nursery: trio.Nursery
    _links: dict[tuple[str, str], Link] = field(factory=dict)
    _listeners: dict[tuple[str, str, str], trio.SocketListener] = field(factory=dict)
    _connections: dict[trio.CancelScope, frozenset[str]] = field(factory=dict)

    def dialled(self, dialler: str, owner: str, address: str) -> str:
        """Return the proxy address that `dialler` must use to reach member `owner` at `address`."""
        key = (dialler, owner, address)
        if key not in self._listeners:
            listener = self._listeners[key] = _listener(address.rpartition(":")[0])
            self._nursery.start_soon(self._accept, listener, dialler, owner, address)
        host, port = self._listeners[key].socket.getsockname()
        return f"{host}:{port}"

    def link(self, sender: str, receiver: str) -> Link:
        """Return the link from `sender` to `receiver`."""
        return self._links.setdefault((sender, receiver), Link())

    def cut_off(
        self, node: str, others: Iterable[str], *, outwards: bool = True, inwards: bool = True
    ) -> None:
        """Block traffic from `node` to the others, from the others to `node`, or both."""
        for other in others:
            if outwards:
                self.link(node, other).close()
            if inwards:
                self.link(other, node).close()

    def heal(self) -> None:
        """Open every link, and remove its delay and bandwidth limit."""
        for link in self._links.values():
            link.delay_s = 0.0
            link.bytes_per_s = math.inf
            link.open()

    def break_connections(self, node: str) -> None:
        """Reset a member's connections to other members. The member can reconnect immediately."""
        for scope, ends in self._connections.items():
            if node in ends:
                scope.cancel()

    # --- forwarding -------------------------------------------------------------------------------

    async def _accept(
        self, listener: trio.SocketListener, dialler: str, owner: str, address: str
    ) -> None:
        async with listener:
            while True:
                stream = await listener.accept()
                self._nursery.start_soon(self._forward, stream, dialler, owner, address)

    async def _forward(
        self, client: trio.SocketStream, dialler: str, owner: str, address: str
    ) -> None:
        host, _, port = address.rpartition(":")
        with trio.CancelScope() as scope:
            self._connections[scope] = frozenset((dialler, owner))
            try:
                async with client:
                    await self.link(dialler, owner).wait_arrival(trio.current_time(), 0)
                    async with await trio.open_tcp_stream(host, int(port)) as server:
                        await self._forward_both_directions(client, server, dialler, owner, scope)
            except OSError:
                pass  # No process listens on that port, so the connection is closed.
            finally:
                del self._connections[scope]

    async def _forward_both_directions(
        self,
        client: trio.SocketStream,
        server: trio.SocketStream,
        dialler: str,
        owner: str,
        scope: trio.CancelScope,
    ) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_pump, client, server, self.link(dialler, owner), scope)
                nursery.start_soon(_pump, server, client, self.link(owner, dialler), scope)
        finally:
            if scope.cancel_called:
                for stream in (client, server):
                    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER_RESET)


@asynccontextmanager
async def open_network() -> AsyncIterator[Network]:
    """Open a network without faults. Leaving the block closes all of its connections."""
    async with trio.open_nursery() as nursery:
        yield Network(nursery)
        nursery.cancel_scope.cancel()


async def _pump(
    source: trio.SocketStream,
    sink: trio.SocketStream,
    link: Link,
    connection_scope: trio.CancelScope,
) -> None:
    """Forward data in one direction until end of file. If one socket is reset, reset the other."""
    send, receive = trio.open_memory_channel[tuple[float, bytes]](BUFFERED_CHUNKS_MAX)

    async def read() -> None:
        async with send:
            while True:
                chunk = await source.receive_some(CHUNK_BYTES)
                await send.send((trio.current_time(), chunk))
                if not chunk:
                    return

    async def deliver() -> None:
        async with receive:
            async for sent_at, chunk in receive:
                await link.wait_arrival(sent_at, len(chunk))
                if chunk:
                    await sink.send_all(chunk)
                else:
                    await sink.send_eof()

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            nursery.start_soon(deliver)
    except* trio.BrokenResourceError:
        connection_scope.cancel()


def _listener(host: str) -> trio.SocketListener:
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    sock.bind((host, 0))
    sock.listen()
    return trio.SocketListener(trio.socket.from_stdlib_socket(sock))
