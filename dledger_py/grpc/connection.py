"""The server side of an HTTP/2 connection. It converts between bytes and calls, and does no I/O.

Invariants:
- The stream with the least data left sends first. If streams took turns on a slow link, several
  large responses would all miss their deadlines. A stream whose window is exhausted does not block
  the others.
- The connection's receive window is replenished without waiting for the service, because the stream
  windows already bound memory use.
- A GOAWAY from the client is ignored, because grpc-js keeps using its open streams after sending
  one.
- Frames that carry no request are rate-limited by a *control frame allowance*. The allowance is
  replenished over time, and whenever the server sends a response.
"""

from __future__ import annotations

from struct import Struct
from typing import TYPE_CHECKING, Final

from dledger_py.grpc import frames, headers
from dledger_py.grpc.frames import ErrorCode, Http2Error, Http2FrameReader, Setting, encode_frame
from dledger_py.grpc.header_decoder import HeaderDecoder
from dledger_py.grpc.stream import Stream

if TYPE_CHECKING:
    from dledger_py.grpc.server import GrpcServer

RECEIVE_WINDOW_BYTES: Final = 8 << 20
"""The connection's receive window. Half of it is enough for 1 Gbit/s at a 30 ms round trip."""

OUTPUT_BUFFER_BYTES: Final = 256 << 10
"""Outgoing messages are split into frames only while the output buffer is smaller than this."""

LARGE_MESSAGES_BYTES_MAX: Final = 32 << 20
"""The maximum total size of the large messages in transit from one connection. If no large message
is in transit, the next one is admitted regardless of its size.
"""

CONTROL_FRAMES_PER_RESPONSE: Final = 4
"""The number of control frames that each response frame adds to the allowance.

A client may react to a response with two WINDOW_UPDATEs, a PING and a reset.
"""

RAPID_RESET_S: Final = 1.0
"""A reset is charged to the control frame allowance only if the call has been open for less than
this time.

Older calls are exempt, because clients cancel many calls when brokers are slow.
"""

# A unary response consists of these two parts and the message between them. They contain the
# HEADERS frame, the start of the DATA frame including the message's prefix, and the trailers.
_RESPONSE_START: Final = Struct(f">IBI{len(headers.RESPONSE)}sIBIxI")
_RESPONSE_END: Final = Struct(f">IBI{len(headers.OK_TRAILERS)}s")
_RESPONSE_WORD: Final = len(headers.RESPONSE) << 8 | frames.HEADERS
_TRAILERS_WORD: Final = len(headers.OK_TRAILERS) << 8 | frames.HEADERS
_MESSAGE_PREFIX_BYTES: Final = 5


