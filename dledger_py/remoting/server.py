"""The remoting server, in which one task serves all sockets.

In each iteration, the task polls a private epoll set and reads each ready socket once into a shared
buffer. It dispatches every complete frame synchronously. It then calls `on_iteration_end`, in which
the broker proposes all the collected commands as one batch. Finally, the task writes each
connection's responses with a single send call. No message needs a task switch, and batches grow
naturally as the sockets get busier.

The work in an iteration is bounded. After ITERATION_NS, or while other connections are waiting, a
connection is deferred to a later iteration. `fair_queue` orders the deferred connections so that
lightly loaded ones go first. The unsent part of a large response is deferred in the same way.

Invariants:
- Every resource is bounded by `ServerLimits`. A connection that exceeds its quota is paused while
  the others continue.
- The total memory of all connections is bounded by `memory_budget`.
- A connection that sends an invalid frame is closed with one log line. Other connections are not
  affected.
- Synchronous handlers run inside the iteration and must not block. Each call of an `async` handler
  runs in a separate task.
- Other tasks run between any two iterations.
- After `refuse_waiting_requests`, no request that was already waiting reaches a handler (see
  `stale_input`).
- A timer or another task may complete responses between iterations. Unless a handler calls `flush`
  directly, a background task calls `flush` shortly afterwards to send them.

See also: `connections` accepts and closes connections, `inbound` keeps the state of each
connection, and `handshakes` handles the PROXY protocol and TLS.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from mmap import MAP_PRIVATE, mmap
from typing import Any, Final

import structlog
import trio

from dledger_py.actors.incarnation import FailStop
from dledger_py.limits import ReachedLimits
from dledger_py.remoting.connections import STOPPED, ConnectionTable
from dledger_py.remoting.inbound import (
    InboundConnection,
    ServerLimits,
    ServerStatistics,
    log_failure,
    update_peer_timeout,
)
from dledger_py.remoting.listeners import AddressUnavailable
from dledger_py.remoting.memory_budget import COUNTED_MIN_BYTES, MemoryBudget, Overloaded
from dledger_py.remoting.misread_rejections import MISREAD_CODES, writer_for
from dledger_py.remoting.rests import rest
from dledger_py.remoting.router import Refused, Routes, refusal, respond
from dledger_py.remoting.stale_input import StaleRequest, can_be_outdated
from dledger_py.remoting.wire.frame import JSON, Frame, FrameError
from dledger_py.remoting.wire.schema import Malformed
from dledger_py.runtime import reactor
from dledger_py.runtime.client_tls import ClientTls
from dledger_py.runtime.freezes import FreezeWatch
from dledger_py.runtime.host import Host, RealHost
from dledger_py.runtime.pollers import READABLE, WRITABLE, Poller
from dledger_py.runtime.tls import TlsError

__all__ = ["AddressUnavailable", "InboundConnection", "Server", "ServerLimits", "ServerStatistics"]

log = structlog.get_logger()

RECEIVE_SIZE: Final = 512 * 1024  # the size of the shared receive buffer
SEND_SIZE: Final = 1024 * 1024  # the maximum size of a joined send buffer, to limit copying
SENDS_MAX: Final = 4  # per connection and flush, before waiting for the socket to be writable
READY_SOCKETS_MAX: Final = 256  # sockets per iteration
ITERATION_NS: Final = 16_000_000  # the maximum time before other tasks get to run
QUEUED_ITERATION_NS: Final = 4_000_000  # the limit for an iteration that serves the fair queue
SLICE_NS: Final = 250_000  # the time slice of one connection while others are waiting
LARGE_RESPONSE_BYTES: Final = 64 * 1024  # Responses above this size may be sent after smaller ones.
LARGE_FLUSH_NS: Final = 3_000_000  # the time that one flush may spend on those large responses


class Server(ConnectionTable):
    """Accepts connections, dispatches their requests and sends the responses.

    An instance can be run only once.
    """

    def __init__(
        self,
        routes: Routes,
        listen: Sequence[tuple[str, int]],
        *,
        on_iteration_start: Callable[[], None] | None = None,
        on_iteration_end: Callable[[], None] | None = None,
        limits: ServerLimits | None = None,
        host: Host | None = None,
        budget: MemoryBudget | None = None,
        reached: ReachedLimits | None = None,
        tls: ClientTls | None = None,
        authenticates: bool = False,
        proxy_protocol_from: Sequence[str] = (),
        freezes: FreezeWatch | None = None,
    ) -> None:
        """Create a server. All servers in a process should share one `budget`.

        If `authenticates` is true, each connection is subject to the limits on unauthenticated
        connections until a handler calls `mark_authenticated` on it. The server runs `freezes`,
        and checks it before it serves requests.
        """
        super().__init__(
            listen,
            limits or ServerLimits(),
            host or RealHost(),
            budget or MemoryBudget(),
            reached=reached or ReachedLimits(),
            tls=tls,
            authenticates=authenticates,
            proxy_protocol_from=proxy_protocol_from,
        )
        self._tls = tls
        self._share_bytes = self.budget.share_bytes
        self._overloaded = False
        self.quota.update(self.limits, self._share_bytes)
        self._routes = routes
        self._bulk_codes = routes.bulk.bulk_codes if routes.bulk else frozenset()
        self._on_iteration_start = on_iteration_start or (lambda: None)
        self._on_iteration_end = on_iteration_end or (lambda: None)
        self._buffer = memoryview(mmap(-1, RECEIVE_SIZE, MAP_PRIVATE))  # Pages are mapped lazily.
        self._dirty: list[InboundConnection] = []
        self._large_senders: deque[InboundConnection] = deque()  # connections with large responses
        self._clock = self._host.monotonic_ns
        self._watches_freezes = freezes is not None
        self._freezes = freezes or FreezeWatch(self._host.monotonic_s)
        # The iteration ends when the CPU time reaches `_iteration_until_ns`. CPU time is checked
        # only after the monotonic clock has reached `_iteration_checks_from_ns`.
        self._iteration_until_ns = self._iteration_checks_from_ns = self._slice_until_ns = 0
        self._flushing = False
        self._has_deferred_work = reactor.Signal()
        self._requests = self._received_bytes = self._sent_bytes = 0
        self._nursery: trio.Nursery | None = None

    async def run(
        self, task_status: trio.TaskStatus[tuple[tuple[str, int], ...]] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled. Once all sockets are listening, pass `addresses` to `task_status`.

        **Raises** AddressUnavailable if the server cannot listen on one of its addresses.
        """
        with closing(self._host.poller()) as epoll:
            self._epoll = epoll
            try:
                await self._open_listeners()
                async with trio.open_nursery() as nursery:
                    self._nursery = nursery
                    nursery.start_soon(self._serve, epoll)
                    nursery.start_soon(self._has_deferred_work.serve, self._serve_deferred)
                    nursery.start_soon(self._sweep)
                    if self._watches_freezes:
                        nursery.start_soon(self._freezes.run, self._review_stale)
                    if self._tls is not None:
                        nursery.start_soon(self._tls.files.watch, self._host)
                    if self._handshakes is not None:
                        nursery.start_soon(self._handshakes.run)
                    task_status.started(self.addresses)
            finally:
                self._close_all()

    def flush(self) -> None:
        """Send the queued responses without blocking.

        Large responses that do not fit in the time limit are sent by a later flush.
        """
        if self._flushing or not (self._dirty or self._large_senders or self._queue.waiting):
            return
        self._flushing = True
        try:
            while self._dirty:
                dirty_connections, self._dirty = self._dirty, []
                for connection in dirty_connections:
                    if connection.out_bytes > LARGE_RESPONSE_BYTES:
                        self._large_senders.append(connection)
                    else:
                        self._flush_connection(connection)
            if self._large_senders:
                self._send_large_responses(self._clock() + LARGE_FLUSH_NS)
        finally:
            self._flushing = False
        if (self._large_senders or self._queue.waiting) and not self._in_iteration:
            self._has_deferred_work.set()

    def _send_large_responses(self, until_ns: int) -> None:
        while self._large_senders:
            self._flush_connection(self._large_senders.popleft())
            if self._clock() >= until_ns:
                return

    def _flush_connection(self, connection: InboundConnection) -> None:
        connection.dirty = False
        self._send(connection)
        if connection.counted_bytes or connection.out:
            self._update_memory_use(connection)
        if connection.paused and not connection.queued and connection.can_resume():
            self._resume(connection)
        if self.closes_after_responses:
            self.close_if_idle(connection)

    def mark_dirty(self, connection: InboundConnection, *, wake: bool = True) -> None:
        """Schedule a connection for the next flush, which sends its data or resumes reading.

        If `wake` is true, a background task flushes shortly afterwards.
        """
        connection.dirty = True
        self._dirty.append(connection)
        if wake and len(self._dirty) == 1 and not self._in_iteration and not self._flushing:
            self._has_deferred_work.set()

    def establish(self, connection: InboundConnection) -> None:
        """Start serving a connection that has completed its handshakes, or close it."""
        super().establish(connection)
        if connection.tls is not None and connection.tls.has_unread:  # Epoll cannot detect this.
            self._pause(connection, queued=True)
            self._has_deferred_work.set()

    def mark_readable(self, connection: InboundConnection) -> None:
        """Schedule a read of data that epoll cannot report. See `local_socket`."""
        self._unpolled[connection] = None
        self._has_deferred_work.set()

    def use_routes(self, routes: Routes) -> None:
        """Use these routes for all subsequent requests."""
        self._routes = routes

    def statistics(self) -> ServerStatistics:
        return ServerStatistics(
            connections=len(self._connections),
            paused=sum(
                connection.paused and not connection.queued
                for connection in self._established.values()
            ),
            accepted=self._accepted_count,
            rejected=self._rejected_count,
            requests=self._requests,
            received_bytes=self._received_bytes,
            sent_bytes=self._sent_bytes,
        )

    # --- tasks ---------------------------------------------------------------------------------

    async def _serve(self, epoll: Poller) -> None:
        """Serve the sockets that are ready."""

        def iterate() -> bool:
            if ready_sockets := epoll.poll(0, READY_SOCKETS_MAX):
                self._iterate(ready_sockets)
            return True

        await reactor.while_readable(self._host, epoll.fileno(), iterate)

    def _serve_deferred(self) -> None:
        """Serve the fair queue, and send the responses that are completed between iterations."""
        if self._unpolled and (ready := self._take_unpolled()):
            self._iterate(ready)
        if self._queue.waiting:
            self._iterate(())
        else:
            self.flush()
        if self._queue.waiting or self._large_senders or self._unpolled:
            self._has_deferred_work.set()

    def _take_unpolled(self) -> list[tuple[int, int]]:
        """Return events for the marked connections. `_resume` marks a paused connection again."""
        connections, self._unpolled = self._unpolled, {}
        return [
            (connection.socket.fileno(), READABLE)
            for connection in connections
            if not (connection.paused or connection.closed)
        ]

    async def _sweep(self) -> None:
        """Close idle and timed-out connections, and resume accepting if it was paused."""
        tick_s = min(1.0, self.limits.idle_timeout_s / 12)
        ticks_max = round(self.limits.idle_timeout_s / tick_s)
        while True:
            await reactor.wait_period(tick_s)
            self._tick += 1
            for connection in list(self._connections.values()):
                if connection.is_watched:
                    if not connection.is_local:
                        update_peer_timeout(connection.socket)
                elif self._tick - connection.last_active_tick > ticks_max:
                    self.close(connection, "idle")
            self._close_overdue()
            self._resume_accepting()

    async def _respond_later(
        self, connection: InboundConnection, frame: Frame, response: Awaitable[Any]
    ) -> None:
        """Wait for an async handler, and send its response."""
        try:
            result = await response
        except FailStop:
            raise
        except (Refused, Malformed) as error:
            result = refusal(error)
        except Exception as error:
            log_failure(connection, frame, error)
            result = refusal(error)
        respond(connection, frame, result)
        self.flush()

    # --- one iteration -------------------------------------------------------------------------

    def _iterate(self, ready: Sequence[tuple[int, int]]) -> None:
        """Serve the ready sockets, or the connections in the fair queue if `ready` is empty."""
        self._in_iteration = True
        try:
            freezes = self._freezes
            if freezes.clock_s() >= freezes.frozen_at_s:
                freezes.check()
            self._on_iteration_start()
            limit_ns = ITERATION_NS if ready else QUEUED_ITERATION_NS
            self._iteration_until_ns = self._host.cpu_ns() + limit_ns
            self._iteration_checks_from_ns = self._clock() + limit_ns
            if ready:
                self._serve_ready(ready)
            else:
                self._serve_queued()
            self._on_iteration_end()
        finally:
            self._in_iteration = False
        if self._stale.exists:  # This precedes the refusals, so that an immediate retry succeeds.
            self._review_stale()
        self.flush()

    def _iteration_is_over(self) -> bool:
        """Check whether this iteration has used up its time.

        The limit is in CPU time, so batches do not shrink when other processes preempt this one on
        a busy machine.
        """
        if self._clock() < self._iteration_checks_from_ns:
            return False
        self._freezes.check()
        return self._host.cpu_ns() >= self._iteration_until_ns

    def _slice_is_over(self) -> bool:
        return self._host.cpu_ns() >= self._slice_until_ns

    def _serve_ready(self, ready: Sequence[tuple[int, int]]) -> None:
        for fd, events in ready:
            connection = self._established.get(fd)
            if connection is None:
                if fd in self._listeners:
                    self._accept(self._listeners[fd])
                elif self._handshakes is not None and fd in self._connections:
                    self._handshakes.on_ready(self._connections[fd])
                continue
            if events & WRITABLE:
                self._unblock(connection)
            if events & READABLE:
                if self._queue.must_wait(connection) or self._iteration_is_over():
                    self._pause(connection, queued=True)
                else:
                    self._serve_connection(connection)
            elif events & ~WRITABLE:
                self.close(connection, "reset by peer")

    def _serve_queued(self) -> None:
        while self._queue.waiting and not self._iteration_is_over():
            connection = self._queue.take()
            if not connection.closed:
                self._serve_connection(connection)

    def _serve_connection(self, connection: InboundConnection) -> None:
        """Serve the connection's backlog, or read from its socket, for a limited time."""
        is_contended = bool(self._queue.waiting)
        is_over = self._iteration_is_over
        if is_contended:
            started_ns = self._host.cpu_ns()
            self._slice_until_ns = started_ns + SLICE_NS
            is_over = self._slice_is_over
        if connection.backlog:
            self._serve_backlog(connection, is_over)
        else:
            self._read(connection, is_over)
        if is_contended:
            self._queue.charge(connection, self._host.cpu_ns() - started_ns)
        else:
            self._queue.reset_tag(connection)
        if connection.counted_bytes or connection.may_need_accounting():
            self._update_memory_use(connection)
        if connection.backlog:
            self._pause(connection, queued=not connection.is_full())
        elif connection.paused:
            self._resume(connection)

    def _read(self, connection: InboundConnection, is_over: Callable[[], bool]) -> None:
        try:
            size = connection.socket.recv_into(self._buffer)
        except BlockingIOError, InterruptedError:
            return
        except TlsError as error:
            self.close(connection, f"TLS: {error}", broken=True)
            return
        except OSError as error:
            self.close(connection, f"socket error: {error.strerror}")
            return
        if not size:
            self._finish(connection)
            return
        connection.last_active_tick = self._tick
        self._received_bytes += size
        requests_before = self._requests
        if connection.uses_bulk:
            self._serve_in_parts(connection, self._buffer[:size], is_over)
        else:
            self._frame_and_dispatch(connection, self._buffer[:size], is_over)
        if connection.framer.pending_bytes:
            connection.report_progress(self._host.monotonic_s())
        if connection.rests.is_due(self._requests - requests_before, size, self._clock):
            assert self._nursery is not None
            self._nursery.start_soon(rest, self, connection)

    def _serve_in_parts(
        self, connection: InboundConnection, received: memoryview, is_over: Callable[[], bool]
    ) -> None:
        """Pass frames to the bulk handler, and dispatch any declined frame individually.

        Clients mix sends with other requests, so the frame after a declined one is offered again.
        Once the connection has a backlog or is out of time, all remaining frames are dispatched.
        """
        framer = connection.framer
        if framer.pending_bytes:
            frame_tail = received[: framer.first_frame_bytes(received)]
            received = received[len(frame_tail) :]
            completed_frame = framer.pop_completed_frame(frame_tail)
            if completed_frame is None or not self._serve_bulk(connection, completed_frame):
                self._frame_and_dispatch(connection, completed_frame or frame_tail, is_over)
        while received and not connection.closed:
            consumed_bytes = 0 if framer.pending_bytes else self._serve_bulk(connection, received)
            if consumed_bytes == len(received):
                return
            received = received[consumed_bytes:]
            frame_bytes = framer.first_frame_bytes(received)
            if frame_bytes < len(received) and (connection.backlog or is_over()):
                frame_bytes = len(received)
            self._frame_and_dispatch(connection, received[:frame_bytes], is_over)
            received = received[frame_bytes:]

    def _serve_bulk(self, connection: InboundConnection, received: memoryview) -> int:
        """Offer data to the bulk handler, subject to the connection's limits.

        Return the number of bytes that the handler consumed.
        """
        bulk, quota = self._routes.bulk, self.quota
        if bulk is None or self._overloaded or connection.is_stale:
            return 0
        if connection.backlog or connection.exceeds(quota):
            return 0
        try:
            requests, consumed_bytes = bulk.try_handle_bulk(
                connection,
                received[: quota.outstanding_bytes - connection.outstanding_bytes],
                quota.outstanding_requests - connection.outstanding_requests,
            )
        except Exception:  # It is unknown which frames were consumed, so the stream is unusable.
            log.exception("remoting.bulk_handler_failed", conn=connection.id, peer=connection.peer)
            self.close(connection, "a handler failed", broken=True)
            return len(received)
        if requests:
            self._requests += requests
            connection.serialization = JSON
            connection.outstanding_requests += requests
            connection.outstanding_bytes += consumed_bytes
        return consumed_bytes

    def _frame_and_dispatch(
        self, connection: InboundConnection, received: memoryview, is_over: Callable[[], bool]
    ) -> None:
        try:
            frames = connection.framer.feed(received)
        except FrameError as error:
            self._dispatch(connection, error.frames, is_over)
            self.close(connection, error.reason, broken=True)
            return
        self._dispatch(connection, frames, is_over)

    def _dispatch(
        self, connection: InboundConnection, frames: list[Frame], is_over: Callable[[], bool]
    ) -> None:
        """Serve *frames*, deferring the rest once the connection is full or out of time."""
        self._requests += len(frames)
        if frames and not connection.unauthenticated:
            connection.slot.used = True
        for number, frame in enumerate(frames):
            if connection.backlog or connection.is_full() or (number and is_over()):
                connection.defer_frames(frames[number:])
                return
            self._serve_one(connection, frame)
            if connection.out_bytes > LARGE_RESPONSE_BYTES and not self._queue.waiting:
                self._update_memory_use(connection)
                self._send(connection)  # The client can read while the next response is built.
                if connection.closed:
                    return

    def _serve_backlog(self, connection: InboundConnection, is_over: Callable[[], bool]) -> None:
        while connection.backlog and not connection.is_full():
            self._serve_one(connection, connection.next_frame())
            if is_over():
                return

    def _pause(self, connection: InboundConnection, *, queued: bool) -> None:
        """Stop reading from the connection.

        If `queued` is true, reading resumes when the connection reaches the front of the fair
        queue. Otherwise, reading resumes once the connection's usage is below half of its limits.
        """
        if connection.closed:
            return
        if queued:
            self._queue.add(connection)
        elif self.budget.is_low and self.quota_for(connection) is self.quota:
            self.reached.record("client_memory", connection.owner)
        if not connection.paused:
            connection.paused = True
            self.watch(connection)

    def _resume(self, connection: InboundConnection) -> None:
        """Resume a paused connection, serving its backlog before reading from its socket."""
        if connection.closed:
            return
        if connection.backlog:
            self._queue.add(connection)
        else:
            connection.paused = False
            self.watch(connection)
            if connection.is_local:
                self.mark_readable(connection)

    def _serve_one(self, connection: InboundConnection, frame: Frame) -> None:
        connection.serialization = frame.serialization
        if frame.code in self._bulk_codes:
            connection.uses_bulk = True
        writer = writer_for(connection, frame) if frame.code in MISREAD_CODES else connection
        try:
            if frame.flag & 1:
                connection.deliver_response(frame)
                return
            connection.outstanding_requests += 1
            connection.outstanding_bytes += frame.size
            if connection.is_stale:
                self._stale.record(connection, 0 if connection.is_local else frame.size)
                if can_be_outdated(frame.code):
                    raise StaleRequest
            if (
                self._overloaded
                and frame.size > COUNTED_MIN_BYTES
                and frame.size > self.budget.reserve_bytes(connection.owner)
            ):
                self.reached.record("client_memory", connection.owner)
                raise Overloaded(self.budget)
            pending_response = self._routes.respond(writer, frame)
        except FailStop:
            raise
        except (Overloaded, StaleRequest) as error:
            respond(writer, frame, refusal(error))
            return
        except Exception as error:
            log_failure(connection, frame, error)
            return
        if pending_response is not None:
            assert self._nursery is not None
            self._nursery.start_soon(self._respond_later, connection, frame, pending_response)

    def _update_memory_use(self, connection: InboundConnection) -> None:
        """Charge the connection to the memory budget, and update the per-connection limits."""
        budget = self.budget
        if not connection.closed or connection.out:  # Skip connections that have been released.
            previous_bytes = connection.counted_bytes
            budget.count(connection)
            if connection.counted_bytes != previous_bytes:
                connection.counted_since_ns = self._clock()
            if connection.unauthenticated:
                self._count_unauthenticated(connection)
        if budget.exceeded:
            self._evict_for_memory()
        self._overloaded = budget.exceeded
        if budget.share_bytes != self._share_bytes:
            self._share_bytes = budget.share_bytes
            self.quota.update(self.limits, budget.share_bytes)

    def _evict_for_memory(self) -> None:
        """Close the connections that have used the most memory for the longest time."""
        now_ns = self._clock()
        candidates = (
            (connection, connection.stalled_s(now_ns)) for connection in self._connections.values()
        )
        for connection in self.budget.choose_victims(candidates):
            self.evict(connection, "client_memory", "the client used too much memory for too long")

    # --- sending -------------------------------------------------------------------------------

    def _send(self, connection: InboundConnection) -> None:
        """Write as much queued data as the socket accepts, and keep the rest for later."""
        out = connection.out
        sends = 0
        while out and not connection.blocked:
            chunk = connection.next_chunk(SEND_SIZE)
            try:
                sent_bytes = connection.socket.send(chunk)
            except BlockingIOError, InterruptedError:
                sent_bytes = 0
            except OSError as error:
                self.close(connection, f"socket error: {error.strerror}")
                return
            connection.out_bytes -= sent_bytes
            self._sent_bytes += sent_bytes
            if sent_bytes:
                connection.last_active_tick = self._tick
            if sent_bytes < len(chunk):
                out.appendleft(memoryview(chunk)[sent_bytes:])
            sends += 1
            if out and (sent_bytes < len(chunk) or sends >= SENDS_MAX):
                connection.blocked = True
                self.watch(connection)
        if connection.out_bytes > self.limits.out_bytes_fatal:
            self.close(connection, "the client reads too slowly", broken=True)
        elif connection.closed and not out:
            self._release(connection)

    def _unblock(self, connection: InboundConnection) -> None:
        connection.blocked = False
        self.watch(connection)
        if not connection.dirty:
            self.mark_dirty(connection)

    # --- closing -------------------------------------------------------------------------------

    def _finish(self, connection: InboundConnection) -> None:
        """Handle the end of the client's input: send the queued responses, then close."""
        if connection.out:
            self._end(connection, "closed by peer", broken=False)
            self.watch(connection)
            if not connection.dirty and not connection.blocked:
                self.mark_dirty(connection)
        else:
            self.close(connection, "closed by peer")

    def _close_all(self) -> None:
        """Send the remaining responses and close all sockets. The epoll set must still be open."""
        self.flush()
        while self._large_senders:
            self._send_large_responses(0)
        self.closes_after_responses = True  # This tells the close callbacks the cause.
        for connection in list(self._connections.values()):
            self.close(connection, STOPPED)
        self.close_listeners()
