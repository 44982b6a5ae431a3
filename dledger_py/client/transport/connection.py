"""A multiplexed connection to a name server or broker, used by clients, brokers and tools.

    async with open_connection("127.0.0.1", 10911) as connection:
        reply = await connection.call(GetMaxOffset(topic="t", queue_id=0))

Invariants:

* Any number of tasks may make concurrent calls. Responses may arrive in any order, and are matched
  to requests by the request id (the "opaque").
* Requests written in one event loop iteration are sent together. Sending each request separately
  would cost several times as much as all the other work in this module.
* One task checks all deadlines every `SWEEP_INTERVAL_S`, because a cancel scope per call would cost
  as much as the call itself. A call may therefore time out up to `SWEEP_INTERVAL_S` late.
* A timeout measures silence. It is postponed while a transfer makes progress (see `Transfers`), so
  a caller that must end by a certain time needs a cancel scope or the *deadline* of `exchange`.
* After the event loop was frozen, calls get `THAW_S` more, because their responses may be waiting
  in the socket. Aborting the connection would tell the broker that its consumers have died.
* A cancelled call leaves the connection usable, and its response is dropped on arrival.
* If a call times out after waiting at least `SILENCE_TIMEOUT_S`, and the server is silent, the
  connection is aborted. The server is silent if it has sent nothing since the call was made, or has
  sent nothing for `LIVENESS_WINDOW_S`. Aborting ends long polls to a dead server, and prevents
  undelivered requests from arriving late. With a stable address, aborting also lets the next
  attempt reach another member. Apache's brokers do not deduplicate, so a late response is worth
  waiting for, and their connections are aborted only after `APACHE_SILENCE_TIMEOUT_S`.
* When the connection breaks, every pending call fails with `ConnectionLost`, and its outcome is
  unknown. `Unreachable` and `ClientClosed` mean that the request was not sent.
* If `exchange` fails before its request has left the send buffer, the request is never written.
* If the server violates the protocol, the connection closes immediately with `GarbageReceived`.

See also: `pool` reopens connections, `dead_connections` probes them, and `retry` decides which
requests to repeat.
"""

import logging
import math
import ssl
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Collection, Container
from contextlib import asynccontextmanager
from functools import partial
from typing import Protocol

import anyio
import anyio.lowlevel
import msgspec
from anyio.abc import ByteStream, SocketAttribute
from attrs import define, field, frozen

from dledger_py.client.credentials import Credentials
from dledger_py.client.environment import Dial, dial
from dledger_py.client.errors import (
    ONLY_TLS,
    AccessDenied,
    CallTimedOut,
    ClientClosed,
    ClientError,
    ConnectionLost,
    GarbageReceived,
    Indefinite,
    MalformedAnswer,
    ResponseError,
    TlsFailed,
    is_denial,
)
from dledger_py.client.transport import pending_call
from dledger_py.client.transport.other_protocols import detect_protocol
from dledger_py.client.transport.software import Software
from dledger_py.client.transport.streams import open_stream, reset_on_close
from dledger_py.client.transport.tasks import open_tasks
from dledger_py.client.transport.tls import (
    CA_HINT,
    handshake_failure,
    is_client_certificate_alert,
)
from dledger_py.remoting.commands.capabilities import GetFeatureLevel
from dledger_py.remoting.wire import progress, schema
from dledger_py.remoting.wire.codes import CLOSING, ResponseCode
from dledger_py.remoting.wire.frame import (
    ONE_WAY,
    Frame,
    FrameError,
    Framer,
    encode_frame,
    encode_request,
    encode_response,
)

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 3.0
"""The default connect timeout, which matches the Java client's."""

CALL_TIMEOUT_S = 3.0
"""The default request timeout, which matches that of the Java and Go clients."""

LATE_S_MAX = 0.25
"""If the deadlines are checked this much later than planned, the event loop was frozen."""

THAW_S = 1.0
"""The time that is left for a call whose deadline passed while the event loop was frozen."""

