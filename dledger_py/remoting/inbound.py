"""The state of an accepted connection, including its outstanding requests and unsent data.

A connection has no task of its own. The server reads from the socket, dispatches the requests and
flushes the responses. Handlers see a connection only through the `router.Connection` protocol.

A connection is *full* if it has too many outstanding requests or too much unread response data. To
apply back-pressure, the server stops reading from a full connection until usage falls below half of
every limit. Each byte limit is capped at the connection's share of the free memory (see
`memory_budget`). Frames that were already received wait in the connection's backlog, so the limits
hold even if one read contains many small requests with large responses.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final

import structlog
from attrs import define, frozen

from dledger_py.remoting.accepted_tls import AcceptedTls
from dledger_py.remoting.memory_budget import COUNTED_MIN_BYTES, REQUEST_BYTES
from dledger_py.remoting.rests import Rests
from dledger_py.remoting.wire import progress
from dledger_py.remoting.wire.frame import JSON, Frame, Framer, encode_request
from dledger_py.remoting.wire.message import pack_host, unpack_host
from dledger_py.remoting.wire.proxy_header import Endpoints
from dledger_py.remoting.wire.schema import Request, encode
from dledger_py.runtime import system
from dledger_py.runtime.addresses import join_address, unmapped
from dledger_py.runtime.descriptors import ConnectionSlot
from dledger_py.runtime.host import Socket

if TYPE_CHECKING:
    from dledger_py.remoting.connections import ConnectionTable

log = structlog.get_logger()

# The maximum number of outstanding requests from the server to one client, such as relayed admin
# calls. Java allows 65535.
OUTSTANDING_REQUESTS_MAX: Final = 1024

_OPAQUE_MAX: Final = 2**31 - 1


@frozen(kw_only=True)
class ServerLimits:
    """The limits of a server.

    When a limit is reached, the server pauses or rejects connections instead of buffering more
    data.
    """

    # There is also a reserve for the owners that have few connections, and the file descriptor
    # limit may be lower. See `dledger_py.runtime.descriptors`.
    connections_max: int = 10_000
    # A consumer keeps one pull outstanding per queue. Java clients allow up to 65535 calls.
    outstanding_requests_max: int = 16_384
    # The total size of the requests in progress, mostly sends that are being written to the log.
    # This is enough for four maximum-size frames.
    outstanding_bytes_max: int = 64 * 1024 * 1024
    # The total size of the responses that a slow client has not read yet. This is enough for 32
    # full pull responses.
    out_bytes_max: int = 8 * 1024 * 1024
    # The hard limit on unread responses. A connection that exceeds it is closed. Unread responses
    # can exceed `out_bytes_max` when many long polls complete at the same time.
    out_bytes_fatal: int = 128 * 1024 * 1024
    # A connection is closed after this long without reads or writes, as in RocketMQ.
    idle_timeout_s: float = 120.0
    # The maximum number of unfinished TLS handshakes. Each takes a few milliseconds, so all of them
    # can finish before the timeout.
    handshakes_max: int = 1024
    # The handshake timeout is the same as in Netty's SslHandler. It also applies to a PROXY
    # protocol header.
    handshake_timeout_s: float = 10.0
    # The maximum number of connections that have not sent a valid signature yet. The limit applies
    # only if the server requires authentication. It is high because a Java client keeps an idle
    # connection to each standby name server.
    unauthenticated_max: int = 4096
    # The authentication timeout equals the idle timeout, so enabling access control does not close
    # idle connections any sooner.
    unauthenticated_timeout_s: float = 120.0
    # The total memory that unauthenticated connections may use. The default is enough for 32
    # clients whose first request is a 4 MiB send. The limit is also capped at half of the memory
    # budget.
    unauthenticated_bytes_max: int = 128 * 1024 * 1024


@frozen(kw_only=True)
class ServerStatistics:
    """A server's statistics. `connections` and `paused` are gauges, and the rest are totals."""

    connections: int
    paused: int
    accepted: int
    rejected: int
    requests: int
    received_bytes: int
    sent_bytes: int


