"""Encodes frames, and splits a byte stream into frames.

A frame consists of the following big-endian fields: a u32 length of everything that follows, a u8
serialisation type, a u24 header length, the header and the body.

Source: RemotingCommand, NettyDecoder, RocketMQSerializable.

Invariants:
- `Framer.feed` copies the data that it keeps, so the caller can reuse its buffer immediately.
- Memory use is bounded by the data actually received plus one frame. A length prefix never causes
  an allocation.
- An outgoing JSON header is strict JSON with its members in Java's order. Every extFields value is
  a *string*, because the Go client otherwise drops the whole frame.
- A peer that sent a JSON header never receives a binary header, because the C++ and ali-ons clients
  cannot read binary headers.

See also: `schema` provides typed access to `Frame.fields`, `headers_json` handles the JSON dialects
of old clients, and `headers_binary` handles the binary header.
"""

import re
from collections.abc import Callable
from struct import Struct as Layout
from typing import Final

from msgspec.json import encode as json_encode

from dledger_py.remoting.wire import headers_binary, headers_json
from dledger_py.remoting.wire.codes import OUR_VERSION
from dledger_py.remoting.wire.headers import BINARY as BINARY
from dledger_py.remoting.wire.headers import JSON as JSON
from dledger_py.remoting.wire.headers import Frame as Frame
from dledger_py.remoting.wire.headers import FrameError as FrameError
from dledger_py.remoting.wire.proxy_header import UNEXPECTED_HEADER, starts_header

# The size limit for a frame, including its four length bytes. Java clients and servers both reject
# larger frames (com.rocketmq.remoting.frameMaxLength).
FRAME_SIZE_MAX: Final = 16 * 1024 * 1024

RESPONSE: Final = 1  # flag bit 0
ONE_WAY: Final = 2  # flag bit 1: the sender wants no response, not even an error
WAS_ONE_WAY: Final = 4  # flag bit 2, our extension: a member has forwarded a one-way offset commit

_PREFIX = Layout(">II")
_TLS_HANDSHAKE = 0x16


class Framer:
    """Splits the data from a connection into frames, and buffers an incomplete final frame.

    While a large frame is arriving, its data is only appended to the buffer. Parsing resumes once
    enough bytes are available.
    """

    __slots__ = ("_buffered", "_needed_bytes", "pending_bytes")

    def __init__(self) -> None:
        self._buffered = bytearray()
        self._needed_bytes = 8
        self.pending_bytes = 0
        """The number of buffered bytes that belong to an incomplete frame."""

    def first_frame_bytes(self, data: memoryview) -> int:
        """Return how many bytes at the start of `data` belong to the next frame.

        The result comes from the frame's length prefix, so it can exceed the length of `data`.
        """
        buffered = self._buffered
        length = (buffered[:4] + data[:4])[:4]
        return max(1, 4 + int.from_bytes(length) - len(buffered))

    def pop_completed_frame(self, data: memoryview) -> memoryview | None:
        """Return the buffered frame's bytes if `data` completes it exactly, and None otherwise."""
        if len(self._buffered) < 8 or len(self._buffered) + len(data) != self._needed_bytes:
            return None
        frame_bytes, self._buffered, self._needed_bytes = self._buffered, bytearray(), 8
        self.pending_bytes = 0
        frame_bytes += data
        return memoryview(frame_bytes)

    def feed(self, data: bytes | bytearray | memoryview) -> list[Frame]:
        """Add `data` to the stream, and return the frames that it completes.

        **Raises** FrameError if the data is not a valid frame. The error's `frames` attribute
        contains the preceding valid frames. The connection is unusable afterwards.
        """
        rest = self._buffered
        if rest:
            rest += data
            if len(rest) < self._needed_bytes:
                self.pending_bytes = len(rest)
                return []
            buffer = bytes(rest)
            rest.clear()
            self.pending_bytes = 0
        else:
            buffer = bytes(data)
        frames: list[Frame] = []
        consumed_bytes = self._parse(buffer, frames)
        if consumed_bytes < len(buffer):
            rest += buffer[consumed_bytes:] if consumed_bytes else buffer
            self.pending_bytes = len(rest)
        return frames

    def _parse(self, data: bytes, frames: list[Frame]) -> int:
        """Append the complete frames in `data` to `frames`, and return the bytes consumed.

        Slicing bytes is cheaper than slicing a memoryview, even counting the initial copy.
        """
        position = 0
        end = len(data)
        unpack = _PREFIX.unpack_from
        decode_json = headers_json.decode
        while end - position >= 8:
            length, header_word = unpack(data, position)
            if length > FRAME_SIZE_MAX - 4 or (header_word & 0xFFFFFF) + 4 > length:
                raise FrameError(_explain_invalid_prefix(length, header_word & 0xFFFFFF), frames)
            stop = position + 4 + length
            if stop > end:
                self._needed_bytes = stop - position
                return position
            try:
                if header_word <= 0xFFFFFF:
                    body_start = position + 8 + header_word
                    frame = decode_json(data[position + 8 : body_start])
                    frame.serialization = JSON
                elif header_word >> 24 == BINARY:
                    body_start = position + 8 + (header_word & 0xFFFFFF)
                    frame = headers_binary.decode(memoryview(data)[position + 8 : body_start])
                    frame.serialization = BINARY
                else:
                    raise FrameError(
                        f"unknown header serialisation {header_word >> 24} (expected 0 or 1)"
                    )
            except FrameError as error:
                error.frames = frames
                raise
            frame.size = length + 4
            frame.body = data[body_start:stop]
            frames.append(frame)
            position = stop
        self._needed_bytes = 8
        return position


