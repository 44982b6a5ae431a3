"""The gRPC server, which accepts connections, performs their I/O and enforces the limits.

One task reads from all sockets and another writes to them, so each connection needs only one send
call per event-loop iteration. A connection has a separate task only during its handshake, and a
call has one only if the service does not accept it in `Service.try_start`.

Invariants:
- Invalid input from a client closes only that client's connection. At a limit on pending
  connections, the server closes connections from the address with the most. Established connections
  and memory are shared between owners, as in the remoting server.
- The reading task yields after `READ_SLICE_S`, because a broker's heartbeats may share the event
  loop.
- A call that may have waited through a freeze of the process is refused with REFUSED_STREAM. Its
  deadline would otherwise start anew (see `remoting.stale_input`).
"""

import select
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Final

import structlog
import trio
from attrs import Factory, define

from dledger_py.grpc.calls import GrpcCall, GrpcError, GrpcStatus, Service
from dledger_py.grpc.connection import OUTPUT_BUFFER_BYTES, Http2Connection
from dledger_py.grpc.frames import ErrorCode, Http2Error
from dledger_py.grpc.headers import encode_trailers
from dledger_py.grpc.limits import GrpcLimits
from dledger_py.grpc.stream import TIMEOUT_TRAILERS, Stream
from dledger_py.grpc.tls import TlsAcceptor
from dledger_py.limits import LimitRecorder, ReachedLimits, capacity
from dledger_py.remoting.inbound import enable_probes
from dledger_py.remoting.log_limit import LogRateLimiter
from dledger_py.remoting.memory_budget import MemoryBudget
from dledger_py.remoting.pending import PendingConnections
from dledger_py.remoting.proxy_protocol import HeaderReader, TrustedBalancers
from dledger_py.remoting.stale_input import CLOSE_REASON, StaleInput
from dledger_py.remoting.wire.proxy_header import ProxyHeaderError
from dledger_py.runtime import reactor, system
from dledger_py.runtime.addresses import join_address, unmapped
from dledger_py.runtime.alarm import Alarm
from dledger_py.runtime.descriptors import ConnectionShares, ConnectionSlot, connection_budget
from dledger_py.runtime.freezes import FreezeWatch
from dledger_py.runtime.host import RealHost, Socket
from dledger_py.runtime.pollers import READABLE, WRITABLE, Poller
from dledger_py.runtime.tls import TlsError

log = structlog.get_logger()

RECEIVE_BYTES: Final = 96 << 10  # per read from one connection
READ_SLICE_S: Final = 0.005
# Reading pauses while the unsent output exceeds this size.
UNREAD_BYTES_MAX: Final = 4 * OUTPUT_BUFFER_BYTES
UNSENT_BYTES_MAX: Final = OUTPUT_BUFFER_BYTES  # in the kernel, excluding the data in flight
ACCEPTS_MAX: Final = 64  # per event-loop iteration
ACCEPT_PAUSE_S: Final = 0.1  # the pause when the process is out of file descriptors
SWEEP_INTERVAL_S: Final = 1.0
EXPIRY_INTERVAL_S: Final = 0.05  # the minimum time between two searches for expired calls
DRAIN_POLL_S: Final = 0.01

_SHUTDOWN_REASON: Final = "the server is shutting down"
_EMPTY_BUFFER: Final = memoryview(b"")


@define(eq=False)
class _Transport:
    """The socket and I/O state of a connection."""

    socket: Socket
    slot: ConnectionSlot
    handshake: trio.CancelScope = Factory(trio.CancelScope)
    events: int = 0  # the events that epoll monitors, or 0 during the handshake
    unsent: memoryview = _EMPTY_BUFFER
    on_closed: Callable[[], None] | None = None
    is_probed: bool = False


