"""The outgoing connection to one peer, which reconnects automatically after a failure.

Each member connects to every other member. It only *sends* on the connections that it opened, and
only *reads* from the connections that it accepted (see `peer_listener`). The messages to a peer
therefore form one ordered stream with a single owner, and the two directions fail and recover
independently. A broken connection is reported immediately, so the exit of a peer's process is
detected without waiting for an election timeout.

Invariants:
- `PeerLink.send` never blocks. It sends as much as the socket accepts and buffers the rest. When
  the buffer is full, new frames are dropped and counted, because Raft tolerates lost messages
  better than delayed ones.
- A frame is never partially dropped. Once part of a frame has been sent, the rest follows unless
  the connection closes.
- When the member's first secret changes, the link replaces its connection before that expires.
  Neither side reports the replacement as a loss, which could cause an election.

The link uses non-blocking sockets directly, because Trio's `send` always yields to the scheduler
and most sends here do not need to wait.

See also: `peer_frames` for the wire format.
"""

import os
import socket
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors import SupervisedTask
from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.ledger.peers.member_proof import MemberProof, PeerTrust
from dledger_py.ledger.peers.proof_exchange import ProofFailed, ProofUnsupported, challenge
from dledger_py.ledger.repair.fetch_frames import (
    REFUSAL_MAX_BYTES,
    decode_refusal,
)
from dledger_py.runtime import system
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.host import Host, Socket
from dledger_py.runtime.tls import READ_MIN_BYTES, TlsError

log = structlog.get_logger()

PARTS_LIMIT = 16
"""The maximum number of separate buffers in one send. The caller concatenates any more.

Copying is cheaper than having the kernel process many small buffers, and it keeps the buffer count
below the kernel's limit of 1024.
"""

UNACKNOWLEDGED_MAX_S = 5.0
"""How long sent data may stay unacknowledged before the connection is closed (TCP_USER_TIMEOUT).

Without this limit, TCP's retransmission backoff could keep a link silent for a minute after a long
partition has healed.
"""

STABLE_CONNECTION_S = 1.0
"""How long a connection must last before the reconnect backoff is reset.

A connection that closes immediately has been rejected, and reconnecting without a backoff would
flood the logs on both sides.
"""

UNREACHABLE_WARNING_DELAY_S = 10.0
"""How long a peer must be unreachable before a warning is logged. The warning is not repeated.

The delay avoids warnings when members are simply started one after another.
"""


@frozen(kw_only=True)
class LinkStatistics:
    """The state and the counters of the outgoing connection to one peer."""

    peer: str
    connected: bool
    buffered_bytes: int
    frames_sent: int
    frames_dropped: int
    dials: int


