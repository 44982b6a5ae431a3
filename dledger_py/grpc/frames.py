"""The frames of HTTP/2 (RFC 9113): their layout, and the checks that need no stream's state.

Types and flags are plain numbers, since they are compared several times for each call.
"""

from collections.abc import Iterator
from enum import IntEnum
from struct import Struct
from typing import Final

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

PAYLOAD_BYTES_MAX: Final = 16_384  # the protocol's default, kept in both directions
INITIAL_WINDOW_BYTES: Final = 65_535
UINT31_MAX: Final = 2**31 - 1  # the largest window and stream id

HEADER_BYTES_MAX: Final = 64 << 10
"""Of a request's headers, both compressed and decoded."""

CONTINUATIONS_MAX: Final = 16
"""Of one header block; the largest needs three."""

FRAMES_MAX: Final = 256
"""Read at a time, so that thousands of tiny calls do not start in one event-loop iteration."""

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
_OF_STREAMS: Final = frozenset({DATA, HEADERS, PRIORITY, RST_STREAM, CONTINUATION})
_OF_CONNECTION: Final = frozenset({SETTINGS, PING, GOAWAY})

Frame = tuple[int, int, int, bytes]
"""Type, flags, stream id and payload."""


class Setting(IntEnum):
    """The parameters of SETTINGS."""

    HEADER_TABLE_SIZE = 1
    ENABLE_PUSH = 2
    MAX_CONCURRENT_STREAMS = 3
    INITIAL_WINDOW_SIZE = 4
    MAX_FRAME_SIZE = 5
    MAX_HEADER_LIST_SIZE = 6


class ErrorCode(IntEnum):
    """The codes that this server sends in RST_STREAM and GOAWAY."""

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
    """Fatal for one connection: its client broke a rule or a limit."""

    def __init__(self, reason: str, code: ErrorCode = ErrorCode.PROTOCOL_ERROR) -> None:
        super().__init__(reason)
        self.code = code


class Http2FrameReader:
    """Splits a client's bytes into frames. HEADERS has the whole header block as its payload."""

    def __init__(self) -> None:
        self.has_settings = False
        self.has_backlog = False  # `read` has stopped at its limit: call it with no new bytes
        self._has_preface = False
        self._rest = b""
        self._header_frames: list[Frame] = []

    def held_bytes(self) -> int:
        return len(self._rest) + sum(len(each[3]) for each in self._header_frames)

    def read(self, received: bytes | memoryview) -> Iterator[Frame]:
        """The frames that are complete with these bytes. **Raises** Http2Error."""
        data = self._rest + received
        at, size = 0, len(data)
        if not self._has_preface:
            if not PREFACE.startswith(data[: len(PREFACE)]):
                raise Http2Error("no HTTP/2 preface: this port serves gRPC")
            if size < len(PREFACE):
                self._rest = data
                return
            self._has_preface, at = True, len(PREFACE)
        self.has_backlog = False
        for _ in range(FRAMES_MAX):
            if (start := at + _HEAD.size) > size:
                break
            word, flags, stream_id = _HEAD.unpack_from(data, at)
            length, kind = word >> 8, word & 0xFF
            if length not in _SIZES.get(kind, _ANY_SIZE):
                raise Http2Error("a frame of a wrong size", ErrorCode.FRAME_SIZE_ERROR)
            if start + length > size:
                break
            at = start + length
            stream_id &= UINT31_MAX
            if kind in (_OF_CONNECTION if stream_id else _OF_STREAMS):
                raise Http2Error("a frame with a wrong stream id")
            if not self.has_settings:
                if kind != SETTINGS or flags & ACK:
                    raise Http2Error("the first frame is not SETTINGS")
                self.has_settings = True
            payload = data[start:at]
            if kind == HEADERS and flags & (PADDED | HAS_PRIORITY):
                payload = _header_fragment(flags, payload)
            found = kind, flags, stream_id, payload
            if self._header_frames or kind == CONTINUATION:
                yield from self._continue_headers(found)
            elif kind == HEADERS and not flags & END_HEADERS:
                self._header_frames.append(found)
            else:
                yield found
        else:
            self.has_backlog = True
        self._rest = data[at:]

    def _continue_headers(self, found: Frame) -> Iterator[Frame]:
        kind, flags, stream_id, _ = found
        parts = self._header_frames
        if not parts or kind != CONTINUATION or stream_id != parts[0][2]:
            raise Http2Error("HEADERS and CONTINUATION out of order")
        parts.append(found)
        block = b"".join(each[3] for each in parts)
        if len(parts) - 1 > CONTINUATIONS_MAX or len(block) > HEADER_BYTES_MAX:
            raise Http2Error("too large a header block", ErrorCode.ENHANCE_YOUR_CALM)
        if flags & END_HEADERS:
            self._header_frames = []
            yield HEADERS, parts[0][1], stream_id, block


def encode_frame(kind: int, flags: int, stream_id: int, payload: bytes | memoryview = b"") -> bytes:
    return _HEAD.pack(len(payload) << 8 | kind, flags, stream_id) + payload


def encode_settings(values: dict[Setting, int]) -> bytes:
    return b"".join(_SETTING.pack(*each) for each in values.items())


def decode_settings(payload: bytes) -> dict[int, int]:
    """**Raises** Http2Error."""
    values: dict[int, int] = dict(_SETTING.iter_unpack(payload))
    if values.get(Setting.ENABLE_PUSH, 0) > 1:
        raise Http2Error("ENABLE_PUSH is neither 0 nor 1")
    if not PAYLOAD_BYTES_MAX <= values.get(Setting.MAX_FRAME_SIZE, PAYLOAD_BYTES_MAX) < 1 << 24:
        raise Http2Error("MAX_FRAME_SIZE is out of range")
    check_window(values.get(Setting.INITIAL_WINDOW_SIZE, 0))
    return values


def check_window(size_bytes: int) -> None:
    """**Raises** Http2Error."""
    if size_bytes > UINT31_MAX:
        raise Http2Error("a window overflows", ErrorCode.FLOW_CONTROL_ERROR)


def without_padding(payload: bytes) -> bytes:
    """The content of a frame with the flag PADDED. **Raises** Http2Error."""
    if not payload or payload[0] >= len(payload):
        raise Http2Error("more padding than payload")
    return payload[1 : len(payload) - payload[0]]


def _header_fragment(flags: int, payload: bytes) -> bytes:
    if flags & PADDED:
        payload = without_padding(payload)
    if not flags & HAS_PRIORITY:
        return payload
    if len(payload) < _PRIORITY_BYTES:
        raise Http2Error("a frame of a wrong size", ErrorCode.FRAME_SIZE_ERROR)
    return payload[_PRIORITY_BYTES:]