class GrpcServer:
    """Serves gRPC on one listening socket. An instance can be run only once."""

    _nursery: trio.Nursery
    _epoll: Poller
    _listener: Socket

    def __init__(
        self,
        service: Service,
        tls: TlsAcceptor,
        limits: GrpcLimits,
        *,
        authenticates: bool,
        proxy_protocol_from: Sequence[str] = (),
        reached: LimitRecorder | None = None,
    ) -> None:
        """Create a server.

        If `authenticates` is true, each connection is subject to the limits on unauthenticated
        connections until the service calls `mark_authenticated`.
        """
        self.limits = limits
        self.budget = MemoryBudget(limits.memory_bytes)
        self.message_bytes_max = min(limits.message_bytes_max, self.budget.limit_bytes // 2)
        self.reached = reached or ReachedLimits()
        self._shares = ConnectionShares("grpc_connections", limits.connections_max, self.reached)
        self._service = service
        self._tls = tls
        self._authenticates = authenticates
        self._balancers = TrustedBalancers(proxy_protocol_from)
        self._transports: dict[Http2Connection, _Transport] = {}
        self._by_descriptor: dict[int, Http2Connection] = {}
        self._handshakes: PendingConnections[Http2Connection] = PendingConnections()
        self._unauthenticated: PendingConnections[Http2Connection] = PendingConnections()
        self._dirty: set[Http2Connection] = set()
        self._is_corked = False
        self._is_stopping = False
        self._flusher = reactor.Signal()
        self._expiry = Alarm()  # for the earliest deadline of the calls that have no task
        self._buffer = memoryview(bytearray(RECEIVE_BYTES))
        self._log_limit = LogRateLimiter()
        self.freezes = FreezeWatch(time.monotonic, self._refuse_waiting_calls)
        self._stale: StaleInput[Http2Connection] = StaleInput(time.monotonic)

    async def run(self, listener: Socket, stop: trio.Event) -> None:
        """Serve until `stop` is set, then close the listener and let open calls finish.

        Cancellation closes all connections immediately.
        """
        listener.setblocking(False)
        self._listener = listener
        with closing(system.open_poller()) as self._epoll:
            try:
                async with trio.open_nursery() as self._nursery:
                    for task in (self._read_ready, self._sweep, self._expire):
                        self._nursery.start_soon(task)
                    self._nursery.start_soon(self._flusher.serve, self._flush_all)
                    self._nursery.start_soon(self.freezes.run, self._review_stale)
                    async with trio.open_nursery() as accept_nursery:
                        accept_nursery.start_soon(self._accept, listener)
                        await stop.wait()
                        accept_nursery.cancel_scope.cancel()
                    listener.close()
                    self._is_stopping = True
                    await self._drain()
                    self._nursery.cancel_scope.cancel()
            finally:
                self._is_stopping = True
                trailers = encode_trailers(GrpcStatus.UNAVAILABLE, _SHUTDOWN_REASON)
                for connection in list(self._transports):
                    for stream in list(connection.streams.values()):
                        stream.finish(trailers)
                    self._close(connection, _SHUTDOWN_REASON, ErrorCode.NO_ERROR)

    async def _drain(self) -> None:
        for connection, transport in list(self._transports.items()):
            if transport.events:
                connection.go_away(ErrorCode.NO_ERROR, _SHUTDOWN_REASON)
            else:
                self._close(connection, _SHUTDOWN_REASON, ErrorCode.NO_ERROR)
        with trio.move_on_after(self.limits.drain_s):
            while True:
                if not any(conn.streams or conn.out_bytes for conn in self._transports):
                    return
                await trio.sleep(DRAIN_POLL_S)

    # --- for connections and streams -------------------------------------------------------------

    def start_calls(self, streams: list[Stream]) -> None:
        service = self._service
        for stream in streams:
            if not stream.try_start(service):
                stream.continue_in_task(service.serve)
            elif stream.deadline < self._expiry.deadline:
                self._expiry.set(stream.deadline)

    def start_task(self, stream: Stream, serve: Callable[[GrpcCall], Awaitable[None]]) -> None:
        with suppress(RuntimeError):  # The nursery has closed, and `run` is about to end the call.
            self._nursery.start_soon(stream.run, serve, name="grpc call")

    def on_disconnect(self, connection: Http2Connection, callback: Callable[[], None]) -> None:
        if transport := self._transports.get(connection):
            transport.on_closed = callback
        elif not self._is_stopping:
            callback()

    def probe_peer(self, connection: Http2Connection) -> None:
        if (transport := self._transports.get(connection)) and not transport.is_probed:
            transport.is_probed = True
            enable_probes(transport.socket)

    def flush_soon(self, connection: Http2Connection) -> None:
        """Schedule a flush, which sends the connection's output and updates its memory use."""
        if not (self._dirty or self._is_corked):
            self._flusher.set()
        self._dirty.add(connection)

    def cork(self, work: Callable[[], None]) -> None:
        """Call `work`, and then send the output that it has produced without waking a task."""
        self._is_corked = True
        try:
            work()
        finally:
            self._is_corked = False
            self._flush_all()

    def mark_authenticated(self, connection: Http2Connection, user: str) -> None:
        owner, transport = f"user {user}", self._transports.get(connection)
        if transport and not self._shares.try_assign(transport.slot, owner):
            text = f"{owner} has too many connections to this proxy; close some of them"
            raise GrpcError(GrpcStatus.RESOURCE_EXHAUSTED, text)
        self._set_owner(connection, owner)
        connection.unauthenticated = False
        self._unauthenticated.discard(connection)
        self._mark_used(connection)

    def _set_owner(self, connection: Http2Connection, owner: str) -> None:
        self.budget.forget(connection)  # The memory is charged again by the next flush.
        connection.owner = owner

    def _mark_used(self, connection: Http2Connection) -> None:
        if transport := self._transports.get(connection):
            transport.slot.used = True

    def may_log(self, connection: Http2Connection, reason: str) -> bool:
        return self._log_limit.allows(connection.remote[0], reason, trio.current_time())

    # --- accepting -------------------------------------------------------------------------------

    async def _accept(self, listener: Socket) -> None:
        while True:
            await trio.lowlevel.wait_readable(listener)
            self.freezes.check()
            try:
                for _ in range(ACCEPTS_MAX):
                    sock, peer = listener.accept()
                    self._admit(sock, unmapped(peer))
            except BlockingIOError, ConnectionAbortedError:
                pass
            except OSError as error:
                if self._log_limit.allows("", "accept", trio.current_time()):
                    log.warning("grpc.accepting_paused", reason=error.strerror)
                await trio.sleep(ACCEPT_PAUSE_S)

    def _admit(self, sock: Socket, remote: tuple[str, int]) -> None:
        limits, now_s = self.limits, trio.current_time()
        connection = Http2Connection(self, remote, now_s)
        close = partial(
            self._close, connection, "evicted at the connection limit before its first call"
        )
        slot = connection_budget().acquire("grpc", join_address(*remote), close)
        if slot is None and self._unauthenticated:
            victim = self._unauthenticated.victim_by_connection_count()
            self._evict(victim, "open_files", "too many connections")
            slot = connection_budget().acquire("grpc", join_address(*remote), close)
        if slot is None:
            self.reached.record("open_files", connection.owner)
            sock.close()
            return
        transport = self._transports[connection] = _Transport(sock, slot)
        self._stale.admit(connection)
        self._handshakes.add(connection, now_s + limits.handshake_timeout_s)
        if self._authenticates:
            connection.unauthenticated = True
            self._unauthenticated.add(connection, now_s + limits.unauthenticated_timeout_s)
        if len(self._handshakes) > limits.handshakes_max:
            victim = self._handshakes.victim_by_connection_count()
            self._evict(victim, "pending_connections", "too many unfinished handshakes")
        if len(self._unauthenticated) > limits.unauthenticated_max:
            victim = self._unauthenticated.victim_by_connection_count()
            self._evict(victim, "pending_connections", "too many unauthenticated connections")
        if len(self._transports) > capacity(limits.connections_max):
            pending = self._unauthenticated or self._handshakes
            self._evict(
                pending.victim_by_connection_count(), "grpc_connections", "too many connections"
            )
        self._nursery.start_soon(self._establish, connection, transport)

    async def _establish(self, connection: Http2Connection, transport: _Transport) -> None:
        sock = transport.socket
        assert isinstance(sock, socket.socket), "simulations have no gRPC"
        with transport.handshake:
            try:
                sock.setblocking(False)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                # On a slow link, the kernel would otherwise queue seconds of data before the next
                # response, and a call could end long before its client has the response.
                if (option := system.TCP_NOTSENT_LOWAT) is not None:
                    with suppress(OSError):  # Some sandboxes lack this option.
                        sock.setsockopt(socket.IPPROTO_TCP, option, UNSENT_BYTES_MAX)
                early_data = await self._read_proxy_header(connection, sock)
                transport.socket = await self._tls.accept(sock, connection.remote[0]) or sock
                if not self._authenticates and connection in self._transports:
                    self._assign_to_address(connection, transport)
                self.freezes.check()
                if early_data:
                    connection.on_received(early_data, trio.current_time())
                self._epoll.register(sock.fileno(), READABLE)
            except Exception as error:  # This includes errors from a concurrent `_close`.
                self._fail(connection, error)
                return
            transport.events = READABLE
            self._by_descriptor[sock.fileno()] = connection
            connection.start()
            if transport.socket is not sock:  # Epoll cannot report data that TLS has buffered.
                self._read(connection)

    def _assign_to_address(self, connection: Http2Connection, transport: _Transport) -> None:
        if not self._shares.try_assign(transport.slot, connection.owner):
            reason = "the client's address has too many connections"
            raise Http2Error(reason, ErrorCode.ENHANCE_YOUR_CALM)

    async def _read_proxy_header(self, connection: Http2Connection, sock: socket.socket) -> bytes:
        """Read an optional PROXY protocol header, and return any client data that was consumed.

        The HTTP/2 preface and a PROXY protocol header both start with "PR", so the reader may
        consume the first bytes of the preface.

        **Raises** ProxyHeaderError if the header is malformed, and OSError if the connection fails.
        """
        if connection.remote[0] not in self._balancers:
            return b""
        reader = HeaderReader(sock)
        if endpoints := (await reader.read()).endpoints:
            connection.remote = endpoints.source
            self._set_owner(connection, f"host {connection.remote[0]}")
            self._transports[connection].slot.peer = join_address(*endpoints.source)
            self._handshakes.update_address(connection)
            self._unauthenticated.update_address(connection)
        return reader.consumed_bytes

    # --- reading and writing ---------------------------------------------------------------------

    async def _read_ready(self) -> None:
        def read() -> bool:
            self.cork(self._read_slice)
            return True

        await reactor.while_readable(RealHost(), self._epoll.fileno(), read)

    def _read_slice(self) -> None:
        now_s = time.monotonic()
        if now_s >= self.freezes.frozen_at_s:
            self.freezes.check()
        until_s = now_s + READ_SLICE_S
        # Check the clock after each socket. Epoll returns the ready sockets in rotation.
        while time.monotonic() < until_s and (ready_sockets := self._epoll.poll(0, 1)):
            ((descriptor, events),) = ready_sockets
            connection = self._by_descriptor[descriptor]
            if events & ~WRITABLE or connection.reader.has_backlog:
                self._read(connection)
            self._dirty.discard(connection)
            self._flush(connection)
        if self._stale.exists:
            self._review_stale()

    def _refuse_waiting_calls(self) -> None:
        log.warning("grpc.freeze_ended")
        self._stale.mark_all(self._transports)
        self._review_stale()

    def _review_stale(self) -> None:
        if not self._stale.exists:
            return
        ready = dict(self._epoll.poll(0, len(self._transports) + 1))

        def has_input(connection: Http2Connection) -> bool:
            transport = self._transports[connection]
            return (
                not transport.events & READABLE
                or connection.reader.held_bytes() > 0
                or transport.socket.fileno() in ready
            )

        is_empty = not _has_pending_connection(self._listener)
        for connection in self._stale.review(has_input, is_accept_queue_empty=is_empty):
            self._close(connection, CLOSE_REASON, ErrorCode.NO_ERROR)

    def _read(self, connection: Http2Connection) -> None:
        size = 0
        try:
            if not connection.reader.has_backlog:
                size = self._transports[connection].socket.recv_into(self._buffer)
                if not size:
                    raise ConnectionAbortedError
                if connection.is_stale:
                    self._stale.record(connection, size)
            connection.on_received(self._buffer[:size], trio.current_time())
        except BlockingIOError:
            pass
        except Exception as error:
            self._fail(connection, error)
        if connection.streams and not connection.unauthenticated:
            self._mark_used(connection)
        if connection.reader.has_settings:
            self._handshakes.discard(connection)

    def _flush_all(self) -> None:
        dirty_connections, self._dirty = self._dirty, set()
        for connection in dirty_connections:
            self._flush(connection)

    def _flush(self, connection: Http2Connection) -> None:
        if (transport := self._transports.get(connection)) is None:
            return
        try:
            _send(connection, transport)
        except OSError as error:
            self._fail(connection, error)
            return
        # Also request WRITABLE if there is a backlog of frames. Unless the client has stopped
        # reading, the event fires immediately and processing resumes.
        events = WRITABLE if transport.unsent or connection.reader.has_backlog else 0
        if connection.out_bytes <= UNREAD_BYTES_MAX:
            events |= READABLE
        if events != transport.events:
            transport.events = events
            self._epoll.modify(transport.socket.fileno(), events)
        self._count_memory(connection)

    # --- closing ---------------------------------------------------------------------------------

    def _count_memory(self, connection: Http2Connection) -> None:
        budget, pending = self.budget, self._unauthenticated
        budget.count(connection)
        if connection.unauthenticated:
            pending.record_progress(connection)
            limit_bytes = min(self.limits.unauthenticated_bytes_max, budget.limit_bytes // 2)
            while pending.held_bytes > limit_bytes:
                reason = "unauthenticated connections use too much memory"
                self._evict(pending.victim_by_bytes(), "pending_connections", reason)
        if budget.exceeded:
            # Rank by size alone, because a consumer in a long poll also looks idle.
            for victim in budget.choose_victims((conn, 0.0) for conn in self._transports):
                self._evict(victim, "grpc_memory", "connections use too much memory")

    def _evict(self, connection: Http2Connection, limit: str, reason: str) -> None:
        self.reached.record(limit, connection.owner)
        self._close(connection, reason)

    async def _sweep(self) -> None:
        limits = self.limits
        while True:
            await trio.sleep(SWEEP_INTERVAL_S)
            now_s = trio.current_time()
            self._log_limit.advance(now_s)
            for connection in self._handshakes.overdue(now_s):
                self._close(connection, "the handshake timed out")
            for connection in self._unauthenticated.overdue(now_s):
                self._close(
                    connection, "the client did not authenticate in time", ErrorCode.NO_ERROR
                )
            for connection in list(self._by_descriptor.values()):
                if connection.streams:
                    connection.last_used_s = now_s
                    self._keep_alive(connection, now_s - connection.last_received_s)
                elif now_s - connection.last_used_s >= limits.idle_timeout_s:
                    self._close(connection, "idle", ErrorCode.NO_ERROR)

    async def _expire(self) -> None:
        """End the calls that have no task once their deadlines have passed."""
        while True:
            await self._expiry.wait()
            now_s = trio.current_time()
            for connection in self._transports:
                for stream in [call for call in connection.streams.values() if not call.has_task]:
                    if stream.deadline <= now_s:
                        stream.finish(TIMEOUT_TRAILERS)
                    elif stream.deadline < self._expiry.deadline:
                        self._expiry.set(stream.deadline)
            await trio.sleep(EXPIRY_INTERVAL_S)

    def _keep_alive(self, connection: Http2Connection, silent_s: float) -> None:
        if not connection.pinged and silent_s >= self.limits.keepalive_s:
            connection.ping()
        elif silent_s >= 2 * self.limits.keepalive_s:
            self._close(connection, "the client did not respond to a PING", ErrorCode.CANCEL)

    def _fail(self, connection: Http2Connection, error: Exception) -> None:
        if isinstance(error, Http2Error):
            self._close(connection, str(error), error.code)
        elif isinstance(error, TlsError):
            self._close(connection, f"TLS: {error}", ErrorCode.PROTOCOL_ERROR)
        elif isinstance(error, ProxyHeaderError):
            self._close(connection, str(error), ErrorCode.PROTOCOL_ERROR)
        elif isinstance(error, OSError):
            self._close(connection, "closed by peer", ErrorCode.NO_ERROR)
        elif connection in self._transports:
            if self.may_log(connection, "a connection failed"):
                log.error("grpc.connection_failed", exc_info=error)
            self._close(connection, "internal server error", ErrorCode.INTERNAL_ERROR)

    def _close(
        self,
        connection: Http2Connection,
        reason: str,
        code: ErrorCode = ErrorCode.ENHANCE_YOUR_CALM,
    ) -> None:
        """Close the connection immediately, sending a GOAWAY first if that does not block."""
        if (transport := self._transports.pop(connection, None)) is None:
            return
        log_method = log.warning if code and self.may_log(connection, reason) else log.debug
        log_method("grpc.connection_closed", peer="{}:{}".format(*connection.remote), reason=reason)
        for stream in list(connection.streams.values()):
            stream.close()
        transport.handshake.cancel()
        if transport.events:
            connection.go_away(code, reason)
            with suppress(OSError):
                _send(connection, transport)
            del self._by_descriptor[transport.socket.fileno()]
            self._epoll.unregister(transport.socket.fileno())
        trio.lowlevel.notify_closing(transport.socket)
        transport.socket.close()
        self._shares.release(transport.slot)
        self._handshakes.discard(connection)
        self._unauthenticated.discard(connection)
        self._stale.forget(connection)
        self.budget.forget(connection)
        if transport.on_closed is not None and not self._is_stopping:
            transport.on_closed()


def _has_pending_connection(listener: Socket) -> bool:
    if listener.fileno() < 0:  # The server is shutting down.
        return False
    poll = select.poll()
    poll.register(listener.fileno(), select.POLLIN)
    return bool(poll.poll(0))


def _send(connection: Http2Connection, transport: _Transport) -> None:
    """Make one send call. Afterwards, `unsent` is empty only if there is nothing left to send.

    **Raises** OSError if the socket fails.
    """
    unsent = transport.unsent or memoryview(connection.take_output())
    if not unsent:
        return
    try:
        sent_bytes = transport.socket.send(unsent)
    except BlockingIOError:
        sent_bytes = 0
    connection.out_bytes -= sent_bytes
    transport.unsent = unsent[sent_bytes:] or memoryview(connection.take_output())
