"""The `Host` of an embedded server, with an adjustable clock and sockets that can be blocked.

The sockets are real. As in a real network, TCP delivers the blocked data when the fault ends. The
connecting side enforces partitions, because only that side knows the names of both servers.
"""

import contextvars
import errno
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, Unpack
from weakref import WeakSet

import anyio
import trio
from anyio.abc import ByteStream, SocketAttribute

from dledger_py.client.environment import dial
from dledger_py.embedded.network import Network
from dledger_py.embedded.virtual_time import ClockOffset
from dledger_py.runtime.host import RealHost, RealWorker, Socket, Work
from dledger_py.runtime.pollers import Poller

JOIN_TIMEOUT_S: Final = 1.0  # Enough for a worker to finish, unless the disk hangs.


class EmbeddedHost(RealHost):
    """The `Host` of a server. Each restart of the server gets a new instance."""

    def __init__(
        self, name: str, network: Network, offset: ClockOffset, *, in_memory: bool
    ) -> None:
        super().__init__()
        self.name = name
        self.network = network
        self.killed = False
        self.sockets: WeakSet[socket.socket] = WeakSet()
        self.streams: WeakSet[_Stream] = WeakSet()
        self._offset = offset
        self._in_memory = in_memory
        self._workers: list[_Worker] = []

    def kill(self) -> None:
        """Break all connections and refuse new ones."""
        self.killed = True
        for sock in (*self.sockets, *(stream.socket for stream in self.streams)):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        self.network.resume(self.name)

    def close(self) -> None:
        """Release the server's remaining resources, as a process exit would."""
        for sock in tuple(self.sockets):
            sock.close()
        for worker in self._workers:
            worker.join()

    def blocks(self, peer: str | None = None) -> bool:
        return not self.killed and self.network.blocks(self.name, peer)

    async def wait_unblocked(self, peer: str | None) -> None:
        while self.blocks(peer):
            await self.network.wait_changed()

    def now_ns(self) -> int:
        return time.time_ns() + self._offset.ms * 1_000_000

    def uptime_ns(self) -> int:
        return RealHost.uptime_ns() + self._offset.ms * 1_000_000

    async def run_in_thread[*Ts, T](  # type: ignore[override]
        self,
        fn: Callable[[Unpack[Ts]], T],
        *args: *Ts,
        abandon_on_cancel: bool = False,
        limiter: trio.CapacityLimiter | None = None,
    ) -> T:
        """Run *fn* in a worker thread, or inline if the data is in memory.

        Running inline avoids creating Trio worker threads, which would outlive the cluster.
        """
        if not self._in_memory:
            return await trio.to_thread.run_sync(
                fn, *args, abandon_on_cancel=abandon_on_cancel, limiter=limiter
            )
        await trio.lowlevel.checkpoint()
        return fn(*args)

    def worker(self, name: str) -> RealWorker[Any]:
        self._workers.append(_Worker(name))
        return self._workers[-1]

    def socket(self, family: int) -> Socket:
        return _Listener(self, family)

    def poller(self) -> Poller:
        return _Poller(self, super().poller())

    async def dial(self, host: str, port: int) -> Socket:
        peer = await self._wait_reachable(port)
        stream = await trio.open_tcp_stream(host, port)
        return _Connection(self, stream.socket.detach(), peer)

    async def dial_as_client(self, host: str, port: int) -> ByteStream:
        """Open a client connection. This is the `dial` function for a `ClientEnvironment`."""
        peer = await self._wait_reachable(port)
        return _Stream(self, await dial(self.network.local_host if peer else host, port), peer)

    async def wait_readable(self, what: Socket | int) -> None:  # type: ignore[override]
        await self.wait_unblocked(getattr(what, "peer", None))
        await super().wait_readable(what)

    async def wait_writable(self, what: Socket | int) -> None:  # type: ignore[override]
        await self.wait_unblocked(getattr(what, "peer", None))
        await super().wait_writable(what)

    async def _wait_reachable(self, port: int) -> str | None:
        peer = self.network.owners.get(port)
        await self.wait_unblocked(peer)
        if self.killed:
            raise OSError(errno.ENETDOWN, f"{self.name} was killed")
        return peer


