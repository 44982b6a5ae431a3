"""The server: one task serves all sockets.

In one event-loop iteration it asks a private epoll set which sockets are ready, reads each of them
once into one shared buffer, dispatches every complete frame synchronously, reports the end of the
iteration (the broker then proposes as one batch what it has gathered), and sends each connection
its answers in one send. So no message pays for a task switch, and batches form by themselves: the
busier the sockets, the more one iteration brings.

An iteration is bounded in work as well. Once it has taken ITERATION_NS, or while other connections
wait, a connection continues in a later iteration, in the order of `fair_queue`: those that ask for
little come before those that ask for much. The rest of large answers waits in the same way.

Invariants:
- Everything is bounded: see `ServerLimits`. A connection over its quota is paused, and the others
  go on.
- The memory that all connections hold is bounded too: see `memory_budget`.
- Bytes that are not a frame close their connection, with one log line; the others are not affected.
- Handlers run inside the iteration and must not block; `async` ones get a task of their own.
- At most ITERATIONS_MAX iterations, or ITERATION_NS, pass before other tasks run.
- Answers given between iterations (by a deadline, or another task) are sent by `flush`. A handler
  may call it; otherwise a task does a moment later.

The PROXY protocol is not supported; its first bytes are recognised and refused.

See also: `connections` (accepting and closing), `inbound` (the state of one connection),
`handshakes` (TLS).
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from mmap import MAP_PRIVATE, mmap
from typing import Any, Final

import structlog
import trio

from dledger_py.actors.incarnation import FailStop
from dledger_py.remoting.connections import STOPPED, ConnectionTable
from dledger_py.remoting.inbound import (
    InboundConnection,
    ServerLimits,
    ServerStatistics,
    log_failure,
)
from dledger_py.remoting.listeners import AddressUnavailable
from dledger_py.remoting.memory_budget import COUNTED_MIN_BYTES, MemoryBudget, Overloaded
from dledger_py.remoting.router import Refused, Routes, refusal, respond
from dledger_py.remoting.wire.frame import JSON, Frame, FrameError
from dledger_py.remoting.wire.schema import Malformed
from dledger_py.runtime.client_tls import ClientTls
from dledger_py.runtime.host import Host, RealHost
from dledger_py.runtime.pollers import READABLE, WRITABLE, Poller
from dledger_py.runtime.tls import TlsError

__all__ = ["AddressUnavailable", "InboundConnection", "Server", "ServerLimits", "ServerStatistics"]

log = structlog.get_logger()

RECEIVE_SIZE: Final = 512 * 1024  # one buffer for all; read per connection and iteration
SEND_SIZE: Final = 1024 * 1024  # joined for one send; more would be copied for nothing
SENDS_MAX: Final = 4  # per connection and flush; the rest waits for the socket's readiness
READY_MAX: Final = 256  # sockets per iteration
ITERATIONS_MAX: Final = 16
ITERATION_NS: Final = 16_000_000  # then other tasks run: the log's, heartbeats, the clock
QUEUED_NS: Final = 4_000_000  # the same, for connections in the queue
SLICE_NS: Final = 250_000  # of one connection while others wait
BULKY_BYTES: Final = 64 * 1024  # answers from this size on may have to wait for others to be sent
SENDING_NS: Final = 3_000_000  # for those, in one flush


class Server(ConnectionTable):
    """Listens, reads, dispatches, sends. One instance runs once."""

    def __init__(
        self,
        routes: Routes,
        listen: Sequence[tuple[str, int]],
        *,
        on_iteration_end: Callable[[], None] | None = None,
        limits: ServerLimits | None = None,
        host: Host | None = None,
        budget: MemoryBudget | None = None,
        tls: ClientTls | None = None,
        authenticates: bool = False,
    ) -> None:
        """Servers of one process share a `budget`. If it `authenticates`, a connection has the
        limits for unauthenticated ones until a handler calls its `mark_authenticated`."""
        super().__init__(
            listen,
            limits or ServerLimits(),
            host or RealHost(),
            budget or MemoryBudget(),
            tls=tls,
            authenticates=authenticates,
        )
        self._tls = tls
        self._share_bytes = self.budget.share_bytes
        self._overloaded = False
        self.allowed.update(self.limits, self._share_bytes)
        self._routes = routes
        self._bulk_codes = routes.bulk.bulk_codes if routes.bulk else frozenset()
        self._on_iteration_end = on_iteration_end or _nothing
        self._buffer = memoryview(mmap(-1, RECEIVE_SIZE, MAP_PRIVATE))  # pages come with their use
        self._dirty: list[InboundConnection] = []
        self._bulky: deque[InboundConnection] = deque()  # `dirty`, with much to send
        self._clock = self._host.monotonic_ns
        # The end of the iteration in processor time, and the clock time before which it need not
        # be checked.
        self._iteration_until_ns = self._iteration_checks_from_ns = self._slice_until_ns = 0
        self._yield_ns = 0  # when other tasks run at the latest
        self._in_iteration = False
        self._flushing = False
        self._wakeups = trio.lowlevel.ParkingLot()
        self._requests = self._received_bytes = self._sent_bytes = 0
        self._nursery: trio.Nursery | None = None

    async def run(
        self, task_status: trio.TaskStatus[tuple[tuple[str, int], ...]] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled. Started with `addresses`, once every socket listens.

        Raises: AddressUnavailable, naming the address.
        """
        with closing(self._host.poller()) as epoll:
            self._epoll = epoll
            try:
                await self._open_listeners()
                async with trio.open_nursery() as nursery:
                    self._nursery = nursery
                    nursery.start_soon(self._serve, epoll)
                    nursery.start_soon(self._go_on_when_woken)
                    nursery.start_soon(self._sweep)
                    if self._tls is not None:
                        nursery.start_soon(self._tls.files.watch, self._host)
                    if self._handshakes is not None:
                        nursery.start_soon(self._handshakes.run)
                    task_status.started(self.addresses)
            finally:
                self._close_all()

    def flush(self) -> None:
        """Send the answers that wait. Never blocks: the rest of large answers is sent soon
        after."""
        if self._flushing or not (self._dirty or self._bulky or self._queue.waiting):
            return
        self._flushing = True
        try:
            while self._dirty:
                dirty, self._dirty = self._dirty, []
                for connection in dirty:
                    if connection.out_bytes > BULKY_BYTES:
                        self._bulky.append(connection)
                    else:
                        self._send_and_relieve(connection)
            if self._bulky:
                self._send_bulky(self._clock() + SENDING_NS)
        finally:
            self._flushing = False
        if (self._bulky or self._queue.waiting) and not self._in_iteration:
            self._wakeups.unpark()

    def _send_bulky(self, until_ns: int) -> None:
        while self._bulky:
            self._send_and_relieve(self._bulky.popleft())
            if self._clock() >= until_ns:
                return

    def _send_and_relieve(self, connection: InboundConnection) -> None:
        connection.dirty = False
        self._send(connection)
        if connection.counted_bytes or connection.out:
            self._count(connection)
        if connection.paused and not connection.queued and connection.is_relieved():
            self._resume(connection)
        if self.closes_after_responses:
            self._close_if_idle(connection)

    def mark_dirty(self, connection: InboundConnection, *, wake: bool = True) -> None:
        """Look at this connection at the next flush: it has something to send, or may be
        resumed. With `wake`, a task flushes soon."""
        connection.dirty = True
        self._dirty.append(connection)
        if wake and len(self._dirty) == 1 and not self._in_iteration and not self._flushing:
            self._wakeups.unpark()

    def establish(self, connection: InboundConnection) -> None:
        """Serve the frames of a connection that `Handshakes` is done with."""
        self._established[connection.socket.fileno()] = connection
        if connection.tls is not None and connection.tls.has_unread:  # epoll cannot know
            self._pause(connection, queued=True)
            self._wakeups.unpark()

    def use_routes(self, routes: Routes) -> None:
        """Serve all further requests with these routes."""
        self._routes = routes

    def statistics(self) -> ServerStatistics:
        return ServerStatistics(
            connections=len(self._connections),
            paused=sum(each.paused and not each.queued for each in self._established.values()),
            accepted=self._accepted,
            turned_away=self._turned_away,
            requests=self._requests,
            received_bytes=self._received_bytes,
            sent_bytes=self._sent_bytes,
        )

    # --- tasks ---------------------------------------------------------------------------------

    async def _serve(self, epoll: Poller) -> None:
        """Serve the sockets that are ready."""
        iterations = 0
        while True:
            ready = epoll.poll(0, READY_MAX)
            if not ready:
                iterations = 0
                await self._host.wait_readable(epoll.fileno())
                continue
            if not iterations:
                self._yield_ns = self._clock() + ITERATION_NS
            self._iterate(ready)
            iterations += 1
            if (
                iterations >= ITERATIONS_MAX
                or self._clock() >= self._yield_ns
                or self._queue.waiting
            ):
                iterations = 0
                await trio.lowlevel.checkpoint()

    async def _go_on_when_woken(self) -> None:
        """Serve the connections that wait in the queue, and send answers given between
        iterations."""
        while True:
            if self._queue.waiting:
                self._iterate(())
            else:
                self.flush()
            if self._queue.waiting or self._bulky:
                await trio.lowlevel.checkpoint()
            else:
                await self._wakeups.park()

    async def _sweep(self) -> None:
        """Close idle and overdue connections, and accept again if descriptors had run out."""
        tick_s = min(1.0, self.limits.idle_timeout_s / 12)
        ticks_max = round(self.limits.idle_timeout_s / tick_s)
        while True:
            await trio.sleep(tick_s)
            self._tick += 1
            for connection in list(self._connections.values()):
                if self._tick - connection.last_active_tick > ticks_max:
                    self.close(connection, "idle")
            self._close_overdue()
            self._accept_again()

    async def _answer_later(
        self, connection: InboundConnection, frame: Frame, answer: Awaitable[Any]
    ) -> None:
        """Wait for an async handler, and send its answer."""
        try:
            result = await answer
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
        """Serve the sockets that are ready; if none are given, the connections in the queue."""
        self._in_iteration = True
        try:
            limit_ns = ITERATION_NS if ready else QUEUED_NS
            self._iteration_until_ns = self._host.cpu_ns() + limit_ns
            self._iteration_checks_from_ns = self._clock() + limit_ns
            if ready:
                self._serve_ready(ready)
            else:
                self._serve_queued()
            self._on_iteration_end()
        finally:
            self._in_iteration = False
        self.flush()

    def _iteration_is_over(self) -> bool:
        """Whether the time of this iteration is used up. Processor time decides: on a busy machine
        other processes run in between, and that should not make batches smaller."""
        return (
            self._clock() >= self._iteration_checks_from_ns
            and self._host.cpu_ns() >= self._iteration_until_ns
        )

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
                    self._yield_ns = 0  # requests in work do not wait for more new connections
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
        """Serve the frames that the connection has waiting, or else what its socket has, for a
        limited time."""
        contended = bool(self._queue.waiting)
        is_over = self._iteration_is_over
        if contended:
            began_ns = self._host.cpu_ns()
            self._slice_until_ns = began_ns + SLICE_NS
            is_over = self._slice_is_over
        if connection.backlog:
            self._serve_backlog(connection, is_over)
        else:
            self._read(connection, is_over)
        if contended:
            self._queue.charge(connection, self._host.cpu_ns() - began_ns)
        else:
            self._queue.forgive(connection)
        if connection.counted_bytes or connection.holds_something():
            self._count(connection)
        if connection.backlog:
            self._pause(connection, queued=not connection.is_full())
        elif connection.paused:
            self._resume(connection)

    def _read(self, connection: InboundConnection, is_over: Callable[[], bool]) -> None:
        try:
            size = connection.socket.recv_into(self._buffer)
        except (BlockingIOError, InterruptedError):
            return
        except TlsError as error:
            self.close(connection, f"TLS: {error}", broken=True)
            return
        except OSError as error:
            self.close(connection, f"broken: {error.strerror}")
            return
        if not size:
            self._finish(connection)
            return
        connection.last_active_tick = self._tick
        self._received_bytes += size
        if connection.uses_bulk:
            self._serve_in_parts(connection, self._buffer[:size], is_over)
        else:
            self._frame_and_dispatch(connection, self._buffer[:size], is_over)

    def _serve_in_parts(
        self, connection: InboundConnection, received: memoryview, is_over: Callable[[], bool]
    ) -> None:
        """The routes get single frames while the bulk handler takes those in between. Once that
        takes nothing, they get all the rest."""
        framer = connection.framer
        if framer.pending_bytes:
            first = received[: framer.first_frame_bytes(received)]
            received = received[len(first) :]
            whole = framer.take_completed(first)
            if whole is None or not self._serve_bulk(connection, whole):
                self._frame_and_dispatch(connection, whole or first, is_over)
        while received and not connection.closed:
            used = 0 if framer.pending_bytes else self._serve_bulk(connection, received)
            if used == len(received):
                return
            received = received[used:]
            framed = framer.first_frame_bytes(received) if used and not is_over() else len(received)
            self._frame_and_dispatch(connection, received[:framed], is_over)
            received = received[framed:]

    def _serve_bulk(self, connection: InboundConnection, received: memoryview) -> int:
        """Offer the bytes to the bulk handler, within the connection's limits. Returns how many it
        took."""
        bulk, allowed = self._routes.bulk, self.allowed
        if bulk is None or self._overloaded or connection.backlog or connection.is_full():
            return 0
        try:
            requests, used = bulk.try_handle_bulk(
                connection,
                received[: allowed.unanswered_bytes - connection.unanswered_bytes],
                allowed.unanswered - connection.unanswered,
            )
        except Exception:  # which frames it took is unknown, so the connection cannot go on
            log.exception("remoting.bulk_handler_failed", conn=connection.id, peer=connection.peer)
            self.close(connection, "a handler failed", broken=True)
            return len(received)
        if requests:
            self._requests += requests
            connection.serialization = JSON
            connection.unanswered += requests
            connection.unanswered_bytes += used
        return used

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
        """Serve *frames*. Keep those that remain when the connection is full or its time is
        over."""
        self._requests += len(frames)
        if frames and not connection.unauthenticated:
            connection.slot.used = True
        for number, frame in enumerate(frames):
            if connection.backlog or connection.is_full() or (number and is_over()):
                connection.put_back(frames[number:])
                return
            self._serve_one(connection, frame)
            if connection.out_bytes > BULKY_BYTES and not self._queue.waiting:
                self._count(connection)
                self._send(connection)  # the client reads it while the next answer is made
                if connection.closed:
                    return

    def _serve_backlog(self, connection: InboundConnection, is_over: Callable[[], bool]) -> None:
        while connection.backlog and not connection.is_full():
            self._serve_one(connection, connection.next_frame())
            if is_over():
                return

    def _pause(self, connection: InboundConnection, *, queued: bool) -> None:
        """Do not read from the connection until it is relieved or, if queued, until the queue comes
        to it."""
        if connection.closed:
            return
        if queued:
            self._queue.add(connection)
        if not connection.paused:
            connection.paused = True
            self.watch(connection)

    def _resume(self, connection: InboundConnection) -> None:
        """Serve the connection again: the frames it has waiting, or what its socket will have."""
        if connection.closed:
            return
        if connection.backlog:
            self._queue.add(connection)
        else:
            connection.paused = False
            self.watch(connection)

    def _serve_one(self, connection: InboundConnection, frame: Frame) -> None:
        connection.serialization = frame.serialization
        if frame.code in self._bulk_codes:
            connection.uses_bulk = True
        try:
            if frame.flag & 1:
                connection.take_reply(frame)
                return
            connection.unanswered += 1
            connection.unanswered_bytes += frame.size
            if self._overloaded and frame.size > COUNTED_MIN_BYTES:
                raise Overloaded(self.budget)
            waiting = self._routes.answer(connection, frame)
        except FailStop:
            raise
        except Overloaded as error:
            respond(connection, frame, refusal(error))
            return
        except Exception as error:
            log_failure(connection, frame, error)
            return
        if waiting is not None:
            assert self._nursery is not None
            self._nursery.start_soon(self._answer_later, connection, frame, waiting)

    def _count(self, connection: InboundConnection) -> None:
        """Update the memory budget, which may change how much each connection may hold."""
        budget = self.budget
        if not connection.closed or connection.out:  # or else it is released, and holds nothing
            before = connection.counted_bytes
            budget.count(connection)
            if connection.counted_bytes != before:
                connection.counted_since_ns = self._clock()
            if connection.unauthenticated:
                self._count_unauthenticated(connection)
        if budget.exceeded:
            self._make_room()
        self._overloaded = budget.exceeded
        if budget.share_bytes != self._share_bytes:
            self._share_bytes = budget.share_bytes
            self.allowed.update(self.limits, budget.share_bytes)

    def _make_room(self) -> None:
        """Close the connections that hold the most memory for the longest time."""
        now_ns = self._clock()
        holders = ((each, each.stalled_s(now_ns)) for each in self._connections.values())
        for connection in self.budget.losers(holders):
            self.close(connection, "holds too much memory for too long", broken=True)

    # --- sending -------------------------------------------------------------------------------

    def _send(self, connection: InboundConnection) -> None:
        """Offer the socket what waits. What it does not accept waits until it is writable."""
        out = connection.out
        sends = 0
        while out and not connection.blocked:
            chunk = connection.next_chunk(SEND_SIZE)
            try:
                sent = connection.socket.send(chunk)
            except (BlockingIOError, InterruptedError):
                sent = 0
            except OSError as error:
                self.close(connection, f"broken: {error.strerror}")
                return
            connection.out_bytes -= sent
            self._sent_bytes += sent
            if sent:
                connection.last_active_tick = self._tick
            if sent < len(chunk):
                out.appendleft(memoryview(chunk)[sent:])
            sends += 1
            if out and (sent < len(chunk) or sends >= SENDS_MAX):
                connection.blocked = True
                self.watch(connection)
        if connection.out_bytes > self.limits.out_bytes_fatal:
            self.close(connection, "reads too slowly", broken=True)
        elif connection.closed and not out:
            self._release(connection)

    def _unblock(self, connection: InboundConnection) -> None:
        connection.blocked = False
        self.watch(connection)
        if not connection.dirty:
            self.mark_dirty(connection)

    # --- closing -------------------------------------------------------------------------------

    def _finish(self, connection: InboundConnection) -> None:
        """The client sends no more. It still gets the answers that are ready, then it is closed."""
        if connection.out:
            self._end(connection, "closed by peer", broken=False)
            self.watch(connection)
            if not connection.dirty and not connection.blocked:
                self.mark_dirty(connection)
        else:
            self.close(connection, "closed by peer")

    def _close_all(self) -> None:
        """Send the last answers, then close everything. The epoll set is still open."""
        self.flush()
        while self._bulky:
            self._send_bulky(0)
        for connection in list(self._connections.values()):
            self.close(connection, STOPPED)
        self.close_listeners()


def _nothing() -> None:
    """The default for `on_iteration_end`."""