@define
class ConnectionQuota:
    """The current per-connection limits, capped at a connection's share of the free memory."""

    outstanding_requests: int
    outstanding_bytes: int
    out_bytes: int

    def update(self, limits: ServerLimits, share_bytes: int) -> None:
        self.outstanding_requests = min(
            limits.outstanding_requests_max, share_bytes // REQUEST_BYTES
        )
        self.outstanding_bytes = min(limits.outstanding_bytes_max, share_bytes)
        self.out_bytes = min(limits.out_bytes_max, share_bytes)


PROBE_INTERVAL_S: Final = 5
PEER_TIMEOUT_S: Final = 20
"""How long the machine of a probed client may fail to acknowledge data or keepalive probes."""

UNANSWERED_MAX: Final = PEER_TIMEOUT_S // PROBE_INTERVAL_S - 1
"""The number of keepalive probes that a dead machine misses before `PEER_TIMEOUT_S` is over."""


def enable_probes(sock: Socket) -> None:
    """Make the socket fail if the peer's machine does not respond for `PEER_TIMEOUT_S`."""
    options = (
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, system.TCP_KEEPIDLE, PROBE_INTERVAL_S),
        (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_INTERVAL_S),
        (socket.IPPROTO_TCP, system.TCP_USER_TIMEOUT, PEER_TIMEOUT_S * 1000),
    )
    for level, option, value in options:
        if option is not None:
            with suppress(OSError):  # The connection has closed.
                sock.setsockopt(level, option, value)


def update_peer_timeout(sock: Socket) -> None:
    """Turn off the timeout of `enable_probes` while the peer's machine responds, and on otherwise.

    Linux also applies that timeout to a full receive window, so it would disconnect a live process
    that is not reading. The timeout counts from the start of the silence, whenever it is turned on.
    """
    if system.TCP_USER_TIMEOUT is None or system.TCP_INFO is None:
        return
    with suppress(OSError):  # The connection has closed.
        _, _, retransmits, probes = sock.getsockopt(socket.IPPROTO_TCP, system.TCP_INFO, 4)
        timeout_ms = PEER_TIMEOUT_S * 1000 if max(retransmits, probes) >= UNANSWERED_MAX else 0
        sock.setsockopt(socket.IPPROTO_TCP, system.TCP_USER_TIMEOUT, timeout_ms)