class _Worker(RealWorker[Any]):
    """A joinable worker that logs in its cluster's context."""

    _thread: threading.Thread | None = None

    def start(self, work: Work[Any]) -> None:
        self._context = contextvars.copy_context()
        super().start(work)

    def call_soon[*Ts](self, fn: Callable[[Unpack[Ts]], object], *args: *Ts) -> None:
        super().call_soon(self._context.copy().run, partial(fn, *args))

    def join(self) -> None:
        if self._thread is not None:
            self._thread.join(JOIN_TIMEOUT_S)

    def _run(self, work: Work[Any]) -> None:
        self._thread = threading.current_thread()
        self._context.run(super()._run, work)


class _Listener(socket.socket):
    """A listening socket that borrows its reserved port from the `Network`."""

    def __init__(self, host: EmbeddedHost, family: int) -> None:
        super().__init__(family)
        self._host = host
        self._address: Any = None

    def bind(self, address: Any, /) -> None:
        if (reservation := self._host.network.take(address[1])) is None:
            super().bind(address)
        else:
            with reservation:
                os.dup2(reservation.fileno(), self.fileno(), inheritable=False)
        self._address = address

    def accept(self) -> tuple[socket.socket, Any]:
        client_socket, address = super().accept()
        return _Connection(self._host, client_socket.detach(), None), address

    def close(self) -> None:
        address, self._address = self._address, None
        super().close()
        if address is not None:
            self._host.network.hold(self.family, address)


def _unless_blocked[T](call: Callable[..., T]) -> Callable[..., T]:
    def wrapper(connection: _Connection, *arguments: Any) -> T:
        if connection.host.blocks(connection.peer):
            raise BlockingIOError
        return call(connection, *arguments)

    return wrapper


class _Connection(socket.socket):
    def __init__(self, host: EmbeddedHost, descriptor: int, peer: str | None) -> None:
        super().__init__(fileno=descriptor)
        self.host, self.peer = host, peer
        self.setblocking(False)
        host.sockets.add(self)
        if host.killed:
            with suppress(OSError):
                self.shutdown(socket.SHUT_RDWR)

    recv = _unless_blocked(socket.socket.recv)
    recv_into = _unless_blocked(socket.socket.recv_into)
    send = _unless_blocked(socket.socket.send)
    sendmsg = _unless_blocked(socket.socket.sendmsg)


class _Poller:
    def __init__(self, host: EmbeddedHost, poller: Poller) -> None:
        self._host, self._poller = host, poller
        self.fileno, self.close, self.modify = poller.fileno, poller.close, poller.modify
        self.register, self.unregister = poller.register, poller.unregister

    def poll(self, timeout: float, maxevents: int) -> list[tuple[int, int]]:
        return [] if self._host.blocks() else self._poller.poll(timeout, maxevents)


class _Stream(ByteStream):
    """A connection to the name server, or to the client port of another member."""

    def __init__(self, host: EmbeddedHost, stream: ByteStream, peer: str | None) -> None:
        self._host, self._stream, self._peer = host, stream, peer
        self.socket = stream.extra(SocketAttribute.raw_socket)
        host.streams.add(self)

    @property
    def extra_attributes(self) -> Mapping[Any, Callable[[], Any]]:
        return self._stream.extra_attributes

    async def receive(self, max_bytes: int = 65536) -> bytes:
        data = await self._stream.receive(max_bytes)
        await self._host.wait_unblocked(self._peer)
        return data

    async def send(self, item: bytes) -> None:
        await self._host.wait_unblocked(self._peer)
        if self._host.killed:
            raise anyio.BrokenResourceError
        await self._stream.send(item)

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        await self._stream.aclose()
