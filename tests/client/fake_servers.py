"""A fake server, and a decorator that runs a test on both event loops.

`FakeServer` exchanges frames on a loopback port that the system chooses. It responds using a table
of handlers keyed by request code, and records the requests for the test to inspect.
"""

import math
import ssl
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import wraps

import anyio
import pytest
from anyio.abc import SocketStream, TaskStatus
from anyio.streams.tls import TLSStream

from dledger_py.cluster.ports import PortReservations
from dledger_py.remoting.wire.frame import Frame, Framer, encode_request, encode_response
from tests.polling import Changes, wait_until

TEST_TIMEOUT_S = 20

Handler = Callable[["Peer", Frame], bytes | None]


def on_both_loops(test: Callable[[], Awaitable[None]]) -> Callable[[str], None]:
    """Run an async test once under trio and once under asyncio."""

    async def bounded() -> None:
        with anyio.fail_after(TEST_TIMEOUT_S):
            await test()

    @wraps(test)
    def run(backend: str) -> None:
        anyio.run(bounded, backend=backend)

    del run.__wrapped__  # Otherwise pytest would read the wrapped signature.
    return pytest.mark.parametrize("backend", ["trio", "asyncio"])(run)


class Peer:
    """The server's side of one connection."""

    def __init__(self, stream: SocketStream) -> None:
        self.stream = stream
        self._one_sender = anyio.Lock()

    async def send(self, data: bytes) -> None:
        async with self._one_sender:
            await self.stream.send(data)

    async def close(self) -> None:
        await anyio.aclose_forcefully(self.stream)


class FakeServer:
    """A server that responds using a table of handlers, and records every frame it receives."""

    def __init__(self) -> None:
        self.handlers: dict[int, Handler] = {}
        self.requests: list[Frame] = []
        self.peers: list[Peer] = []
        self.ends: list[type[Exception]] = []
        """How each connection ended: BrokenResourceError for a reset, EndOfStream for a clean
        close.
        """
        self.tls: ssl.SSLContext | None = None
        """The context for the connections that are accepted from now on."""
        self.port = 0
        self._reserved = PortReservations()  # No other test may get the port of a stopped server.
        weakref.finalize(self, self._reserved.close)
        self._changes = Changes()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def requests_of(self, code: int) -> list[Frame]:
        return [frame for frame in self.requests if frame.code == code]

    async def wait_for(self, condition: Callable[[], bool]) -> None:
        """Wait until *condition* is true, checking after each request and disconnection."""
        await wait_until(condition, changes=self._changes, interval_s=math.inf)

    def notify_waiters(self) -> None:
        self._changes.notify()

    async def drop_all(self) -> None:
        """Close every connection, but keep listening."""
        for peer in list(self.peers):
            await peer.close()

    async def notify(self, code: int, fields: dict[str, str]) -> None:
        """Send a one-way request to every client."""
        for peer in self.peers:
            await peer.send(encode_request(code, 1, fields, one_way=True))

    async def serve(self, *, task_status: TaskStatus[None]) -> None:
        self.port = self.port or self._reserved.reserve_any()
        listener = await anyio.create_tcp_listener(local_host="127.0.0.1", local_port=self.port)
        async with listener:
            task_status.started()
            await listener.serve(self._serve)

    async def _serve(self, stream: SocketStream) -> None:
        if self.tls is not None:
            try:
                stream = await TLSStream.wrap(
                    stream, ssl_context=self.tls, standard_compatible=False
                )
            except ssl.SSLError, anyio.EndOfStream, anyio.BrokenResourceError:
                await anyio.aclose_forcefully(stream)
                return
        peer = Peer(stream)
        self.peers.append(peer)
        framer = Framer()
        try:
            async with stream:
                while True:
                    data = await stream.receive()
                    answers = [self._answer(peer, frame) for frame in framer.feed(data)]
                    self.notify_waiters()
                    if out := b"".join(filter(None, answers)):
                        await peer.send(out)
        except (anyio.EndOfStream, anyio.BrokenResourceError, anyio.ClosedResourceError) as end:
            self.ends.append(type(end))
        finally:
            self.peers.remove(peer)
            self.gone(peer)
            self.notify_waiters()

    def gone(self, peer: Peer) -> None:
        """Handle the end of *peer*'s connection."""

    def _answer(self, peer: Peer, frame: Frame) -> bytes | None:
        self.requests.append(frame)
        if frame.is_response:
            return None
        handler = self.handlers.get(frame.code)
        if handler is None:
            return encode_response(frame, 3, remark=f" request type {frame.code} not supported")
        answer = handler(peer, frame)
        return None if frame.is_one_way else answer


@asynccontextmanager
async def running(*servers: FakeServer) -> AsyncIterator[None]:
    """Run the servers for the duration of the block."""
    async with anyio.create_task_group() as tasks:
        for server in servers:
            await tasks.start(server.serve)
        try:
            yield
        finally:
            tasks.cancel_scope.cancel()
