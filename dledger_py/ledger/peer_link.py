"""The connection to one peer: dials it, sends frames, and dials again after a failure.

Each member dials every other and only *sends* on what it dialled; it only *reads* what it accepted
(`peer_listener`). So the messages to one peer are one ordered stream with one owner, and the two
directions break and recover independently. The side that sees a connection break reports the peer
as lost at once: the end of a process is noticed by its connections, not by an election timeout.

Invariants:

- `PeerLink.flush` never waits. What the socket takes at once is sent before it returns; the rest is
  buffered up to a limit, beyond which frames are dropped and counted. Consensus tolerates loss
  better than delay.
- A drop never splits a frame: one that was begun is finished, or ends with its connection.

Non-blocking sockets are used directly: trio's own `send` always visits the scheduler, and most
sends here need no waiting.

See also: the bytes (`peer_frames`).
"""

from __future__ import annotations

import os
import socket
from collections import deque
from collections.abc import Callable, Sequence

import structlog
import trio
from attrs import frozen

from dledger_py.actors import SupervisedTask
from dledger_py.ledger.credentials import PeerCredentials
from dledger_py.ledger.fetch_frames import (
    REFUSAL_MAX_BYTES,
    decode_refusal,
)
from dledger_py.runtime import system
from dledger_py.runtime.host import Host, Socket
from dledger_py.runtime.tls import READ_MIN_BYTES, TlsError

log = structlog.get_logger()

PARTS_LIMIT = 16
"""More parts than this are joined before they are sent: the copy is cheaper than the kernel's walk
along them, and their number stays below its limit of 1024."""

UNACKNOWLEDGED_MAX_S = 5.0
"""Unacknowledged bytes older than this break a connection (TCP_USER_TIMEOUT). Otherwise, after a
long partition, the kernel's back-off could keep a working link silent for a minute."""

STABLE_S = 1.0
"""A connection that lasted this long resets the pause between dials. One that was closed at once
was refused, and dialling again at full speed would only flood two logs."""

UNREACHED_S = 10.0
"""A peer that cannot be reached for this long is logged, once: members that are started one after
the other miss each other for less."""


@frozen(kw_only=True)
class LinkStatistics:
    """One peer's outgoing connection."""

    peer: str
    connected: bool
    buffered_bytes: int
    frames_sent: int
    frames_dropped: int
    dials: int