@define(eq=False)
class PeerLink(SupervisedTask):
    """Maintains the outgoing connection to one peer, and sends frames on it after the hello."""

    peer: str
    _addresses: Sequence[tuple[str, int]]
    _hello: Callable[[], bytes]
    _buffer_max_bytes: int
    _connect_timeout_s: float
    _redial_max_s: float
    _host: Host
    _on_lost: Callable[[str], None]
    _on_refused: Callable[[str, str], None] = lambda peer, reason: None
    """Called with the peer's name and its reason for rejecting a connection."""
    _credentials: PeerCredentials | None = None
    """The link uses TLS only if it has credentials."""
    _proof: MemberProof | None = None
    refusal: str = field(default="", init=False)
    """The last rejection reason that was logged."""
    _address: int = field(default=0, init=False)
    """The index of the current address."""
    _socket: Socket | None = field(default=None, init=False)
    _replacement: tuple[Socket, PeerTrust] | None = field(default=None, init=False)
    """A connection with a newer proof, which is about to take the place of `_socket`."""
    _backlog: deque[memoryview] = field(factory=deque, init=False)
    _backlog_bytes: int = field(default=0, init=False)
    _has_backlog: trio.Event = field(factory=trio.Event, init=False)
    _redial_now: trio.Event = field(factory=trio.Event, init=False)
    _frames_sent: int = field(default=0, init=False)
    _frames_dropped: int = field(default=0, init=False)
    _dials: int = field(default=0, init=False)
    _unreachable_since: float | None = field(default=None, init=False)
    _unreachable_logged: bool = field(default=False, init=False)

    def send(self, parts: Sequence[bytes | memoryview], size_bytes: int) -> None:
        """Send the frame that consists of `parts`, and buffer what the socket does not accept.

        `size_bytes` is the size of all parts, of which there may be at most `PARTS_LIMIT`. The
        frame is dropped if the link is disconnected or its buffer is full.
        """
        if self._socket is None or self._backlog_bytes > self._buffer_max_bytes:
            self._frames_dropped += 1
            return
        self._frames_sent += 1
        try:
            sent_bytes = 0 if self._backlog else self._socket.sendmsg(parts)
        except BlockingIOError:
            sent_bytes = 0
        except OSError:
            return  # The task that monitors the connection reports the error.
        if sent_bytes < size_bytes:
            self._buffer_unsent(parts, sent_bytes)

    def use(self, addresses: Sequence[tuple[str, int]]) -> None:
        """Replace the peer's addresses. The previous addresses must be a prefix of the new ones."""
        self._addresses = addresses

    def dial_now(self) -> None:
        """Skip the current reconnect delay, because the peer has just connected to this member."""
        self._redial_now.set()

    def statistics(self) -> LinkStatistics:
        return LinkStatistics(
            peer=self.peer,
            connected=self._socket is not None,
            buffered_bytes=self._backlog_bytes,
            frames_sent=self._frames_sent,
            frames_dropped=self._frames_dropped,
            dials=self._dials,
        )

    async def work(self) -> None:
        pause_s = self._redial_max_s / 50
        while True:
            self._dials += 1
            started_at = trio.current_time()
            try:
                sock, trust = await self._dial()
            except OSError as error:
                if isinstance(error, TlsError | ProofFailed):
                    self._log_refusal(str(error))
                else:
                    self._log_unreachable(error)
                log.debug("peer.dial_failed", peer=self.peer, reason=str(error))
                self._address = (self._address + 1) % len(self._addresses)
            else:
                self._unreachable_since, self._unreachable_logged = None, False
                await self._serve(sock, trust)
            if trio.current_time() - started_at > STABLE_CONNECTION_S + self._connect_timeout_s:
                pause_s = self._redial_max_s / 50
                self.refusal = ""
            self._redial_now = trio.Event()
            # Jitter only shortens the delay, so the maximum is never exceeded.
            with trio.move_on_after(pause_s * (0.5 + 0.5 * self._host.random.random())):
                await self._redial_now.wait()
            pause_s = min(2 * pause_s, self._redial_max_s)

    async def _dial(self) -> tuple[Socket, PeerTrust]:
        address, timeout_s = self._addresses[self._address], self._connect_timeout_s
        return await dial_peer(
            self.peer, address, timeout_s, self._host, self._credentials, self._proof
        )

    async def _serve(self, sock: Socket, trust: PeerTrust) -> None:
        """Use the connection, and then those that replace it, until the current one is lost."""
        # The previous connection stays open here. If it were closed before the peer had read the
        # hello of its replacement, the peer would report a loss.
        previous = None
        try:
            while True:
                reason = await self._use(sock, trust)
                if self._replacement is None:
                    break
                self._close(previous)
                previous, (sock, trust), self._replacement = sock, self._replacement, None
        finally:
            unused, self._replacement = self._replacement, None
            self._socket = None
            for opened in (previous, sock, unused[0] if unused else None):
                self._close(opened)
        if reason:
            self._log_refusal(reason)
            self._address = (self._address + 1) % len(self._addresses)
            self._on_refused(self.peer, reason)
        log.info("peer.lost", peer=self.peer, direction="to")
        self._on_lost(self.peer)

    async def _use(self, sock: Socket, trust: PeerTrust) -> str:
        """Send on the connection until it ends or has a replacement. Return the peer's reason."""
        self._backlog.clear()
        self._backlog_bytes = 0
        self._has_backlog = trio.Event()
        self._socket = sock
        reason = ""
        hello = self._hello()
        self.send([hello], len(hello))
        log.info("peer.dialled", peer=self.peer)
        async with trio.open_nursery() as nursery:
            scope = nursery.cancel_scope
            nursery.start_soon(self._write_backlog, sock, scope)
            if trust.can_expire:
                nursery.start_soon(trust.cancel_when_expired, scope, self._host)
            if trust.secrets:
                nursery.start_soon(self._find_replacement, trust, scope)
            reason = await wait_for_close(sock, self._host)
            scope.cancel()
        return reason

    async def _find_replacement(self, trust: PeerTrust, scope: trio.CancelScope) -> None:
        """Once `trust` is outdated, open a connection that is not, and cancel `scope`."""
        while self._replacement is None:
            await trust.wait_outdated()
            with suppress(OSError):  # The current connection still works, so try again later.
                sock, new_trust = await self._dial()
                if new_trust.is_current:
                    self._replacement = sock, new_trust
                else:
                    self._close(sock)
        scope.cancel()

    def _close(self, sock: Socket | None) -> None:
        if sock is not None:
            self._host.notify_closing(sock)
            sock.close()

    def _log_refusal(self, reason: str) -> None:
        host, port = self._addresses[self._address]
        address = join_address(host, port)
        if reason == self.refusal:
            log.debug("peer.dial_refused", peer=self.peer, address=address, reason=reason)
            return
        self.refusal = reason
        log.warning("peer.dial_refused", peer=self.peer, address=address, reason=reason)

    def _log_unreachable(self, error: OSError) -> None:
        now = trio.current_time()
        if self._unreachable_since is None:
            self._unreachable_since = now
        if self._unreachable_logged or now - self._unreachable_since < UNREACHABLE_WARNING_DELAY_S:
            return
        self._unreachable_logged = True
        host, port = self._addresses[self._address]
        cause: BaseException = error.__cause__ or error
        if isinstance(cause, BaseExceptionGroup):  # The group has one error per resolved address.
            cause = cause.exceptions[0]
        error_number = cause.errno if isinstance(cause, OSError) else None
        reason = (
            os.strerror(error_number)
            if error_number and error_number > 0
            else getattr(cause, "strerror", None)
        )
        log.warning(
            "peer.not_reached",
            peer=self.peer,
            address=join_address(host, port),
            reason=reason or str(error),
        )

    def _buffer_unsent(self, parts: Sequence[bytes | memoryview], sent_bytes: int) -> None:
        for part in parts:
            if sent_bytes >= len(part):
                sent_bytes -= len(part)
                continue
            unsent = memoryview(part)[sent_bytes:]
            sent_bytes = 0
            self._backlog.append(unsent)
            self._backlog_bytes += len(unsent)
        self._has_backlog.set()

    async def _write_backlog(self, sock: Socket, scope: trio.CancelScope) -> None:
        backlog = self._backlog
        while True:
            if not backlog:
                self._has_backlog = trio.Event()
                await self._has_backlog.wait()
            await self._host.wait_writable(sock)
            while backlog:
                try:
                    sent_bytes = sock.send(backlog[0])
                except BlockingIOError:
                    break
                except OSError:
                    scope.cancel()
                    return
                self._backlog_bytes -= sent_bytes
                if sent_bytes < len(backlog[0]):
                    backlog[0] = backlog[0][sent_bytes:]
                    break
                backlog.popleft()


