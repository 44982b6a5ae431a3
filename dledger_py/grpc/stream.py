"""The HTTP/2 stream that carries the messages and the status of one gRPC call.

Invariants:
- The client's send window grows only while the service is waiting in `receive`. A message that is
  larger than the initial window must also wait for `Http2Connection.admit_large`.
- Only the messages of one `send` are waiting for flow control.
- `send` and the first `receive` are not checkpoints unless they block.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf
from struct import Struct
from typing import TYPE_CHECKING, Final

import structlog
import trio

from dledger_py.grpc import frames, headers
from dledger_py.grpc.calls import Cancellable, GrpcCall, GrpcError, GrpcStatus, Service
from dledger_py.grpc.frames import INITIAL_WINDOW_BYTES, ErrorCode, Http2Error

if TYPE_CHECKING:
    from dledger_py.grpc.connection import Http2Connection

log = structlog.get_logger()

CALL_BYTES: Final = 8 << 10
"""The memory overhead of a call's task, excluding the headers and messages."""

_PREFIX: Final = Struct(">BI")  # whether the message is compressed, and its length
TIMEOUT_TRAILERS: Final = headers.encode_trailers(
    GrpcStatus.DEADLINE_EXCEEDED, "the deadline has passed"
)


class Stream:
    """Implements `TasklessCall` for the service. The other methods are used by the connection."""

    # Most calls change few of these attributes, so their initial values belong to the class.
    deadline = inf
    unsent: bytes | memoryview = b""
    window_offset = 0  # the send window minus the client's initial window size
    has_task = False
    _work: Cancellable | None = None  # the task's scope, or the result of `try_start`
    _changes: trio.lowlevel.ParkingLot | None = None
    _receive_window = INITIAL_WINDOW_BYTES
    _current_bytes = 0  # the size of the message that the service is processing
    _request_ended = _responding = _closed = False

    def __init__(
        self,
        connection: Http2Connection,
        stream_id: int,
        metadata: dict[str, str],
        header_bytes: int,
    ) -> None:
        self.id = stream_id
        self.method = metadata[":path"]
        self.metadata = metadata
        self.remote = connection.remote
        self.opened_s = connection.last_received_s
        self._connection = connection
        self._received = bytearray()
        self._overhead_bytes = CALL_BYTES + header_bytes
        connection.call_bytes += self._overhead_bytes

    def try_start(self, service: Service) -> bool:
        """Offer the call to the service without a task, and return False if it still needs one."""
        if self._closed:
            return True
        try:
            if (timeout := self.metadata.get("grpc-timeout")) is not None:
                self.deadline = self.opened_s + headers.parse_timeout_s(timeout)
            received = self._received
            length = len(received) - _PREFIX.size
            if (
                not self._request_ended
                or not 0 <= length <= self._connection.server.message_bytes_max
                or _PREFIX.unpack_from(received) != (0, length)
            ):
                return False
            work = service.try_start(self, bytes(received[_PREFIX.size :]))
        except Exception as error:
            self.fail(error)
            return True
        if self._closed or self.has_task:
            return True
        self._work = work
        return work is not None

    async def run(self, serve: Callable[[GrpcCall], Awaitable[None]]) -> None:
        """Run the call. This is the main function of the call's task."""
        if self._closed:
            return
        self._work = scope = trio.CancelScope(deadline=self.deadline)
        with scope:
            trailers = headers.OK_TRAILERS
            try:
                await serve(self)
            except Exception as error:
                trailers = self._trailers_for(error)
            while self.unsent:
                await self._wait_changed()
        self._work = None
        self.finish(TIMEOUT_TRAILERS if scope.cancelled_caught else trailers)

    def _trailers_for(self, error: Exception) -> bytes:
        while isinstance(error, ExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        if isinstance(error, GrpcError):
            return headers.encode_trailers(error.status, error.message)
        if self._connection.server.may_log(self._connection, "a call failed"):
            log.error("grpc.call_failed", method=self.method, exc_info=error)
        return headers.encode_trailers(GrpcStatus.INTERNAL, "the call failed; see the server's log")

    # --- for the service -------------------------------------------------------------------------

    async def receive(self) -> bytes | None:
        connection, received = self._connection, self._received
        if self._current_bytes:
            connection.call_bytes -= self._current_bytes
            self._current_bytes = 0
            connection.release_large(self)
            connection.server.flush_soon(connection)
            await trio.lowlevel.checkpoint()  # One window can contain thousands of empty messages.
        while len(received) < (size := self._next_size()):
            if self._request_ended and not self._closed:
                if received:
                    raise GrpcError(
                        GrpcStatus.INTERNAL, "the request ended in the middle of a message"
                    )
                return None
            if not self._closed:
                self._open_window(size)
            await self._wait_changed()
        message = bytes(memoryview(received)[_PREFIX.size : size])
        del received[:size]
        self._current_bytes = size
        return message

    async def send(self, *messages: bytes) -> None:
        while self.unsent or self._closed:
            await self._wait_changed()
        connection = self._connection
        if not self._responding:
            self._responding = True
            connection.write_headers(self.id, headers.RESPONSE)
        self.unsent = b"".join([_PREFIX.pack(0, len(message)) + message for message in messages])
        connection.send_message(self)

    def complete(self, message: bytes, /) -> None:
        self._work = None
        if self._closed:
            return
        if self._connection.try_write_response(self, message):
            self.close()
        else:
            self.continue_in_task(lambda call: call.send(message))

    def fail(self, error: Exception, /) -> None:
        self._work = None
        self.finish(self._trailers_for(error))

    def continue_in_task(self, serve: Callable[[GrpcCall], Awaitable[None]], /) -> None:
        self._work, self.has_task = None, True
        if not self._closed:
            self._connection.server.start_task(self, serve)

    def mark_authenticated(self, user: str) -> None:
        if self._connection.unauthenticated:
            self._connection.server.mark_authenticated(self._connection, user)

    def probe_peer(self) -> None:
        self._connection.server.probe_peer(self._connection)

    def on_disconnect(self, callback: Callable[[], None]) -> None:
        self._connection.server.on_disconnect(self._connection, callback)

    def _next_size(self) -> int:
        """Return the next message's size including its prefix, or the prefix size if the length is
        unknown.
        """
        if len(self._received) < _PREFIX.size:
            return _PREFIX.size
        is_compressed, length = _PREFIX.unpack_from(self._received)
        if is_compressed:
            raise GrpcError(GrpcStatus.UNIMPLEMENTED, "compressed messages are not supported")
        if length > (size_max := self._connection.server.message_bytes_max):
            text = f"the message is too large ({length} bytes, maximum {size_max})"
            raise GrpcError(GrpcStatus.RESOURCE_EXHAUSTED, text)
        return _PREFIX.size + int(length)

    def _open_window(self, size: int) -> None:
        allowed_bytes = len(self._received) + self._receive_window
        if allowed_bytes >= max(size, INITIAL_WINDOW_BYTES // 2):
            return
        if size <= INITIAL_WINDOW_BYTES or self._connection.admit_large(self, size):
            increment = max(size, INITIAL_WINDOW_BYTES) - allowed_bytes
            self._receive_window += increment
            self._connection.write(frames.WINDOW_UPDATE, 0, self.id, increment.to_bytes(4))

    async def _wait_changed(self) -> None:
        if self._closed:
            await trio.lowlevel.checkpoint()  # This raises Cancelled in the call's own task.
            raise GrpcError(GrpcStatus.CANCELLED, "the call has ended")
        if self._changes is None:
            self._changes = trio.lowlevel.ParkingLot()
        await self._changes.park()

    # --- for the connection ----------------------------------------------------------------------

    def wake(self) -> None:
        if self._changes is not None:
            self._changes.unpark_all()

    def on_data(self, content: bytes, window_bytes: int, flags: int) -> None:
        """Buffer the content of a DATA frame. `window_bytes` includes the padding.

        **Raises** Http2Error if the request has already ended or the frame exceeds the window.
        """
        if self._request_ended:
            raise Http2Error("received a frame after END_STREAM", ErrorCode.STREAM_CLOSED)
        self._receive_window -= window_bytes
        if self._receive_window < 0:
            raise Http2Error(
                "a DATA frame exceeds the flow-control window", ErrorCode.FLOW_CONTROL_ERROR
            )
        self._received += content
        self._connection.call_bytes += len(content)
        self._request_ended = flags & frames.END_STREAM != 0
        if self._changes is not None:
            self._changes.unpark_all()

    def finish(self, trailers: bytes) -> None:
        """Complete the call with a status, or reset it if a message is only partly sent."""
        if self._closed:
            return
        connection = self._connection
        if self.unsent:
            connection.reset(self.id, ErrorCode.CANCEL)
        else:
            block = trailers if self._responding else headers.RESPONSE + trailers
            connection.write_headers(self.id, block, frames.END_STREAM)
            if not self._request_ended:
                connection.reset(self.id, ErrorCode.NO_ERROR)
        self.close()

    def close(self) -> None:
        """Free the stream's memory and cancel its work, without notifying the client."""
        self._closed = True
        used_bytes = (
            self._overhead_bytes + self._current_bytes + len(self._received) + len(self.unsent)
        )
        self._connection.call_bytes -= used_bytes
        self._received.clear()
        self.unsent, self._current_bytes = b"", 0
        self._connection.forget(self)
        if self._work is not None:
            self._work.cancel()
            self._work = None
        if self._changes is not None:
            self._changes.unpark_all()