class PeerLink(SupervisedTask):
    """The connection to one peer: dials, sends the hello and then frames, and dials again after a
    failure."""

    def __init__(
        self,
        peer: str,
        addresses: Sequence[tuple[str, int]],
        hello: Callable[[], bytes],
        *,
        buffer_max_bytes: int,
        connect_timeout_s: float,
        redial_max_s: float,
        on_lost: Callable[[str], None],
        on_refused: Callable[[str, str], None] = lambda peer, reason: None,
        host: Host,
        credentials: PeerCredentials | None = None,
    ) -> None:
        """`on_refused` gets the reason that the peer gave for closing a connection. Without
        `credentials` there is no TLS."""
        self.peer = peer
        self._addresses = addresses
        self._address = 0  # the index of the one in use
        self._hello = hello
        self._buffer_max_bytes = buffer_max_bytes
        self._connect_timeout_s = connect_timeout_s
        self._redial_max_s = redial_max_s
        self._on_lost = on_lost
        self._on_refused = on_refused
        self._host = host
        self._credentials = credentials
        self._socket: Socket | None = None
        self._unsent: list[bytes | memoryview] = []
        self._left: deque[memoryview] = deque()
        self._left_bytes = 0
        self._left_over = trio.Event()
        self._sooner = trio.Event()
        self._frames_sent = 0
        self._frames_dropped = 0
        self._dials = 0
        self._refusal = ""  # the reason logged last
        self._missed_since: float | None = None
        self._missed_logged = False

    def send(self, parts: Sequence[bytes | memoryview]) -> None:
        """Take the frame that `parts` make up for the next `flush`, or drop it."""
        if self._socket is None or self._left_bytes > self._buffer_max_bytes:
            self._frames_dropped += 1
            return
        self._frames_sent += 1
        self._unsent += parts

    def flush(self) -> None:
        """Send what was taken; what the socket does not accept follows as soon as possible."""
        parts = self._unsent
        sock = self._socket
        if not parts or sock is None:
            return
        self._unsent = []
        if len(parts) > PARTS_LIMIT:
            parts = [b"".join(parts)]
        if self._left:
            self._keep(parts, 0)
            return
        try:
            sent = sock.sendmsg(parts)
        except BlockingIOError:
            sent = 0
        except OSError:
            return  # the task that watches this connection reports it
        if sent < sum(map(len, parts)):
            self._keep(parts, sent)

    def use(self, addresses: Sequence[tuple[str, int]]) -> None:
        """Dial these from now on; the earlier ones come first among them."""
        self._addresses = addresses

    def dial_now(self) -> None:
        """End the pause between two dials: the peer has just connected."""
        self._sooner.set()

    def statistics(self) -> LinkStatistics:
        return LinkStatistics(
            peer=self.peer,
            connected=self._socket is not None,
            buffered_bytes=self._left_bytes,
            frames_sent=self._frames_sent,
            frames_dropped=self._frames_dropped,
            dials=self._dials,
        )

    async def work(self) -> None:
        pause_s = self._redial_max_s / 50
        while True:
            self._dials += 1
            began = trio.current_time()
            try:
                sock = await self._dial()
            except OSError as error:
                if isinstance(error, TlsError):
                    self._refused(str(error))
                else:
                    self._missed(error)
                log.debug("peer.dial_failed", peer=self.peer, reason=str(error))
                self._address = (self._address + 1) % len(self._addresses)
            else:
                self._missed_since, self._missed_logged = None, False
                await self._serve(sock)
            if trio.current_time() - began > STABLE_S + self._connect_timeout_s:
                pause_s = self._redial_max_s / 50
                self._refusal = ""
            self._sooner = trio.Event()
            # Jitter only shortens the pause, so the limit holds.
            with trio.move_on_after(pause_s * (0.5 + 0.5 * self._host.random.random())):
                await self._sooner.wait()
            pause_s = min(2 * pause_s, self._redial_max_s)

    async def _dial(self) -> Socket:
        host, port = self._addresses[self._address]
        with trio.move_on_after(self._connect_timeout_s):
            sock = await self._host.dial(host, port)
            prepare(sock)
            if self._credentials is None:
                return sock
            return await self._credentials.meet(sock, self.peer, self._host)
        raise OSError(f"no connection to {host}:{port} within {self._connect_timeout_s:g} s")

    async def _serve(self, sock: Socket) -> None:
        self._unsent.clear()
        self._left.clear()
        self._left_bytes = 0
        self._left_over = trio.Event()
        self._socket = sock
        reason = ""
        self._unsent.append(self._hello())
        self.flush()
        log.info("peer.dialled", peer=self.peer)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._write_left_over, sock, nursery.cancel_scope)
                reason = await wait_end(sock, self._host)
                nursery.cancel_scope.cancel()
        finally:
            self._socket = None
            self._host.notify_closing(sock)
            sock.close()
        if reason:
            self._refused(reason)
            self._address = (self._address + 1) % len(self._addresses)
            self._on_refused(self.peer, reason)
        log.info("peer.lost", peer=self.peer, direction="to")
        self._on_lost(self.peer)

    def _refused(self, reason: str) -> None:
        host, port = self._addresses[self._address]
        address = f"{host}:{port}"
        if reason == self._refusal:
            log.debug("peer.dial_refused", peer=self.peer, address=address, reason=reason)
            return
        self._refusal = reason
        log.warning("peer.dial_refused", peer=self.peer, address=address, reason=reason)

    def _missed(self, error: OSError) -> None:
        at = trio.current_time()
        if self._missed_since is None:
            self._missed_since = at
        if self._missed_logged or at - self._missed_since < UNREACHED_S:
            return
        self._missed_logged = True
        host, port = self._addresses[self._address]
        cause: BaseException = error.__cause__ or error
        if isinstance(cause, BaseExceptionGroup):  # one for each address of the name
            cause = cause.exceptions[0]
        number = cause.errno if isinstance(cause, OSError) else None
        reason = os.strerror(number) if number and number > 0 else getattr(cause, "strerror", None)
        log.warning(
            "peer.not_reached",
            peer=self.peer,
            address=f"{host}:{port}",
            reason=reason or str(error),
        )

    def _keep(self, parts: Sequence[bytes | memoryview], sent: int) -> None:
        for part in parts:
            if sent >= len(part):
                sent -= len(part)
                continue
            rest = memoryview(part)[sent:]
            sent = 0
            self._left.append(rest)
            self._left_bytes += len(rest)
        self._left_over.set()

    async def _write_left_over(self, sock: Socket, scope: trio.CancelScope) -> None:
        left = self._left
        while True:
            if not left:
                self._left_over = trio.Event()
                await self._left_over.wait()
            await self._host.wait_writable(sock)
            while left:
                try:
                    sent = sock.send(left[0])
                except BlockingIOError:
                    break
                except OSError:
                    scope.cancel()
                    return
                self._left_bytes -= sent
                if sent < len(left[0]):
                    left[0] = left[0][sent:]
                    break
                left.popleft()


async def wait_end(sock: Socket, host: Host) -> str:
    """Wait until the other side closes or breaks a connection on which it sends nothing but a
    reason to close it. Returns that reason, or an empty text."""
    heard = b""
    while True:
        await host.wait_readable(sock)
        try:
            content = sock.recv(READ_MIN_BYTES)
        except BlockingIOError:
            continue
        except TlsError as error:
            return str(
                error
            )  # with TLS 1.3, the dialling side learns only here that its certificate was refused
        except OSError:
            break
        if not content:
            break
        heard += content[: REFUSAL_MAX_BYTES - len(heard)]
    return decode_refusal(heard)


def prepare(sock: Socket) -> None:
    """Make the socket non-blocking, send small packets at once, and limit unacknowledged time."""
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if (option := system.TCP_USER_TIMEOUT) is not None:
        sock.setsockopt(socket.IPPROTO_TCP, option, int(UNACKNOWLEDGED_MAX_S * 1000))