async def dial_peer(
    peer: str,
    address: tuple[str, int],
    timeout_s: float,
    host: Host,
    credentials: PeerCredentials | None,
    proof: MemberProof | None,
) -> tuple[Socket, PeerTrust]:
    """Open a connection to `peer` that is ready for the hello, on any channel.

    Connecting and the proof may each take `timeout_s`. **Raises** OSError, which is TlsError or
    ProofFailed if either side has refused the other.
    """
    sock = await _connect(peer, address, timeout_s, host, credentials)
    if proof is None or not proof.secrets():
        return sock, PeerTrust(proof)
    with suppress(ProofUnsupported), ExitStack() as on_failure:
        on_failure.callback(sock.close)
        on_failure.callback(host.notify_closing, sock)
        with trio.move_on_after(timeout_s):
            trust = await challenge(sock, peer, proof, host)
            on_failure.pop_all()
            return sock, trust
        raise OSError(f"{join_address(*address)} did not respond within {timeout_s:g} s")
    return await _connect(peer, address, timeout_s, host, credentials), PeerTrust(proof)


async def _connect(
    peer: str,
    address: tuple[str, int],
    timeout_s: float,
    host: Host,
    credentials: PeerCredentials | None,
) -> Socket:
    with trio.move_on_after(timeout_s):
        sock = await host.dial(*address)
        set_socket_options(sock)
        if credentials is None:
            return sock
        return await credentials.connect_tls(sock, peer, host)
    raise OSError(f"could not connect to {join_address(*address)} within {timeout_s:g} s")


async def wait_for_close(sock: Socket, host: Host) -> str:
    """Wait until an outgoing connection is closed or fails, and return the peer's reason.

    The only data that the peer sends after the proof is a rejection reason. Return an empty string
    if there was none.
    """
    received = b""
    while True:
        await host.wait_readable(sock)
        try:
            content = sock.recv(READ_MIN_BYTES)
        except BlockingIOError:
            continue
        except TlsError as error:
            # With TLS 1.3, the client does not learn until this point that its certificate was
            # rejected.
            return str(error)
        except OSError:
            break
        if not content:
            break
        received += content[: REFUSAL_MAX_BYTES - len(received)]
    return decode_refusal(received)


def set_socket_options(sock: Socket) -> None:
    """Make the socket non-blocking, and set TCP_NODELAY and, if available, TCP_USER_TIMEOUT."""
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if (option := system.TCP_USER_TIMEOUT) is not None:
        sock.setsockopt(socket.IPPROTO_TCP, option, int(UNACKNOWLEDGED_MAX_S * 1000))