SILENCE_TIMEOUT_S = 2.0
"""A timeout aborts the connection only if the call has waited at least this long.

The Java client is stricter and closes the socket whenever a synchronous call times out.
"""

APACHE_SILENCE_TIMEOUT_S = 45.0
"""How long one of Apache's servers must have been silent before a timeout aborts its connection.

This exceeds the time between two heartbeats plus the default timeout of a send.
"""

LIVENESS_WINDOW_S = 1.0
"""How long the server is considered alive after it has responded to any call.

The window is short because a busy server usually responds to a few earlier calls just before it
hangs.
"""

STALL_S_MAX = 2.0
"""How long a transfer may stall before an overdue call times out."""

SWEEP_INTERVAL_S = 0.05
"""The shortest interval between two checks of the deadlines, which limits their cost."""

READ_BYTES = 256 * 1024
"""The maximum size of one read. It is about the size of a large pull response."""

FIRST_READ_BYTES = 64 * 1024
"""The same at the start of a frame. The allocator maps and unmaps memory for a larger read."""

OUT_BYTES_MAX = 8 * 1024 * 1024
"""Callers block once this many bytes are unsent. The limit fits two maximum-size messages."""

PENDING_MAX = 65_535
"""Callers block once this many calls are pending, as in the Java client."""

FLUSH_TIMEOUT_S = 1.0
"""How long a normal close waits for the remaining bytes to be sent."""

_OPAQUE_MAX = 2**31 - 1

_STREAM_ENDED = (anyio.EndOfStream, anyio.BrokenResourceError, anyio.ClosedResourceError)


OnRequest = Callable[["Connection", Frame], None]
"""A callback for requests from the server. It runs in the event loop and must not block. Any
exception that it raises propagates out of the `open_connection` block. Use
`Connection.respond_nowait` to respond, either immediately or later.
"""


class ResponseHandler(pending_call.Timed, Protocol):
    """Receives the outcome of a request. It must not block, raise or use the connection."""

    def set_response(self, frame: Frame) -> None: ...

    def fail(self, error: Exception) -> None: ...


@frozen
class Reply[HeaderT: "schema.Header | None"]:
    """A server's response to a call."""

    header: HeaderT
    body: bytes
    code: int
    remark: str | None


@define(eq=False)
class Transfers:
    """Decides whether an overdue call is merely waiting for a slow link.

    A transfer *makes progress* when part of a frame arrives, or when the server reports that it has
    received part of one (see `remoting.wire.progress`). Every call on the connection may be queued
    behind that transfer, so its timeout counts from the last progress.

    A connection delivers in order. Once the server has responded to a request that was sent after a
    call became overdue, the link no longer explains that call's delay, and its timeout is extended
    for the last time. A lost call therefore also ends on a connection that is always busy.
    """

    progress_at: float = -math.inf
    answered_until: float = -math.inf
    """When the latest request that has received a response was sent."""
    _first_due: dict[int, float] = field(factory=dict)

    def extend(self, opaque: int, call: pending_call.Timed) -> None:
        """Postpone an overdue call's timeout as far as the progress justifies."""
        first_due = self._first_due.setdefault(opaque, call.due)
        stall_s = min(first_due - call.sent_at, STALL_S_MAX)
        call.due = max(call.due, min(self.progress_at + stall_s, call.deadline))
        if self.answered_until > first_due:
            call.deadline = call.due

    def keep_only(self, pending: Container[int]) -> None:
        """Forget the calls that have ended."""
        self._first_due = {key: due for key, due in self._first_due.items() if key in pending}


