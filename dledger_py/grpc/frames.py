"""The HTTP/2 frame format (RFC 9113), and the checks that do not depend on stream state.

Frame types and flags are plain integers rather than enums, because they are compared several times
per call.
"""

from collections.abc import Iterator
from enum import IntEnum
from struct import Struct
from typing import Final

from dledger_py import native

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
HAS_PRIORITY: Final = 0x20

PAYLOAD_BYTES_MAX: Final = 16_384  # the protocol's default, used in both directions
INITIAL_WINDOW_BYTES: Final = 65_535
UINT31_MAX: Final = 2**31 - 1  # the largest window and stream id

HEADER_BYTES_MAX: Final = 64 << 10
"""The size limit for a request's headers, both before and after decompression."""

CONTINUATIONS_MAX: Final = 16
"""The maximum number of CONTINUATION frames per header block. A valid block needs at most three."""

FRAMES_MAX: Final = 256
"""The maximum number of frames that are processed per read. The limit prevents thousands of tiny
calls from starting in one event-loop iteration.
"""

_HEAD: Final = Struct(">IBI")  # length and type, flags, stream
_SETTING: Final = Struct(">HI")
_PRIORITY_BYTES: Final = 5
_ANY_SIZE: Final = range(PAYLOAD_BYTES_MAX + 1)
_SIZES: Final = {
    PRIORITY: (_PRIORITY_BYTES,),
    RST_STREAM: (4,),
    SETTINGS: _ANY_SIZE[:: _SETTING.size],
    PING: (8,),
    GOAWAY: _ANY_SIZE[8:],
    WINDOW_UPDATE: (4,),
}
_STREAM_FRAMES: Final = frozenset({DATA, HEADERS, PRIORITY, RST_STREAM, CONTINUATION})
_CONNECTION_FRAMES: Final = frozenset({SETTINGS, PING, GOAWAY})

Frame = tuple[int, int, int, bytes]
"""A frame's type, flags, stream id and payload."""


class Setting(IntEnum):
    """The parameters of a SETTINGS frame."""

    HEADER_TABLE_SIZE = 1
    ENABLE_PUSH = 2
    MAX_CONCURRENT_STREAMS = 3
    INITIAL_WINDOW_SIZE = 4
    MAX_FRAME_SIZE = 5
    MAX_HEADER_LIST_SIZE = 6


