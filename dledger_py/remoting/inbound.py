"""The state of one accepted connection: requests without an answer, and bytes that wait to be sent.

It has no task and makes no decision about the loop: the server reads, dispatches and flushes.
Handlers see it as `router.Connection`.

Back-pressure: a connection is *full* while too many of its requests are unanswered, or too many
bytes wait for the client to read. The limit is its own, or its share of the free memory
(`memory_budget`). A full connection is not read until it is below half of every limit. Frames
already received wait in its backlog, so that one read of small requests for large answers cannot
exceed the limit either.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

import structlog
from attrs import define, frozen

from dledger_py.remoting.accepted_tls import AcceptedTls
from dledger_py.remoting.memory_budget import COUNTED_MIN_BYTES, REQUEST_BYTES
from dledger_py.remoting.wire.frame import JSON, Frame, Framer, encode_request
from dledger_py.remoting.wire.message import pack_host, unpack_host
from dledger_py.remoting.wire.proxy_header import Endpoints
from dledger_py.remoting.wire.schema import Request, encode
from dledger_py.runtime.descriptors import ConnectionSlot
from dledger_py.runtime.host import Socket

log = structlog.get_logger()

# Requests of this server that wait for a client's response: relayed admin calls. Java allows 65535.
REPLIES_AWAITED_MAX: Final = 1024

_OPAQUE_MAX: Final = 2**31 - 1


@frozen(kw_only=True)
class ServerLimits:
    """What one server accepts; beyond it connections are paused or refused, and nothing is
    buffered."""

    # The process may have descriptors for fewer: see `dledger_py.runtime.descriptors`.
    connections_max: int = 10_000
    # A consumer holds one pull per queue; Java's clients allow themselves 65535 calls.
    unanswered_max: int = 16_384
    # Bodies of sends on their way through the log: four frames of the largest size.
    unanswered_bytes_max: int = 64 * 1024 * 1024
    # Answers a slow reader has not taken: 32 full pull answers.
    out_bytes_max: int = 8 * 1024 * 1024
    # Held requests that all come due at once may pass the limit above; beyond this one the
    # connection is closed.
    out_bytes_fatal: int = 128 * 1024 * 1024
    # As Netty's idle handler in RocketMQ: neither read nor written for this long.
    idle_timeout_s: float = 120.0
    # Unfinished TLS handshakes: at a few ms each, the last is done before its deadline.
    handshakes_max: int = 1024
    # As Netty's SslHandler. It also limits the time for a PROXY protocol header.
    handshake_timeout_s: float = 10.0
    # Connections without a valid signature so far, on a server that authenticates. Every Java
    # client keeps a silent one to each name server that it does not use.
    unauthenticated_max: int = 4096
    # The idle timeout, so that those are not closed more often than without access control.
    unauthenticated_timeout_s: float = 120.0
    # What they hold together: 32 first sends of 4 MiB. At most half of the memory budget.
    unauthenticated_bytes_max: int = 128 * 1024 * 1024


@frozen(kw_only=True)
class ServerStatistics:
    """Totals since the start, except for the first two."""

    connections: int
    paused: int
    accepted: int
    turned_away: int
    requests: int
    received_bytes: int
    sent_bytes: int


@define
class Allowed:
    """What one connection may hold at the moment: its limits, or its share of the free memory."""

    unanswered: int
    unanswered_bytes: int
    out_bytes: int

    def update(self, limits: ServerLimits, share_bytes: int) -> None:
        self.unanswered = min(limits.unanswered_max, share_bytes // REQUEST_BYTES)
        self.unanswered_bytes = min(limits.unanswered_bytes_max, share_bytes)
        self.out_bytes = min(limits.out_bytes_max, share_bytes)


class ServerView(Protocol):
    """The part of the server that a connection uses."""

    allowed: "Allowed"

    def mark_dirty(self, connection: "InboundConnection", *, wake: bool = True) -> None:
        """Look at this connection at the next flush."""

    def mark_authenticated(self, connection: "InboundConnection") -> None:
        """Lift the limits for unauthenticated connections."""


class InboundConnection:
    """A client's connection. `router.Connection` describes the attributes without a comment
    here."""

    __slots__ = (
        "_awaited",
        "_close_callbacks",
        "_next_opaque",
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
        "last_active_tick",
        "local",
        "out",
        "out_bytes",
        "packed_remote",
        "paused",
        "queued",
        "remote",
        "serialization",
        "slot",
        "socket",
        "tag_ns",
        "tls",
        "unanswered",
        "unanswered_bytes",
        "unauthenticated",
        "uses_bulk",
    )

    slot: ConnectionSlot  # set by the server once it has admitted the connection

    def __init__(self, number: int, sock: Socket, peer: Any, server: ServerView) -> None:
        self.id = number
        self.socket = sock
        self.tls: AcceptedTls | None = None  # the same as `socket`, after a handshake
        self.unauthenticated = False  # whether the server waits for a valid signature
        self.packed_remote = pack_host(peer[0], peer[1])  # as records hold it
        self.remote = unpack_host(self.packed_remote)
        local = sock.getsockname()
        self.local: tuple[str, int] = (local[0], local[1])
        self.closed = False
        self.attributes: dict[str, Any] = {}
        self.framer = Framer()
        self.uses_bulk = False  # see `BulkHandler.bulk_codes`
        self.serialization = JSON  # what this peer writes, hence can read
        self.last_active_tick = 0
        # Frames received and not served yet, and whether reading is paused.
        self.backlog: deque[Frame] = deque()
        self.backlog_bytes = 0
        self.paused = False
        # Whether it waits in the queue, and what it has used: see `fair_queue`.
        self.queued = False
        self.tag_ns = 0
        self.counted_bytes = 0  # by the memory budget
        self.counted_since_ns = 0  # when that number last changed
        # Bytes on their way out, whether the socket refused some, and whether a flush is due.
        self.out: deque[bytes | memoryview] = deque()
        self.out_bytes = 0
        self.blocked = False
        self.dirty = False
        self.unanswered = 0
        self.unanswered_bytes = 0
        self._server = server
        self._awaited: dict[int, Callable[[Frame | None], None]] = {}
        self._next_opaque = 1
        self._close_callbacks: list[Callable[[], None]] = []

    @property
    def peer(self) -> str:
        """The address for log lines."""
        return f"{self.remote[0]}:{self.remote[1]}"

    # --- what handlers use

    def respond(self, request_size: int, head: bytes, body: bytes) -> None:
        """Queue a response, and count the request as answered."""
        if self.closed:
            return
        self.unanswered -= 1
        self.unanswered_bytes -= request_size
        if head:
            self._put(head, body)
        elif self.paused and not self.dirty:
            self._server.mark_dirty(self)

    def respond_all(self, requests: int, request_bytes: int, answers: bytes) -> None:
        """Queue the joined responses to some requests, and count those as answered. The caller
        sees to a flush, which saves waking the task that would do it."""
        if self.closed:
            return
        self.unanswered -= requests
        self.unanswered_bytes -= request_bytes
        self.out.append(answers)
        self.out_bytes += len(answers)
        if not self.dirty:
            self._server.mark_dirty(self, wake=False)

    def request(
        self,
        request: Request[Any],
        body: bytes = b"",
        *,
        on_reply: Callable[[Frame | None], None] | None = None,
    ) -> int:
        """As `Connection.request`: at most REPLIES_AWAITED_MAX answers are awaited."""
        if self.closed or (on_reply is not None and self._owes_too_much()):
            if on_reply is not None:
                on_reply(None)
            return 0
        opaque = self._next_opaque
        self._next_opaque = opaque % _OPAQUE_MAX + 1
        if on_reply is not None:
            self._awaited[opaque] = on_reply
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
        self._awaited.pop(number, None)

    def on_close(self, callback: Callable[[], None]) -> None:
        if self.closed:
            callback()
        else:
            self._close_callbacks.append(callback)

    def mark_authenticated(self) -> None:
        """The client has proved who it is: the limits for unauthenticated connections end."""
        if self.unauthenticated:
            self.slot.used = True
            self._server.mark_authenticated(self)

    # --- what the server uses

    def set_endpoints(self, endpoints: Endpoints) -> None:
        """Use the addresses that a balancer has reported in place of those of the socket."""
        self.remote, self.local = endpoints
        self.packed_remote = pack_host(*self.remote)
        self.slot.peer = self.peer

    def is_full(self) -> bool:
        allowed = self._server.allowed
        return (
            self.unanswered >= allowed.unanswered
            or self.unanswered_bytes >= allowed.unanswered_bytes
            or self.out_bytes >= allowed.out_bytes
        )

    def is_relieved(self) -> bool:
        """Whether the connection is below half of every limit, so that reading may go on."""
        allowed = self._server.allowed
        return (
            self.unanswered * 2 <= allowed.unanswered
            and self.unanswered_bytes * 2 <= allowed.unanswered_bytes
            and self.out_bytes * 2 <= allowed.out_bytes
        )

    def held_bytes(self) -> int:
        """As `memory_budget.Holder`."""
        return (
            self.out_bytes
            + self.unanswered_bytes
            + REQUEST_BYTES * self.unanswered
            + self.backlog_bytes
            + self.framer.pending_bytes
            + (0 if self.tls is None else self.tls.unsent_bytes)
        )

    def holds_something(self) -> bool:
        """Whether `held_bytes` may be worth counting: most connections have one small request."""
        return (
            self.unanswered > 1
            or self.unanswered_bytes + self.out_bytes > COUNTED_MIN_BYTES // 2
            or bool(self.backlog)
            or self.framer.pending_bytes > 0
        )

    def stalled_s(self, now_ns: int) -> float:
        """For how long it has held the same bytes."""
        if self.held_bytes() != self.counted_bytes:
            return 0.0
        return (now_ns - self.counted_since_ns) / 1e9

    def droppable_bytes(self) -> int:
        """As `memory_budget.Holder`. Requests in work are not included: they go on after the
        connection closes."""
        return self.held_bytes() - self.unanswered_bytes - REQUEST_BYTES * self.unanswered

    def put_back(self, frames: Iterable[Frame]) -> None:
        """Keep frames until this connection is served again."""
        for frame in frames:
            self.backlog.append(frame)
            self.backlog_bytes += frame.size

    def next_frame(self) -> Frame:
        """Take the first frame of the backlog."""
        frame = self.backlog.popleft()
        self.backlog_bytes -= frame.size
        return frame

    def take_reply(self, frame: Frame) -> None:
        """Take a response to a request of this server; an unexpected one is ignored."""
        callback = self._awaited.pop(frame.opaque, None)
        if callback is not None:
            callback(frame)

    def end(self) -> list[Callable[[], None]]:
        """Mark as closed; returns the callbacks to call."""
        self.closed = True
        self.queued = False
        self.backlog.clear()
        self.backlog_bytes = 0
        replies = [_with_none(callback) for callback in self._awaited.values()]
        self._awaited.clear()
        callbacks, self._close_callbacks = self._close_callbacks, []
        return replies + callbacks

    def next_chunk(self, size_max: int) -> bytes | memoryview:
        """Take what one send should try: everything, up to about *size_max* bytes. A long part goes
        alone, so that its rest is not copied again if the socket accepts little at a time."""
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

    def _owes_too_much(self) -> bool:
        """Whether the client reads nothing, or owes too many answers, so that it gets no further
        request."""
        return (
            len(self._awaited) >= REPLIES_AWAITED_MAX
            or self.out_bytes >= self._server.allowed.out_bytes
        )

    def _put(self, head: bytes, body: bytes) -> None:
        self.out.append(head)
        self.out_bytes += len(head)
        if body:
            self.out.append(body)
            self.out_bytes += len(body)
        if not self.dirty:
            self._server.mark_dirty(self)


def _with_none(callback: Callable[[Frame | None], None]) -> Callable[[], None]:
    return lambda: callback(None)


def log_failure(connection: InboundConnection, frame: Frame, error: Exception) -> None:
    """Log an exception that is not a refusal: it is a bug of this server. The client got
    SYSTEM_ERROR."""
    log.error(
        "remoting.handler_failed",
        conn=connection.id,
        peer=connection.peer,
        code=frame.code,
        exc_info=error,
    )