class Http2Connection:
    """The protocol state of one HTTP/2 connection.

    The server passes received data to `on_received`, and sends the data that `take_output` returns.
    """

    def __init__(self, server: GrpcServer, remote: tuple[str, int], now_s: float) -> None:
        self.server = server
        self.remote = remote
        self.owner = f"host {remote[0]}"  # See `ConnectionShares`.
        self.reader = Http2FrameReader()
        self.streams: dict[int, Stream] = {}
        self.unauthenticated = False
        self.is_stale = False  # See `remoting.stale_input`.
        self.last_received_s = self.last_used_s = now_s  # times of the last data and the last call
        self.pinged = False
        self.call_bytes = 0  # the memory that the streams use
        self.out_bytes = 0  # output that the socket has not accepted yet
        self.counted_bytes = 0  # the bytes charged to the memory budget
        self._limits = server.limits
        self._decoder = HeaderDecoder()
        self._out = bytearray()
        self._block_prefix = b""
        self._last_stream_id = 0
        self._last_accepted_id: int | None = None  # as announced in GOAWAY
        self._allowance = float(self._limits.control_frames_max)
        self._unacknowledged_bytes = 0
        self._send_window = self._initial_send_window = frames.INITIAL_WINDOW_BYTES
        self._opened: list[Stream] = []  # the streams whose calls have not been started yet
        self._senders: set[Stream] = set()
        self._large_messages: dict[Stream, int] = {}
        self._waiting_large_messages: dict[Stream, int] = {}

    def start(self) -> None:
        """Write the server's connection preface."""
        settings = {
            Setting.MAX_CONCURRENT_STREAMS: self._limits.calls_max,
            Setting.MAX_HEADER_LIST_SIZE: frames.HEADER_BYTES_MAX,
        }
        self.write(frames.SETTINGS, 0, 0, frames.encode_settings(settings))
        self.write(frames.WINDOW_UPDATE, 0, 0, RECEIVE_WINDOW_BYTES.to_bytes(4))

    def held_bytes(self) -> int:
        return self.call_bytes + self.out_bytes + self.reader.held_bytes()

    def droppable_bytes(self) -> int:
        return self.counted_bytes

    def forget(self, stream: Stream) -> None:
        """Remove a stream that has been closed."""
        del self.streams[stream.id]
        if self._senders:
            self._senders.discard(stream)
        if self._large_messages:
            self.release_large(stream)

    # --- receiving -------------------------------------------------------------------------------

    def on_received(self, data: bytes | memoryview, now_s: float) -> None:
        """Process data from the client.

        **Raises** Http2Error if the client violates the protocol or a limit.
        """
        replenished_frames = (now_s - self.last_received_s) * self._limits.control_frames_per_s
        self._allowance = min(self._allowance + replenished_frames, self._limits.control_frames_max)
        self.last_received_s, self.pinged = now_s, False
        for kind, flags, stream_id, payload in self.reader.read(data):
            if kind == frames.DATA:
                self._on_data(flags, stream_id, payload)
            elif kind == frames.HEADERS:
                self._on_headers(flags, stream_id, payload)
            else:
                self._on_control(kind, flags, stream_id, payload)
        if self._opened:  # By now, most of these streams have also received their request.
            streams, self._opened = self._opened, []
            self.server.start_calls(streams)
        if self._unacknowledged_bytes >= RECEIVE_WINDOW_BYTES // 2:
            self.write(frames.WINDOW_UPDATE, 0, 0, self._unacknowledged_bytes.to_bytes(4))
            self._unacknowledged_bytes = 0

    def _on_headers(self, flags: int, stream_id: int, block: bytes) -> None:
        metadata, size = self._decoder.decode(block)  # Every block can update the HPACK table.
        if stream_id <= self._last_stream_id or not stream_id & 1:
            # A gRPC request has no trailers, so each stream has only one HEADERS frame.
            raise Http2Error("received HEADERS with a reused or even stream id")
        self._last_stream_id, self.last_used_s = stream_id, self.last_received_s
        is_refusing = self.is_stale or self._last_accepted_id is not None
        if is_refusing or len(self.streams) >= self._limits.calls_max:
            self._charge(1)
            self.reset(stream_id, ErrorCode.REFUSED_STREAM)
        elif refusal := headers.http_error_response(metadata):
            self._charge(1 + CONTROL_FRAMES_PER_RESPONSE)
            self.write_headers(stream_id, refusal, frames.END_STREAM)
            if not flags & frames.END_STREAM:
                self.reset(stream_id, ErrorCode.NO_ERROR)
        else:
            stream = self.streams[stream_id] = Stream(self, stream_id, metadata, size)
            if flags & frames.END_STREAM:
                stream.on_data(b"", 0, flags)
            self._opened.append(stream)

    def _on_data(self, flags: int, stream_id: int, payload: bytes) -> None:
        self._unacknowledged_bytes += len(payload)
        content = frames.without_padding(payload) if flags & frames.PADDED else payload
        stream = self.streams.get(stream_id) or self._find(stream_id)
        if stream is None or not (content or flags & frames.END_STREAM):
            self._charge(1)
        if stream is not None:
            stream.on_data(content, len(payload), flags)

    def _on_control(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if kind == frames.RST_STREAM and (stream := self._find(stream_id)):
            stream.close()
            if self.last_received_s - stream.opened_s >= RAPID_RESET_S:
                return
        self._charge(1)
        if kind == frames.WINDOW_UPDATE:
            self._on_window_update(stream_id, int.from_bytes(payload) & frames.UINT31_MAX)
        elif kind == frames.PING and not flags & frames.ACK:
            self.write(frames.PING, frames.ACK, 0, payload)
        elif kind == frames.SETTINGS and not flags & frames.ACK:
            self._on_settings(payload)
        elif kind == frames.SETTINGS and payload:
            raise Http2Error(
                "invalid size for a SETTINGS acknowledgement", ErrorCode.FRAME_SIZE_ERROR
            )
        elif kind == frames.PUSH_PROMISE:
            raise Http2Error("a client must not send PUSH_PROMISE")

    def _on_window_update(self, stream_id: int, increment: int) -> None:
        if not increment:
            raise Http2Error("received a WINDOW_UPDATE with an increment of 0")
        if not stream_id:
            self._send_window += increment
            frames.check_window(self._send_window)
        elif stream := self._find(stream_id):
            stream.window_offset += increment
            self._on_window_changed(stream)

    def _on_settings(self, payload: bytes) -> None:
        self._charge((len(payload) + len(self.streams)) // 64)  # Both counts affect the cost.
        values = frames.decode_settings(payload)
        if Setting.HEADER_TABLE_SIZE in values:
            self._block_prefix = headers.ZERO_TABLE_SIZE_UPDATE
        if Setting.INITIAL_WINDOW_SIZE in values:
            self._initial_send_window = values[Setting.INITIAL_WINDOW_SIZE]
            for stream in self.streams.values():
                self._on_window_changed(stream)
        self.write(frames.SETTINGS, frames.ACK, 0, b"")

    def _on_window_changed(self, stream: Stream) -> None:
        frames.check_window(self._initial_send_window + stream.window_offset)
        if stream.unsent:
            self._senders.add(stream)

    def _find(self, stream_id: int) -> Stream | None:
        """Return the stream, or None if the server has closed it (the client may not know yet)."""
        if stream_id > self._last_stream_id or not stream_id & 1:
            raise Http2Error("received a frame for a stream that was never opened")
        return self.streams.get(stream_id)

    def _charge(self, count: int) -> None:
        self._allowance -= count
        if self._allowance < 0:
            raise Http2Error("the client sent too many control frames", ErrorCode.ENHANCE_YOUR_CALM)

    # --- large messages --------------------------------------------------------------------------

    def admit_large(self, stream: Stream, size_bytes: int) -> bool:
        """Check whether the client may send a large message now. If not, queue the stream.

        A queued stream is woken when it is admitted. Without this limit, a burst of calls would
        fill memory with incomplete messages.
        """
        if stream not in self._large_messages:
            self._waiting_large_messages[stream] = size_bytes
            self._admit_waiting()
        return stream in self._large_messages

    def release_large(self, stream: Stream) -> None:
        self._large_messages.pop(stream, None)
        self._waiting_large_messages.pop(stream, None)
        self._admit_waiting()

    def _admit_waiting(self) -> None:
        free_bytes = min(LARGE_MESSAGES_BYTES_MAX, self.server.budget.share_bytes) - sum(
            self._large_messages.values()
        )
        while self._waiting_large_messages:
            stream, size_bytes = next(iter(self._waiting_large_messages.items()))
            if self._large_messages and size_bytes > free_bytes:
                return
            free_bytes -= size_bytes
            self._large_messages[stream] = self._waiting_large_messages.pop(stream)
            stream.wake()

    # --- sending ---------------------------------------------------------------------------------

    def write(self, kind: int, flags: int, stream_id: int, payload: bytes | memoryview) -> None:
        if not self._out:
            self.server.flush_soon(self)
        frame = encode_frame(kind, flags, stream_id, payload)
        self._out += frame
        self.out_bytes += len(frame)

    def write_headers(self, stream_id: int, block: bytes, flags: int = 0) -> None:
        block, self._block_prefix = self._block_prefix + block, b""
        self._allowance += CONTROL_FRAMES_PER_RESPONSE
        self.write(frames.HEADERS, frames.END_HEADERS | flags, stream_id, block)

    def try_write_response(self, stream: Stream, message: bytes) -> bool:
        """Write the headers, the only message and the trailers of a successful call.

        Return False without writing anything unless the message can be sent now, in one frame.
        """
        size = _MESSAGE_PREFIX_BYTES + len(message)
        if (
            size > self._send_window
            or size > self._initial_send_window + stream.window_offset
            or size > frames.PAYLOAD_BYTES_MAX
            or self.out_bytes >= OUTPUT_BUFFER_BYTES
            or self._senders
            or self._block_prefix
        ):
            return False
        out, stream_id = self._out, stream.id
        if not out:
            self.server.flush_soon(self)
        out += _RESPONSE_START.pack(
            _RESPONSE_WORD,
            frames.END_HEADERS,
            stream_id,
            headers.RESPONSE,
            size << 8 | frames.DATA,
            0,
            stream_id,
            len(message),
        )
        out += message
        out += _RESPONSE_END.pack(
            _TRAILERS_WORD, frames.END_HEADERS | frames.END_STREAM, stream_id, headers.OK_TRAILERS
        )
        self.out_bytes += _RESPONSE_START.size + len(message) + _RESPONSE_END.size
        self._send_window -= size
        self._allowance += 3 * CONTROL_FRAMES_PER_RESPONSE
        return True

    def reset(self, stream_id: int, code: ErrorCode) -> None:
        self.write(frames.RST_STREAM, 0, stream_id, code.to_bytes(4))

    def ping(self) -> None:
        self.pinged = True
        self.write(frames.PING, 0, 0, bytes(8))

    def go_away(self, code: ErrorCode, reason: str) -> None:
        """Stop accepting new calls, and notify the client with GOAWAY."""
        if self._last_accepted_id is None:
            self._last_accepted_id = self._last_stream_id
        payload = self._last_accepted_id.to_bytes(4) + code.to_bytes(4) + reason.encode()
        self.write(frames.GOAWAY, 0, 0, payload)

    def send_message(self, stream: Stream) -> None:
        """Send the stream's `unsent` data, and wake the stream once all the data is written."""
        self.call_bytes += len(stream.unsent)
        self._senders.add(stream)
        self._write_data()
        if stream.unsent:
            self.server.flush_soon(self)  # This also charges the memory to the budget.

    def take_output(self) -> bytearray:
        """Return the buffered output. The caller must subtract the bytes sent from `out_bytes`."""
        if self._senders:
            self._write_data()
        out, self._out = self._out, bytearray()
        return out

    def _write_data(self) -> None:
        if not self._has_room():
            return
        # Among equals, the newest call has the most time left.
        for stream in sorted(self._senders, key=lambda sender: (len(sender.unsent), -sender.id)):
            while stream in self._senders:
                if not self._has_room():
                    return
                self._write_frame(stream)

    def _has_room(self) -> bool:
        return self._send_window > 0 and self.out_bytes < OUTPUT_BUFFER_BYTES

    def _write_frame(self, stream: Stream) -> None:
        window = self._initial_send_window + stream.window_offset
        size = min(len(stream.unsent), window, self._send_window, frames.PAYLOAD_BYTES_MAX)
        if size <= 0:
            self._senders.remove(stream)
            return
        self._send_window -= size
        stream.window_offset -= size
        self.call_bytes -= size
        self.write(frames.DATA, 0, stream.id, stream.unsent[:size])
        if size < len(stream.unsent):
            stream.unsent = memoryview(stream.unsent)[size:]
            # The allowance is replenished in proportion to the frame size, so a client with a tiny
            # window eventually exhausts it.
            self._allowance += CONTROL_FRAMES_PER_RESPONSE * min(1, size / 1024)
        else:
            self._senders.remove(stream)
            stream.unsent = b""
            stream.wake()
            self._allowance += CONTROL_FRAMES_PER_RESPONSE