class ErrorCode(IntEnum):
    """The error codes that this server sends in RST_STREAM and GOAWAY frames."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class Http2Error(Exception):
    """The client violated the protocol or a limit. The connection must be closed."""

    def __init__(self, reason: str, code: ErrorCode = ErrorCode.PROTOCOL_ERROR) -> None:
        super().__init__(reason)
        self.code = code


class Http2FrameReader:
    """Splits a client's data into frames.

    CONTINUATION frames are merged, so the payload of a HEADERS frame is the complete header block.
    """

    def __init__(self) -> None:
        self.has_settings = False
        self.has_backlog = False  # If set, call `read` again without new data.
        self._has_preface = False
        self._buffered = b""
        self._header_frames: list[Frame] = []

    def held_bytes(self) -> int:
        parts = self._header_frames
        return len(self._buffered) + (sum(len(frame[3]) for frame in parts) if parts else 0)

    def read(self, received: bytes | memoryview) -> Iterator[Frame]:
        """Add data to the stream, and yield the frames that it completes.

        **Raises** Http2Error if a frame is invalid.
        """
        data = self._buffered + received
        position, size = 0, len(data)
        if not self._has_preface:
            if not PREFACE.startswith(data[: len(PREFACE)]):
                raise Http2Error("the client sent no HTTP/2 preface; this port serves gRPC")
            if size < len(PREFACE):
                self._buffered = data
                return
            self._has_preface, position = True, len(PREFACE)
        self.has_backlog = False
        compiled, frames_left = native.compiled, FRAMES_MAX
        while frames_left:
            if compiled and self.has_settings and not self._header_frames:
                call_frames, position = compiled.split_call_frames(data, position, frames_left)
                yield from call_frames
                frames_left -= len(call_frames)
                if not frames_left:
                    continue
            frames_left -= 1
            if (start := position + _HEAD.size) > size:
                break
            word, flags, stream_id = _HEAD.unpack_from(data, position)
            length, kind = word >> 8, word & 0xFF
            if length not in _SIZES.get(kind, _ANY_SIZE):
                raise Http2Error(
                    "invalid frame size for the frame type", ErrorCode.FRAME_SIZE_ERROR
                )
            if start + length > size:
                break
            position = start + length
            stream_id &= UINT31_MAX
            if kind in (_CONNECTION_FRAMES if stream_id else _STREAM_FRAMES):
                raise Http2Error("invalid stream id for the frame type")
            if not self.has_settings:
                if kind != SETTINGS or flags & ACK:
                    raise Http2Error("the first frame is not SETTINGS")
                self.has_settings = True
            payload = data[start:position]
            if kind == HEADERS and flags & (PADDED | HAS_PRIORITY):
                payload = _header_fragment(flags, payload)
            frame = kind, flags, stream_id, payload
            if self._header_frames or kind == CONTINUATION:
                yield from self._continue_headers(frame)
            elif kind == HEADERS and not flags & END_HEADERS:
                self._header_frames.append(frame)
            else:
                yield frame
        else:
            self.has_backlog = True
        self._buffered = data[position:]

    def _continue_headers(self, frame: Frame) -> Iterator[Frame]:
        kind, flags, stream_id, _ = frame
        parts = self._header_frames
        if not parts or kind != CONTINUATION or stream_id != parts[0][2]:
            raise Http2Error("HEADERS and CONTINUATION frames are out of order")
        parts.append(frame)
        block = b"".join(part[3] for part in parts)
        if len(parts) - 1 > CONTINUATIONS_MAX or len(block) > HEADER_BYTES_MAX:
            raise Http2Error("the header block is too large", ErrorCode.ENHANCE_YOUR_CALM)
        if flags & END_HEADERS:
            self._header_frames = []
            yield HEADERS, parts[0][1], stream_id, block


def encode_frame(kind: int, flags: int, stream_id: int, payload: bytes | memoryview = b"") -> bytes:
    return _HEAD.pack(len(payload) << 8 | kind, flags, stream_id) + payload


def encode_settings(values: dict[Setting, int]) -> bytes:
    return b"".join(_SETTING.pack(*item) for item in values.items())


def decode_settings(payload: bytes) -> dict[int, int]:
    """Decode the payload of a SETTINGS frame.

    **Raises** Http2Error if a value is out of range.
    """
    values: dict[int, int] = dict(_SETTING.iter_unpack(payload))
    if values.get(Setting.ENABLE_PUSH, 0) > 1:
        raise Http2Error("ENABLE_PUSH must be 0 or 1")
    if not PAYLOAD_BYTES_MAX <= values.get(Setting.MAX_FRAME_SIZE, PAYLOAD_BYTES_MAX) < 1 << 24:
        raise Http2Error("MAX_FRAME_SIZE is out of range")
    check_window(values.get(Setting.INITIAL_WINDOW_SIZE, 0))
    return values


def check_window(size_bytes: int) -> None:
    """Check the size of a flow-control window.

    **Raises** Http2Error if it exceeds the protocol's maximum.
    """
    if size_bytes > UINT31_MAX:
        raise Http2Error("a flow-control window overflowed", ErrorCode.FLOW_CONTROL_ERROR)


def without_padding(payload: bytes) -> bytes:
    """Return the content of a frame that has the PADDED flag.

    **Raises** Http2Error if the padding is longer than the payload.
    """
    if not payload or payload[0] >= len(payload):
        raise Http2Error("a frame's padding is longer than its payload")
    return payload[1 : len(payload) - payload[0]]


def _header_fragment(flags: int, payload: bytes) -> bytes:
    if flags & PADDED:
        payload = without_padding(payload)
    if not flags & HAS_PRIORITY:
        return payload
    if len(payload) < _PRIORITY_BYTES:
        raise Http2Error("invalid frame size for the frame type", ErrorCode.FRAME_SIZE_ERROR)
    return payload[_PRIORITY_BYTES:]