class InboundConnection:
    """A connection from a client. `router.Connection` documents the interface for handlers."""

    __slots__ = (
        "_close_callbacks",
        "_next_opaque",
        "_reply_callbacks",
        "_server",
        "attributes",
        "backlog",
        "backlog_bytes",
        "blocked",
        "closed",
        "counted_bytes",
        "counted_since_ns",
        "dirty",
        "framer",
        "id",
        "is_local",
        "is_stale",
        "is_watched",
        "last_active_tick",
        "local",
        "notice_due_s",
        "out",
        "out_bytes",
        "outstanding_bytes",
        "outstanding_requests",
        "owner",
        "packed_remote",
        "paused",
        "queued",
        "remote",
        "rests",
        "serialization",
        "slot",
        "socket",
        "tag_ns",
        "tls",
        "unauthenticated",
        "uses_bulk",
    )

    slot: ConnectionSlot  # The server sets this when it admits the connection.

    def __init__(self, number: int, sock: Socket, peer: Any, server: ConnectionTable) -> None:
        self.id = number
        self.socket = sock
        self.tls: AcceptedTls | None = None  # the same object as `socket` after a TLS handshake
        self.is_local = False  # whether `socket` is a `LocalSocket`
        self.is_stale = False  # See `stale_input`.
        self.is_watched = False  # whether keepalive probes replace the idle timeout
        self.unauthenticated = False  # whether the server is waiting for a valid signature
        self.packed_remote = pack_host(peer[0], peer[1])  # in the format of stored messages
        self.remote = unpack_host(self.packed_remote)
        self.owner = f"host {self.remote[0]}"  # See `ConnectionShares`.
        self.local = unmapped(sock.getsockname())
        self.closed = False
        self.attributes: dict[str, Any] = {}
        self.framer = Framer()
        self.uses_bulk = False  # See `BulkHandler.bulk_codes`.
        self.serialization = JSON  # the header format that the peer uses
        self.last_active_tick = 0
        self.notice_due_s = inf  # See `wire.progress`. It is finite once the client has asked.
        # The frames that have been received but not yet served, and whether reading is paused.
        self.backlog: deque[Frame] = deque()
        self.backlog_bytes = 0
        self.paused = False
        self.rests = Rests()
        # The state that `fair_queue` keeps for this connection.
        self.queued = False
        self.tag_ns = 0
        self.counted_bytes = 0  # the bytes charged to the memory budget
        self.counted_since_ns = 0  # when `counted_bytes` last changed
        # The unsent data, whether the socket's buffer is full, and whether a flush is scheduled.
        self.out: deque[bytes | memoryview] = deque()
        self.out_bytes = 0
        self.blocked = False
        self.dirty = False
        self.outstanding_requests = 0
        self.outstanding_bytes = 0
        self._server = server
        self._reply_callbacks: dict[int, Callable[[Frame | None], None]] = {}
        self._next_opaque = 1
        self._close_callbacks: list[Callable[[], None]] = []

    @property
    def peer(self) -> str:
        """The client's address, formatted for logging."""
        return join_address(*self.remote)

    # --- methods for handlers

    def respond(self, request_size: int, head: bytes, body: bytes | memoryview) -> None:
        """Queue a response, and mark its request as complete."""
        if self.closed:
            return
        self.outstanding_requests -= 1
        self.outstanding_bytes -= request_size
        if head:
            self._put(head, body)
        elif self.paused and not self.dirty:
            self._server.mark_dirty(self)

    def respond_all(self, requests: int, request_bytes: int, responses: bytes) -> None:
        """Queue the concatenated responses to several requests, and mark the requests as complete.

        This method does not wake the background flush task, so the caller must arrange a flush.
        """
        if self.closed:
            return
        self.outstanding_requests -= requests
        self.outstanding_bytes -= request_bytes
        self.out.append(responses)
        self.out_bytes += len(responses)
        if not self.dirty:
            self._server.mark_dirty(self, wake=False)

    def mark_throttled(self, requests: int) -> None:
        self.rests.mark_throttled(requests)

    def request(
        self,
        request: Request[Any],
        body: bytes = b"",
        *,
        on_reply: Callable[[Frame | None], None] | None = None,
    ) -> int:
        """Implement `Connection.request`, with a limit on the number of outstanding requests."""
        if self.closed or (on_reply is not None and self._is_backlogged()):
            if on_reply is not None:
                on_reply(None)
            return 0
        opaque = self._next_opaque
        self._next_opaque = opaque % _OPAQUE_MAX + 1
        if on_reply is not None:
            self._reply_callbacks[opaque] = on_reply
        fields = encode(request)
        frame = encode_request(
            request.code,
            opaque,
            fields,
            body,
            one_way=on_reply is None,
            serialization=self.serialization,
        )
        self._put(frame, b"")
        return opaque

    def forget(self, number: int) -> None:
        self._reply_callbacks.pop(number, None)

    def on_close(self, callback: Callable[[], None]) -> None:
        if self.closed:
            callback()
        else:
            self._close_callbacks.append(callback)

    def watch_peer(self) -> None:
        if not self.is_watched:
            self.is_watched = True
            self.probe_peer()

    def probe_peer(self) -> None:
        if not self.is_local:
            enable_probes(self.socket)

    def mark_authenticated(self, user: str) -> None:
        if self.unauthenticated:
            self._server.mark_authenticated(self, user)

    # --- methods for the server

    def set_endpoints(self, endpoints: Endpoints) -> None:
        """Replace the socket's addresses with the addresses that a load balancer reported."""
        self.remote, self.local = endpoints
        self.packed_remote = pack_host(*self.remote)
        self.slot.peer = self.peer

    def report_progress(self, now_s: float) -> None:
        """Send a progress notice, if one is due."""
        if now_s >= self.notice_due_s and not self.closed:
            self.notice_due_s = now_s + progress.INTERVAL_S
            self._put(progress.NOTICE, b"")

    def is_full(self) -> bool:
        return self.exceeds(self._server.quota) and self.exceeds(self._server.quota_for(self))

    def exceeds(self, quota: ConnectionQuota) -> bool:
        return (
            self.outstanding_requests >= quota.outstanding_requests
            or self.outstanding_bytes >= quota.outstanding_bytes
            or self.out_bytes >= quota.out_bytes
        )

    def can_resume(self) -> bool:
        """Check whether usage is below half of every limit, so that reading can resume."""
        quota = self._server.quota_for(self)
        return (
            self.outstanding_requests * 2 <= quota.outstanding_requests
            and self.outstanding_bytes * 2 <= quota.outstanding_bytes
            and self.out_bytes * 2 <= quota.out_bytes
            and not self.rests.is_resting
        )

    def held_bytes(self) -> int:
        """Return the number of bytes that the connection keeps in memory."""
        return (
            self.out_bytes
            + self.outstanding_bytes
            + REQUEST_BYTES * self.outstanding_requests
            + self.backlog_bytes
            + self.framer.pending_bytes
            + (0 if self.tls is None else self.tls.unsent_bytes)
        )

    def may_need_accounting(self) -> bool:
        """Check cheaply whether `held_bytes` may be large enough to charge to the budget.

        The result is False for most connections, because they have only one small request
        outstanding.
        """
        return (
            self.outstanding_requests > 1
            or self.outstanding_bytes + self.out_bytes > COUNTED_MIN_BYTES // 2
            or bool(self.backlog)
            or self.framer.pending_bytes > 0
        )

    def stalled_s(self, now_ns: int) -> float:
        """Return how long the connection's memory use has been unchanged, in seconds."""
        if self.held_bytes() != self.counted_bytes:
            return 0.0
        return (now_ns - self.counted_since_ns) / 1e9

    def droppable_bytes(self) -> int:
        """Return the number of bytes that closing the connection would free immediately.

        Requests in progress are excluded, because they continue after the connection is closed.
        """
        return (
            self.held_bytes() - self.outstanding_bytes - REQUEST_BYTES * self.outstanding_requests
        )

    def defer_frames(self, frames: Iterable[Frame]) -> None:
        """Append frames to the backlog, to be served on the connection's next turn."""
        for frame in frames:
            self.backlog.append(frame)
            self.backlog_bytes += frame.size

    def next_frame(self) -> Frame:
        """Remove and return the first frame of the backlog."""
        frame = self.backlog.popleft()
        self.backlog_bytes -= frame.size
        return frame

    def deliver_response(self, frame: Frame) -> None:
        """Pass a client's response to the waiting callback. Unexpected responses are ignored."""
        callback = self._reply_callbacks.pop(frame.opaque, None)
        if callback is not None:
            callback(frame)
        elif frame.code == progress.CODE and self.notice_due_s == inf:
            self.notice_due_s = -inf

    def end(self) -> list[Callable[[], None]]:
        """Mark the connection as closed, and return the callbacks that the caller must run."""
        self.closed = True
        self.queued = False
        self.backlog.clear()
        self.backlog_bytes = 0
        replies = [partial(callback, None) for callback in self._reply_callbacks.values()]
        self._reply_callbacks.clear()
        callbacks, self._close_callbacks = self._close_callbacks, []
        return [*replies, *callbacks]

    def next_chunk(self, size_max: int) -> bytes | memoryview:
        """Remove and return the data for one send call, up to about *size_max* bytes.

        A large buffer is never joined with others, because its unsent part would be copied again
        after every partial write.
        """
        out = self.out
        if len(out) == 1 or len(out[0]) * 4 >= size_max:
            return out.popleft()
        if self.out_bytes <= size_max:
            chunk = b"".join(out)
            out.clear()
            return chunk
        parts = [out.popleft()]
        size = len(parts[0])
        while out and size + len(out[0]) <= size_max:
            size += len(out[0])
            parts.append(out.popleft())
        return b"".join(parts) if len(parts) > 1 else parts[0]

    def _is_backlogged(self) -> bool:
        """Check whether the client has too much unread data or too many outstanding requests."""
        return (
            len(self._reply_callbacks) >= OUTSTANDING_REQUESTS_MAX
            or self.out_bytes >= self._server.quota_for(self).out_bytes
        )

    def _put(self, head: bytes, body: bytes | memoryview) -> None:
        self.out.append(head)
        self.out_bytes += len(head)
        if body:
            self.out.append(body)
            self.out_bytes += len(body)
        if not self.dirty:
            self._server.mark_dirty(self)


def log_failure(connection: InboundConnection, frame: Frame, error: Exception) -> None:
    """Log an unexpected exception from a handler.

    Such an exception is a bug in the server. The client receives SYSTEM_ERROR.
    """
    log.error(
        "remoting.handler_failed",
        conn=connection.id,
        peer=connection.peer,
        code=frame.code,
        exc_info=error,
    )
