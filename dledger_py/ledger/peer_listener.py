"""Accepts the other members' connections and reads them.

Invariants:

- Incoming data is bounded by the frame reader, and the hello is checked before anything else is
  read. An unknown peer costs one small buffer for `HELLO_TIMEOUT_S`.
- Connections without a hello cannot keep a member out: at their limit, they give way to a new one.
- A refused peer gets the reason as the last frame of the connection. Both sides log it once, not at
  each dial that follows.

See also: the dialling side (`peer_link`), which peers are accepted (`admission`), one listener for
several groups (`peer_acceptor`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from mmap import MAP_PRIVATE, mmap
from typing import Never, Protocol

import structlog
import trio
from attrs import frozen

from dledger_py.actors import Inbox
from dledger_py.ledger.credentials import PeerCredentials
from dledger_py.ledger.duplicates import PeerConnection, PeerConnections, Process
from dledger_py.ledger.fetch_frames import (
    encode_refusal,
)
from dledger_py.ledger.frame_stream import FrameStream
from dledger_py.ledger.peer_frames import FrameReader, Hello, PeerFrameError, decode_hello
from dledger_py.ledger.peer_link import prepare
from dledger_py.runtime.addresses import own_address_of
from dledger_py.runtime.descriptors import FIRST_REQUEST_S
from dledger_py.runtime.host import Host, RealHost, Socket
from dledger_py.runtime.port_checks import bind_and_listen
from dledger_py.runtime.tls import NotTls, TlsError, listed

log = structlog.get_logger()

RECEIVE_BYTES = 1 << 20
"""One buffer for all connections, since each read is processed before the next: a few appends at a
time."""

HELLO_TIMEOUT_S = 5.0
"""A member sends its hello at once; a connection without one is closed after this time."""

UNIDENTIFIED_MAX = 64
"""Accepted connections without a valid hello yet. Connections with one are few: one for each member
of a group."""

REPEATED_S = 60.0
"""A machine that is refused for the same reason again within this time is logged at DEBUG."""

REFUSALS_KEPT = 64
"""Refusals remembered for that; beyond, all are forgotten and logged again."""


class Receiver(Protocol):
    """Gets the Raft messages of accepted connections."""

    def receive(self, peer: str, frames: Sequence[tuple[bytes, bytes]]) -> None:
        """Process frames of one member, in order. **Raises** FrameError to have the connection
        closed."""
        ...

    def found(self, hello: Hello) -> None:
        """A member has connected with this valid hello."""
        ...

    def lost(self, peer: str) -> None:
        """The connection from this member broke, and it has no newer one."""
        ...


@frozen
class RequestServer:
    """Answers requests on a connection: what follows the hello on the fetch channel."""

    serve: Callable[[Hello, FrameStream], Awaitable[None]]
    """Returns at the end of the connection. **Raises** FrameError, OSError."""


@frozen
class _Identified:
    """A connection with a valid hello."""

    sock: Socket
    reader: FrameReader
    hello: Hello
    frames: list[tuple[bytes, bytes]]
    """What came after it."""
    names: tuple[str, ...] | None
    """Those of the certificate; None without TLS."""


@frozen(eq=False)
class _Unidentified:
    """A connection whose hello has not arrived."""

    remote: str
    accepted_s: float
    scope: trio.CancelScope


class PeerListener:
    """Accepts the other members' connections and reads them."""

    def __init__(
        self,
        listener: Socket,
        admit: Callable[[Hello], Receiver | RequestServer | str],
        host: Host,
        credentials: PeerCredentials | None = None,
    ) -> None:
        """`admit` returns what reads the frames after a hello, or the reason to refuse it. Without
        `credentials` there is no TLS."""
        self._listener = listener
        self._admit = admit
        self._host = host
        self._credentials = credentials
        self._buffer = memoryview(mmap(-1, RECEIVE_BYTES, MAP_PRIVATE))  # pages come with their use
        self._connections = PeerConnections()
        self._request_scopes: dict[trio.CancelScope, str] = {}  # and their groups
        self._unidentified: list[_Unidentified] = []  # the oldest first
        self._refusals: dict[
            tuple[str, str], float
        ] = {}  # (machine, reason) and when it was logged

    async def run(self, inbox: Inbox[Never]) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._accept_for_ever, nursery)
                if self._credentials is not None:
                    nursery.start_soon(self._credentials.watch, self._host)
                inbox.ready()
                await inbox.wait_closed()
                nursery.cancel_scope.cancel()
        finally:
            # The socket stays open until the ledger ends: a restarted listener needs it.
            self._connections.clear()

    def close_group(self, group: str) -> None:
        """Close this group's connections. Its receiver gets no further call, not even `lost`."""
        self._connections.close_group(group)
        for scope, of_group in self._request_scopes.items():
            if of_group == group:
                scope.cancel()

    def close_connection(self, group: str, peer: str) -> None:
        """Close the connection of this member of this group, if there is one: it dials again."""
        if (connection := self._connections.get((group, peer))) is not None:
            connection.scope.cancel()

    async def _accept_for_ever(self, nursery: trio.Nursery) -> None:
        while True:
            await self._host.wait_readable(self._listener)
            try:
                sock, address = self._listener.accept()
            except BlockingIOError:
                continue
            except OSError as error:
                # Out of descriptors, or the peer has left: trying again at once helps with neither.
                self._log_refusal("", f"cannot accept connections: {error}")
                await trio.sleep(0.1)
                continue
            if len(self._unidentified) >= UNIDENTIFIED_MAX and not self._make_room(str(address)):
                self._log_refusal(str(address), "too many connections")
                sock.close()
                continue
            accepted = _Unidentified(str(address), trio.current_time(), trio.CancelScope())
            self._unidentified.append(accepted)
            nursery.start_soon(self._serve, sock, accepted)

    def _make_room(self, remote: str) -> bool:
        """Close the oldest connection of the machine that has the most, unless the new connection
        is from that machine too and the old one may be about to send its hello."""
        counts = Counter(_machine(waiting.remote) for waiting in self._unidentified)
        ((machine, _),) = counts.most_common(1)
        oldest = next(old for old in self._unidentified if _machine(old.remote) == machine)
        is_recent = trio.current_time() < oldest.accepted_s + FIRST_REQUEST_S
        if is_recent and machine == _machine(remote):
            return False
        self._log_refusal(oldest.remote, "too many connections")
        self._unidentified.remove(oldest)
        oldest.scope.cancel()
        return True

    async def _serve(self, sock: Socket, accepted: _Unidentified) -> None:
        identified: _Identified | None = None
        remote = accepted.remote
        try:
            try:
                prepare(sock)
                with accepted.scope:
                    identified = await self._wait_hello(sock)
            finally:
                if not accepted.scope.cancel_called:
                    self._unidentified.remove(accepted)
            if identified is not None:
                await self._read(identified, remote)
        except PeerFrameError as error:
            self._log_refusal(remote, str(error))
            if identified is not None:
                _send_refusal(identified.sock, str(error))
        except TlsError as error:
            self._log_refusal(remote, str(error))
            if isinstance(error, NotTls):
                _send_refusal(sock, "only TLS is spoken here, and tls_certificate is not set there")
        except OSError as error:
            log.debug("peer.broken", remote=remote, reason=str(error))
        finally:
            self._host.notify_closing(sock)
            sock.close()

    def _log_refusal(self, remote: str, reason: str) -> None:
        machine = _machine(remote)
        now = trio.current_time()
        logged_at = self._refusals.get((machine, reason))
        if logged_at is not None and now < logged_at + REPEATED_S:
            log.debug("peer.refused", remote=remote, reason=reason)
            return
        if len(self._refusals) >= REFUSALS_KEPT:
            self._refusals.clear()
        self._refusals[machine, reason] = now
        log.warning("peer.refused", remote=remote, reason=reason)

    async def _wait_hello(self, sock: Socket) -> _Identified | None:
        """The hello and what came with it; None if the peer closed the connection."""
        reader = FrameReader()
        frames: list[tuple[bytes, bytes]] = []
        names: tuple[str, ...] | None = None
        with trio.move_on_after(HELLO_TIMEOUT_S):
            if self._credentials is not None:
                sock = tls = await self._credentials.receive(sock, self._host)
                names = tls.names
            # The hello may have come with the end of the handshake: read before waiting.
            while self._receive(sock, reader, frames):
                if frames:
                    hello = decode_hello(*frames.pop(0))
                    return _Identified(sock, reader, hello, frames, names)
                await self._host.wait_readable(sock)
            return None
        raise PeerFrameError(f"no hello within {HELLO_TIMEOUT_S:g} s")

    async def _read(self, identified: _Identified, remote: str) -> None:
        """Read this connection, if its hello is accepted, until it ends or is replaced."""
        sock, hello, names = identified.sock, identified.hello, identified.names
        reader, frames = identified.reader, identified.frames
        if names is not None and hello.sender not in names:
            raise PeerFrameError(f"{hello.sender!r} came with a certificate for {listed(names)}")
        receiver = self._admit(hello)
        if isinstance(receiver, str):
            raise PeerFrameError(receiver)
        if isinstance(receiver, RequestServer):
            with trio.CancelScope() as scope:
                self._request_scopes[scope] = hello.group
                try:
                    await receiver.serve(hello, FrameStream(sock, self._host, reader, frames))
                finally:
                    del self._request_scopes[scope]
            return
        peer = hello.sender
        key = (hello.group, peer)
        structlog.contextvars.bind_contextvars(
            group=hello.group
        )  # this task serves only this group
        connection = PeerConnection(Process(hello.incarnation, _machine(remote)), hello)
        if (reason := await self._connections.refusal(key, connection)) is not None:
            raise PeerFrameError(reason)
        log.info("peer.accepted", peer=peer, remote=remote, incarnation=hello.incarnation)
        receiver.found(hello)
        error: Exception | None = None
        self._connections.replace(key, connection)
        with connection.scope:
            try:
                await self._read_frames(sock, reader, receiver, peer, frames, connection.scope)
            except (OSError, PeerFrameError) as raised:
                error = raised
        if self._connections.ended(key, connection):
            log.info("peer.lost", peer=peer, direction="from")
            receiver.lost(peer)
        if error is not None:
            raise error

    async def _read_frames(
        self,
        sock: Socket,
        reader: FrameReader,
        receiver: Receiver,
        peer: str,
        frames: list[tuple[bytes, bytes]],
        scope: trio.CancelScope,
    ) -> None:
        while True:
            if frames:
                if scope.cancel_called:  # cancelled after this task was woken: drop these
                    return
                receiver.receive(peer, frames)
                frames.clear()
            # Always visit the scheduler, also when there is more to read, so that other tasks run.
            await self._host.wait_readable(sock)
            if not self._receive(sock, reader, frames):
                return

    def _receive(
        self, sock: Socket, reader: FrameReader, frames: list[tuple[bytes, bytes]]
    ) -> bool:
        """Read what has arrived. False at the end of the stream."""
        try:
            count = sock.recv_into(self._buffer)
        except BlockingIOError:
            return True
        if count == 0:
            return False
        frames += reader.feed(self._buffer[:count])
        return True


def _machine(remote: str) -> str:
    """An address without the port, which differs each time."""
    return remote.partition(",")[0]


def _send_refusal(sock: Socket, reason: str) -> None:
    with suppress(OSError):
        sock.send(encode_refusal(reason))


def open_listener(address: str, port: int, host: Host | None = None) -> Socket:
    """A listening socket for `PeerListener`; port 0 lets the system choose. **Raises** OSError."""
    found = own_address_of(address)
    sock = (host or RealHost()).socket(found.family)
    bind_and_listen(sock, found.family, found.with_port(port), UNIDENTIFIED_MAX)
    sock.setblocking(False)
    return sock