class Connection:
    """A connection created by `open_connection`. It is usable until `closed` is true."""

    def __init__(
        self,
        stream: ByteStream,
        address: str,
        on_request: OnRequest | None,
        credentials: Credentials | None = None,
    ) -> None:
        self.address = address
        self.local_host = str(stream.extra(SocketAttribute.local_address)[0])
        self.is_closing = False
        """Whether the server has announced that it will close this connection soon."""
        self.software: Software | None = None
        """The server's software, which is known once the first response has arrived."""
        self.on_identified: Callable[[Software], None] | None = None
        self.before_write: Callable[[], None] | None = None
        """Called just before queued requests are written to the socket. It may call `abort`."""
        self.framer = Framer()
        """A subclass may take its place before the first call, to see the received bytes."""
        self.was_silent = False
        """Whether the connection was aborted because the server did not respond."""
        self.expects_requests = False
        """Whether the server's requests can reach the client only through this connection."""
        self.write_count = 0
        """The number of writes to the socket, each of which may carry many requests."""
        self._apache_deadlines: dict[int, float] = {}
        self._stream = stream
        self._on_request = on_request
        self._credentials = credentials
        self._opaque = 0
        backend = pending_call.running_backend()
        self._make_call, self._now, self._new_event = backend.Call, backend.clock(), backend.Event
        self._pending: dict[int, ResponseHandler] = {}
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._on_unsent: Callable[[], None] | None = None  # See `bypass_socket`.
        self._write_needed = self._new_event()
        self._sweep_needed = anyio.Event()
        self._sweep_due = -math.inf  # A call with an earlier deadline must set `_sweep_needed`.
        self._waiters: OrderedDict[object, pending_call.Event] = OrderedDict()
        """The callers that wait for capacity. Only the first is woken, and it wakes the next."""
        self._idle = self._new_event()
        self._ended = anyio.Event()
        self._reason: Callable[[], ClientError] | None = None
        self._received_at = self._now()
        self._requests_at_receive = 0
        self.transfers = Transfers()
        self._bytes_until_asking: float = progress.ASK_AFTER_BYTES
        self._requests = self._requests_taken = 0

    @property
    def closed(self) -> bool:
        """Whether the connection has closed. It is never reopened."""
        return self._reason is not None

    @property
    def is_congested(self) -> bool:
        """Whether a new call would have to wait before its request is queued."""
        return self._out_bytes > OUT_BYTES_MAX or len(self._pending) >= PENDING_MAX

    @property
    def is_awaited(self) -> bool:
        """Whether data is expected, or nothing has arrived since the last request."""
        is_unanswered = self._requests > self._requests_at_receive
        return is_unanswered or bool(self._pending) or self.expects_requests

    async def wait_closed(self) -> None:
        """Wait until the connection has closed."""
        await self._ended.wait()

    def silent_s(self) -> float:
        """Return the number of seconds since data last arrived from the server."""
        return self._now() - self._received_at

    # --- calling ---------------------------------------------------------------------------------

    async def call[HeaderT: schema.Header | None](
        self,
        request: schema.Request[HeaderT],
        body: bytes = b"",
        *,
        timeout_s: float = CALL_TIMEOUT_S,
        accept: Collection[int] = (0,),
        code: int | None = None,
    ) -> Reply[HeaderT]:
        """Send *request*, optionally with another of its codes, and return the response.

        **Raises** ResponseError if the response code is not in *accept*, CallTimedOut or
        ConnectionLost if the outcome is unknown, and ClientClosed if the connection was already
        closed.
        """
        opaque = self.next_opaque()
        data = encode_request(code or request.code, opaque, self._fields(request, body, code), body)
        frame = await self.exchange(opaque, data, timeout_s)
        if frame.code not in accept:
            self.is_closing |= CLOSING in frame.fields
            raise self.error_for(frame)
        header_type = schema.reply_type(type(request))
        try:
            header = schema.decode(header_type, frame.fields) if header_type is not None else None
        except schema.MalformedHeader as error:
            raise MalformedAnswer(self.address, str(error)) from error
        # `schema` guarantees that this type matches the parameter of Request[...].
        return Reply(header, frame.body, frame.code, frame.remark)  # type: ignore[arg-type]

    def error_for(self, response: Frame) -> ClientError:
        """Return the exception for an error response."""
        if not is_denial(response.code, response.remark):
            return ResponseError(response.code, response.remark)
        if (response.remark or "").startswith(ONLY_TLS):
            return TlsFailed(
                self.address, "the server accepts only TLS", hint=CA_HINT, at_once=True
            )
        access_key = self._credentials.access_key if self._credentials else None
        return AccessDenied(self.address, response.remark, access_key)

    async def call_frame(self, frame: Frame, *, timeout_s: float = CALL_TIMEOUT_S) -> Frame:
        """Forward *frame* with a new request id, and return the response regardless of its code.

        Any existing signature is kept, and the frame is not signed again. The response carries the
        new request id.
        """
        opaque = self.next_opaque()
        data = encode_frame(msgspec.structs.replace(frame, opaque=opaque))
        return await self.exchange(opaque, data, timeout_s)

    async def exchange(
        self, opaque: int, data: bytes, timeout_s: float, deadline: float = math.inf
    ) -> Frame:
        """Send the encoded request *data*, whose id is *opaque*, and return the response frame.

        The call times out at *deadline* even if a transfer is making progress.
        """
        number = math.inf
        try:
            if self._out_bytes > OUT_BYTES_MAX or len(self._pending) >= PENDING_MAX:
                await self.wait_capacity(timeout_s, deadline)
            now, number = self._now(), self._requests
            due = now + timeout_s
            call = self._make_call(now, due if due < deadline else deadline, deadline)
            self._send_request(opaque, data, call)
            return await call.wait()
        except BaseException as error:  # On success, the response has already removed the entry.
            self._pending.pop(opaque, None)
            if isinstance(error, Indefinite) and (index := number - self._requests_taken) >= 0:
                error._was_written = False
                if index < len(self._out):
                    self._out_bytes -= len(data)
                    self._out[int(index)] = b""
            raise

    def try_start(
        self, opaque: int, data: bytes, timeout_s: float, handler: ResponseHandler
    ) -> bool:
        """Like `exchange`, but report the outcome to *handler* instead of waiting for it.

        Return False without sending anything if the connection is closed or congested.
        """
        if self._out_bytes > OUT_BYTES_MAX or len(self._pending) >= PENDING_MAX or self._reason:
            return False
        handler.sent_at = now = self._now()
        handler.due, handler.deadline = now + timeout_s, math.inf
        self._send_request(opaque, data, handler)
        return True

    def probe(self) -> None:
        """Send a harmless request, unless a pending call will reveal a silent server as soon."""
        due = self._now() + SILENCE_TIMEOUT_S
        calls = self._pending.values()  # A shorter timeout does not abort the connection.
        if not any(call.sent_at + SILENCE_TIMEOUT_S <= call.due <= due for call in calls):
            data = self.encode_probe(opaque := self.next_opaque())
            self.try_start(opaque, data, SILENCE_TIMEOUT_S, pending_call.Unawaited())

    def encode_probe(self, opaque: int) -> bytes:
        """Return a harmless request. This method is thread-safe."""
        request = GetFeatureLevel()
        return encode_request(request.code, opaque, self._fields(request, b""))

    def extend_if_apache(self, opaque: int, timeout_s: float) -> None:
        """Allow the call *timeout_s* from now if the server turns out to be one of Apache's."""
        if self.software is None:
            self._apache_deadlines[opaque] = self._now() + timeout_s

    def assume_apache(self) -> None:
        """Apply the timeouts that were passed to `extend_if_apache`."""
        for opaque, due in self._apache_deadlines.items():
            if opaque in self._pending:
                self._pending[opaque].due = due
        self._apache_deadlines.clear()

    def forget(self, opaque: int) -> None:
        """Drop the handler of a request that was sent with `try_start`."""
        self._pending.pop(opaque, None)

    def send_oneway_nowait[HeaderT: schema.Header | None](
        self, request: schema.Request[HeaderT], body: bytes = b""
    ) -> None:
        """Send *request* one-way, even if the send buffer is full.

        There is no response, and the request may be lost.

        **Raises** ClientClosed or ConnectionLost if the connection has closed.
        """
        fields = self._fields(request, body)
        data = encode_request(request.code, self.next_opaque(), fields, body, one_way=True)
        self._write_nowait(data)

    async def send_oneway_encoded(self, data: bytes, timeout_s: float = CALL_TIMEOUT_S) -> None:
        """Send the encoded one-way request *data*. **Blocks** while the send buffer is full."""
        if self._out_bytes > OUT_BYTES_MAX or self._waiters:
            await self.wait_capacity(timeout_s)
        self._write_nowait(data)

    def respond_nowait(
        self,
        request: Frame,
        code: int = 0,
        fields: dict[str, str] | None = None,
        body: bytes = b"",
        remark: str | None = None,
    ) -> None:
        """Respond to *request*, which came from the server, unless it is a one-way request."""
        if not request.flag & ONE_WAY and not self.closed:
            self._write_nowait(encode_response(request, code, fields, body, remark))

    def has_unsent(self) -> bool:
        """Check whether any data is waiting to be sent."""
        return not self.closed and (bool(self._out) or not self._idle.is_set())

    async def flush(self) -> None:
        """Wait until all requests have been passed to the operating system."""
        while self.has_unsent():
            if self._idle.is_set():  # The writer task has not woken up yet.
                await anyio.lowlevel.checkpoint()
            else:
                await self._idle.wait()

    def next_opaque(self) -> int:
        """Return a request id that no pending call is using."""
        opaque = self._opaque
        while True:
            opaque = opaque + 1 if opaque < _OPAQUE_MAX else 1
            if opaque not in self._pending:
                self._opaque = opaque
                return opaque

    def _fields[HeaderT: schema.Header | None](
        self, request: schema.Request[HeaderT], body: bytes, code: int | None = None
    ) -> dict[str, str]:
        fields = schema.encode(request, code)
        return fields if self._credentials is None else self._credentials.signed(fields, body)

    def _send_request(self, opaque: int, data: bytes, handler: ResponseHandler) -> None:
        self._write_nowait(data)
        if handler.due < self._sweep_due:
            self._sweep_due = -math.inf
            self._sweep_needed.set()
        self._pending[opaque] = handler

    def _write_nowait(self, data: bytes) -> None:
        if self._reason is not None:
            raise self._reason()
        if not self._out:
            (self._on_unsent or self._write_needed.set)()
        self._out.append(data)
        self._out_bytes += len(data)
        self._requests += 1

    async def wait_capacity(self, timeout_s: float, deadline: float = math.inf) -> None:
        """Wait until the connection is not congested, and earlier callers have had their turn.

        **Raises** CallTimedOut after *timeout_s* without progress, or at *deadline*.
        """
        started_at, caller = self._now(), object()
        try:
            while self.is_congested or next(iter(self._waiters), caller) is not caller:
                if self._reason is not None:
                    raise self._reason()
                due = min(max(started_at, self.transfers.progress_at) + timeout_s, deadline)
                if (remaining_s := due - self._now()) < SWEEP_INTERVAL_S / 10:
                    raise CallTimedOut(
                        f"cannot send the request within {due - started_at:.3g} s: the connection "
                        f"to {self.address} is congested"
                    )
                woken = self._waiters[caller] = self._new_event()
                with anyio.move_on_after(remaining_s):
                    await woken.wait()
        finally:
            self._waiters.pop(caller, None)
            self._wake_first_waiter()

    def _wake_first_waiter(self) -> None:
        if self._waiters and not self.is_congested:
            next(iter(self._waiters.values())).set()

    # --- for a server in the same event loop -----------------------------------------------------

    def socket_addresses(self) -> tuple[tuple[str, int], tuple[str, int]] | None:
        """Return the socket's local and remote address, or None if it is no longer connected."""
        try:
            local = self._stream.extra(SocketAttribute.local_address)
            remote = self._stream.extra(SocketAttribute.remote_address)
        except OSError, anyio.TypedAttributeLookupError:
            return None
        return (str(local[0]), int(local[1])), (str(remote[0]), int(remote[1]))

    def bypass_socket(self, on_unsent: Callable[[], None]) -> None:
        """Call *on_unsent* instead of writing to the socket. The server must use `take_unsent`."""
        self._on_unsent = on_unsent

    def take_unsent(self) -> bytes:
        """Remove and return the frames that are waiting to be sent."""
        data = b"".join(self._out)
        self._requests_taken += len(self._out)
        self._out.clear()
        self._out_bytes = 0
        if self._waiters:
            self._wake_first_waiter()
        return data

    def deliver(self, frames: list[Frame]) -> None:
        """Process frames as if they had been read from the socket."""
        if self._reason is None:
            self._received_at = self._now()
            self._dispatch(frames)

    # --- the tasks -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Read, write and check deadlines. Return normally when the connection closes."""
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._write, tasks.cancel_scope)
                tasks.start_soon(self._sweep, tasks.cancel_scope)
                await self._read()
                tasks.cancel_scope.cancel()
        finally:
            self.end(lambda: ConnectionLost(f"the connection to {self.address} was aborted"))
            await anyio.aclose_forcefully(self._stream)

    def end(self, reason: Callable[[], ClientError]) -> None:
        """Close the connection, and fail each pending call with a new exception from *reason*."""
        if self._reason is not None:
            return
        self._reason = reason
        for call in self._pending.values():
            call.fail(reason())
        self._pending.clear()
        self._out.clear()
        self._out_bytes = 0
        self._wake_first_waiter()
        self._ended.set()

    def abort(self, reason: Callable[[], ClientError]) -> None:
        """Close the connection immediately, and discard data that has not been delivered.

        After a network partition, that data would otherwise arrive long after the caller gave up.
        """
        if not self.closed:
            reset_on_close(self._stream.extra(SocketAttribute.raw_socket, None))
        self.end(reason)

    def abort_if_unsent(self, reason: str) -> None:
        """Abort the connection if that keeps a request from reaching the server."""
        if self.has_unsent():
            self.abort(partial(ConnectionLost, reason))

    async def _read(self) -> None:
        while True:
            try:
                size = READ_BYTES if self.framer.pending_bytes else FIRST_READ_BYTES
                data = await self._stream.receive(size)
                self._received_at = self._now()
                frames = self.framer.feed(data)
                if self.framer.pending_bytes:
                    self.transfers.progress_at = self._received_at
            except FrameError as error:
                self._dispatch(error.frames)
                self._close_on_invalid_frame(error.reason, detect_protocol(data))
                return
            except _STREAM_ENDED:
                self.end(lambda: ConnectionLost(f"{self.address} closed the connection"))
                return
            except ssl.SSLError as error:
                self._close_on_tls_error(error)
                return
            self._dispatch(frames)

    def _close_on_tls_error(self, error: ssl.SSLError) -> None:
        if is_client_certificate_alert(error):
            self.end(partial(handshake_failure, self.address, error))
        else:
            self.end(partial(ConnectionLost, f"the connection to {self.address} broke: {error}"))

    def _close_on_invalid_frame(self, reason: str, protocol: str | None) -> None:
        message = f"{self.address} sent data that is not a valid frame: {reason}"
        logger.warning("%s%s", message, f" (the server speaks {protocol})" if protocol else "")
        self.end(lambda: GarbageReceived(message, protocol=protocol))

    def _dispatch(self, frames: list[Frame]) -> None:
        pending_calls, transfers = self._pending, self.transfers
        self._requests_at_receive = self._requests
        for frame in frames:
            if frame.flag & 1:
                if self.software is None:
                    self._identify(Software.of(frame))
                call = pending_calls.pop(frame.opaque, None)
                if call is not None:  # The call may have been cancelled or timed out.
                    if call.sent_at > transfers.answered_until:
                        transfers.answered_until = call.sent_at
                    call.set_response(frame)
                elif frame.code == progress.CODE:
                    transfers.progress_at = self._received_at
            else:
                self._serve(frame)
        if self._waiters:
            self._wake_first_waiter()

    def _identify(self, software: Software) -> None:
        self.software = software
        if software.is_apache:
            self.assume_apache()
        self._apache_deadlines.clear()
        if self.on_identified is not None:
            self.on_identified(software)

    def _serve(self, frame: Frame) -> None:
        if self._on_request is None:
            remark = f" request type {frame.code} not supported"
            self.respond_nowait(frame, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark=remark)
            return
        self._on_request(self, frame)

    async def _write(self, tasks_scope: anyio.CancelScope) -> None:
        while True:
            if not self._out:
                self._idle.set()
                self._write_needed = self._new_event()
                await self._write_needed.wait()
                self._idle = self._new_event()
            if self.before_write is not None:
                self.before_write()
            data = self.take_unsent()
            self.write_count += 1
            self._bytes_until_asking -= len(data)
            if self._bytes_until_asking < 0:
                self._bytes_until_asking = math.inf
                if self.software is None or not self.software.is_apache:
                    data = progress.NOTICE + data
            try:
                await self._stream.send(data)
            except (*_STREAM_ENDED, ssl.SSLError) as error:
                reason = f"the connection to {self.address} broke: {error.__cause__ or error}"
                self.end(lambda: ConnectionLost(reason))  # noqa: B023 - the loop exits here
                tasks_scope.cancel()
                return

    async def _sweep(self, tasks_scope: anyio.CancelScope) -> None:
        while True:
            self._sweep_needed = anyio.Event()
            self._sweep_due = min((call.due for call in self._pending.values()), default=math.inf)
            started_at = self._now()
            with anyio.move_on_after(self._sweep_due - self._now() - SWEEP_INTERVAL_S):
                await self._sweep_needed.wait()
            self._sweep_due = -math.inf
            await anyio.sleep(SWEEP_INTERVAL_S)
            now = self._now()
            first_due = min((call.due for call in self._pending.values()), default=math.inf)
            if now - max(started_at, first_due) > SWEEP_INTERVAL_S + LATE_S_MAX:
                for call in self._pending.values():
                    call.due = max(call.due, now + THAW_S)
            overdue = [item for item in self._pending.items() if item[1].due <= now]
            is_silent = False
            for opaque, call in overdue:
                self.transfers.extend(opaque, call)
                if call.due > now:
                    continue
                del self._pending[opaque]
                call.fail(CallTimedOut(f"{self.address} did not respond in time"))
                is_quiet = self._received_at < max(call.sent_at, now - LIVENESS_WINDOW_S)
                is_silent |= is_quiet and call.sent_at <= now - SILENCE_TIMEOUT_S
            self.transfers.keep_only(self._pending)
            self._wake_first_waiter()
            silent_s = now - self._received_at
            if self.software is not None and self.software.is_apache:
                is_silent &= silent_s >= APACHE_SILENCE_TIMEOUT_S
            if is_silent:
                self.was_silent = True
                reason = f"{self.address} has been silent for {silent_s:.1f} s"
                self.abort(lambda: ConnectionLost(reason))  # noqa: B023 - the loop exits here
                tasks_scope.cancel()
                return


@asynccontextmanager
async def open_connection(
    host: str,
    port: int,
    *,
    on_request: OnRequest | None = None,
    connect_timeout_s: float = CONNECT_TIMEOUT_S,
    dial: Dial = dial,
    credentials: Credentials | None = None,
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[Connection]:
    """Open a connection for the duration of the block. It is not reopened if it breaks.

    With *credentials*, `call` and `send_oneway_nowait` sign their requests. Environment variables
    are ignored.

    **Raises** Unreachable if the connection cannot be opened within *connect_timeout_s*, and
    TlsFailed if the TLS handshake fails.
    """
    address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    stream = await open_stream(dial, host, port, address, connect_timeout_s, tls)
    try:
        connection = Connection(stream, address, on_request, credentials)
        async with open_tasks() as tasks:
            tasks.start_soon(connection.run, name=f"connection to {address}")
            try:
                yield connection
                with anyio.move_on_after(FLUSH_TIMEOUT_S):
                    await connection.flush()
            finally:
                connection.end(ClientClosed)
    finally:
        await anyio.aclose_forcefully(stream)