def _explain_invalid_prefix(length: int, header_size: int) -> str:
    if length > FRAME_SIZE_MAX - 4:
        if length >> 24 == _TLS_HANDSHAKE:
            return "received a TLS handshake, but tls.mode is disabled"
        if starts_header(length.to_bytes(4)):
            return UNEXPECTED_HEADER
        return f"the frame is too large ({length + 4} bytes, maximum {FRAME_SIZE_MAX})"
    return (
        f"malformed frame: a header of {header_size} bytes does not fit in a frame of length "
        f"{length}"
    )


# The members are in alphabetical order, as in Java. The language is LanguageCode.PYTHON.
_TAIL = b'"language":"PYTHON","opaque":%%d,%b"serializeTypeCurrentRPC":"JSON","version":%d}'
_PLAIN_TAIL = _TAIL % (b"", OUR_VERSION)
_REMARK_TAIL = _TAIL % (b'"remark":%b,', OUR_VERSION)
_HEAD = b'{"code":%d,"flag":%d,' + _PLAIN_TAIL
_HEAD_FIELDS = b'{"code":%d,"extFields":%b,"flag":%d,' + _PLAIN_TAIL
_HEAD_REMARK = b'{"code":%d,"flag":%d,' + _REMARK_TAIL
_HEAD_FIELDS_REMARK = b'{"code":%d,"extFields":%b,"flag":%d,' + _REMARK_TAIL


def render_fields(fields: dict[str, str]) -> bytes:
    """Render `fields` as a JSON object for `encode_head`, or as b"" if there are no fields."""
    return json_encode(fields) if fields else b""


def encode_head(
    code: int,
    flag: int,
    opaque: int,
    fields: bytes,
    remark: str | None,
    body_size: int,
    serialization: int = JSON,
) -> bytes:
    """Encode the part of a frame that precedes its body.

    `fields` is a rendered JSON object, or b"". This lets hot paths render it from a template
    without building a dictionary. For a binary header, the JSON has to be parsed again, which is
    slower.
    """
    if serialization == BINARY:
        header = headers_binary.encode(code, flag, opaque, fields, remark)
        size = len(header)
        return _PREFIX.pack(size + body_size + 4, BINARY << 24 | size) + header
    if fields:
        if remark is None:
            header = _HEAD_FIELDS % (code, fields, flag, opaque)
        else:
            header = _HEAD_FIELDS_REMARK % (code, fields, flag, opaque, json_encode(remark))
    elif remark is None:
        header = _HEAD % (code, flag, opaque)
    else:
        header = _HEAD_REMARK % (code, flag, opaque, json_encode(remark))
    size = len(header)
    return _PREFIX.pack(size + body_size + 4, size) + header


def head_renderer(fields: bytes) -> Callable[..., bytes]:
    """Return a fast equivalent of `encode_head` for successful responses without a body.

    `fields` is a %-format template. The returned function takes the template's values, followed by
    the request id (`opaque`). Text values must be str.
    """
    template = _head_template(0, RESPONSE, fields).decode()
    prefix = _PREFIX.pack

    def render(*values: object) -> bytes:
        header = (template % values).encode()
        size = len(header)
        return prefix(size + 4, size) + header

    return render


def head_parts(fields: bytes) -> tuple[bytes, ...]:
    """Split the header template of `head_renderer` at its placeholders, and return the parts."""
    assert b"%%" not in fields
    return tuple(re.split(rb"%\d*[dsX]", _head_template(0, RESPONSE, fields)))


def request_renderer(code: int, flag: int, fields: bytes) -> Callable[..., bytes]:
    """Return a fast equivalent of `encode_head` for requests.

    `fields` is a %-format template. The returned function takes the body size, the template's
    values and the request id (`opaque`). Text values must be bytes.
    """
    template = _head_template(code, flag, fields)
    prefix = _PREFIX.pack

    def render(body_size: int, *values: object) -> bytes:
        header = template % values
        size = len(header)
        return prefix(size + body_size + 4, size) + header

    return render


def _head_template(code: int, flag: int, fields: bytes) -> bytes:
    """Return a %-format header template whose arguments are the field values and `opaque`."""
    prefix, _, suffix = (_HEAD_FIELDS % (code, b"\0", flag, 0)).partition(b"\0")
    suffix = suffix.replace(b"%", b"%%").replace(b'"opaque":0', b'"opaque":%d')
    return prefix.replace(b"%", b"%%") + fields + suffix


def encode_request(
    code: int,
    opaque: int,
    fields: dict[str, str] | None = None,
    body: bytes = b"",
    *,
    one_way: bool = False,
    serialization: int = JSON,
) -> bytes:
    """Encode a complete request frame.

    Callers number their requests from 1, because the ali-ons client treats an `opaque` of 0 as
    missing.
    """
    flag = ONE_WAY if one_way else 0
    fields_json = json_encode(fields) if fields else b""
    return encode_head(code, flag, opaque, fields_json, None, len(body), serialization) + body


def encode_response(
    request: Frame,
    code: int,
    fields: dict[str, str] | None = None,
    body: bytes = b"",
    remark: str | None = None,
) -> bytes:
    """Encode a complete response frame, using the same serialisation as `request`."""
    fields_json = render_fields(fields) if fields else b""
    head = encode_head(
        code, RESPONSE, request.opaque, fields_json, remark, len(body), request.serialization
    )
    return head + body


def encode_frame(frame: Frame) -> bytes:
    """Encode `frame` unchanged, keeping its version and language. Relays and tests use this."""
    encode = headers_binary.encode_frame if frame.serialization == BINARY else headers_json.encode
    header = encode(frame)
    size = len(header)
    prefix = _PREFIX.pack(size + len(frame.body) + 4, frame.serialization << 24 | size)
    return b"".join((prefix, header, frame.body))
