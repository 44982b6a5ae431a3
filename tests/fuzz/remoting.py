"""Fuzz target for remoting frames, JSON and binary headers, and request and response bodies.

Framing raises only `FrameError`, and produces the same frames however the stream is split. Decoding
headers and bodies raises only `Malformed`. Every accepted value can be encoded and decoded again.
"""

import struct
import sys
import zlib
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from typing import get_args, get_origin, get_type_hints

import attrs

from dledger_py.remoting.commands.definitions import Definition, DefinitionPage
from dledger_py.remoting.commands.heartbeats import decode_heartbeat
from dledger_py.remoting.commands.job_ids import JobId
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.pop import (
    Handle,
    PoppedQueue,
    PopReply,
    decode_handle,
    parse_popped,
)
from dledger_py.remoting.commands.registrations import decode_registration, encode_registration
from dledger_py.remoting.commands.settings_text import decode_settings
from dledger_py.remoting.wire import message, properties, schema
from dledger_py.remoting.wire.frame import Frame, FrameError, Framer, encode_frame, encode_response
from dledger_py.remoting.wire.schema import Header, Malformed
from tests.fuzz import inputs
from tests.remoting.captures import FOLDER, read
from tests.remoting.declarations import decode_request, find_request_variant

GUIDED_BY = ("dledger_py.remoting.wire", "dledger_py.remoting.commands")
WORDS = [inputs.SEPARATOR, *rb'null true \ud800 \u0001 1e999 -1 2147483648 {0: {{ "":'.split()]
WORDS += [400 * b"9", 600 * b"[", 200 * b'{"a":']

# These modes are the lower three bits of the options. In the first two modes, the pieces are
# headers and bodies.
JSON, BINARY, RAW, BODY, JSON_BODY, COMPRESSED, TEXT = range(7)

# These have other encodings.
NOT_BODY_TYPES = (Handle, PoppedQueue, Definition, DefinitionPage, JobId)
BODY_TYPES = [
    kind
    for name, module in sorted(sys.modules.items())
    if name.startswith("dledger_py.remoting.commands.")
    for kind in vars(module).values()
    if isinstance(kind, type) and attrs.has(kind) and kind.__module__ == name
    if not issubclass(kind, Header) and kind not in NOT_BODY_TYPES
]


def check(data: bytes) -> None:
    options, pieces = inputs.split(data)
    mode, content = options & 7, data[1:]
    if mode in (JSON, BINARY):
        check_stream(b"".join(framed(*pair, mode) for pair in inputs.pairs(pieces)), options)
    elif mode == RAW:
        check_stream(content, options)
    elif mode == BODY:
        check_body(content)
    elif mode == JSON_BODY:
        check_json_body(BODY_TYPES[int.from_bytes(content[:1]) % len(BODY_TYPES)], content[1:])
    elif mode == COMPRESSED:
        check_body(zlib.compress(compressible_registration(pieces)))
    else:
        check_text(content.decode(errors="replace"))


def framed(header: bytes, body: bytes, serialization: int = JSON) -> bytes:
    lengths = struct.pack(">II", 4 + len(header) + len(body), serialization << 24 | len(header))
    return lengths + header + body


def compressible_registration(pieces: list[bytes]) -> bytes:
    """Build a registration from three pieces: the data version, topics and filter servers."""
    version, *others = (len(piece).to_bytes(4) + piece for piece in pieces)
    return version + (len(others) - 1).to_bytes(4, signed=True) + b"".join(others)


def read_frames(reads: list[bytes]) -> tuple[list[Frame], bool]:
    """Return the decoded frames, and whether the rest of the stream was rejected."""
    framer, frames = Framer(), []
    try:
        for received in reads:
            frames += framer.feed(received)
    except FrameError as error:
        return frames + error.frames, True
    assert sum(map(len, reads)) == framer.pending_bytes + sum(frame.size for frame in frames)
    return frames, False


def check_stream(stream: bytes, options: int) -> None:
    frames, refused = read_frames([stream])
    assert (frames, refused) == read_frames(inputs.chunks(stream, options))
    for frame in frames:
        (again,) = Framer().feed(encode_frame(frame))
        assert (frame.opaque, frame.fields, frame.body) == (again.opaque, again.fields, again.body)
        try:
            if find_request_variant(frame.code):
                request = decode_request(frame.code, frame.fields)
                fields = schema.encode(request, frame.code)
                assert request == decode_request(frame.code, fields)
        except Malformed as error:
            encode_response(frame, 1, remark=str(error))


def check_body(body: bytes) -> None:
    for decode in (decode_heartbeat, decode_settings, message.decode_records):
        with suppress(Malformed):
            decode(body)
    with suppress(Malformed):
        items = message.split_batch_body(body)
        assert len(body) == len(message.encode_batch_body(items))
    try:
        registration = decode_registration(body)
    except Malformed:
        return
    assert registration == decode_registration(encode_registration(registration))


def check_json_body(kind: type, body: bytes) -> None:
    try:
        decoded = decode_body(kind, body)
    except Malformed as error:
        encode_response(Frame(), 1, remark=str(error))
    else:
        decode_body(kind, encode_body(decoded))


def check_text(text: str) -> None:
    """Check the parsers for the formats that are used inside header fields."""
    decoded = properties.decode(text)
    assert decoded == properties.decode(properties.encode(decoded))
    for key in (*list(decoded)[:4], properties.TAGS):
        assert decoded.get(key) == properties.find(text, key)
    for decode in (decode_handle, message.parse_offset_message_id):
        with suppress(Malformed):
            decode(text)
    names = ("start_offset_info", "msg_offset_info", "order_count_info")
    with suppress(Malformed):
        lists = dict(zip(names, text.split("\n"), strict=False))
        parse_popped(attrs.evolve(example(PopReply), **lists))


def example(kind):
    """Return a value of this type with every field present."""
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is tuple:
        return (example(arguments[0]),)
    if origin in (Mapping, dict):
        return {example(arguments[0]): example(arguments[1])}
    if origin is not None:  # The type is optional.
        return example(arguments[0])
    if attrs.has(kind):
        hints = get_type_hints(kind)
        return kind(**{field.name: example(hints[field.name]) for field in attrs.fields(kind)})
    if issubclass(kind, Enum):
        return next(iter(kind))
    return {int: 1, float: 1.5, bool: True}.get(kind, "a")


def seeds() -> list[bytes]:
    streams = [read(file.read_text()).data for file in sorted(FOLDER.rglob("*.txt"))]
    found = [inputs.join(RAW, b"".join(streams[:3]))]
    for declared in schema.request_variants():
        fields = schema.encode(example(declared.request), declared.code)
        streams.append(encode_frame(Frame(code=declared.code, fields=fields)))
    for stream in streams:
        body_at = 8 + int.from_bytes(stream[5:8])
        found.append(inputs.join(stream[4], stream[8:body_at]))
        if stream[body_at:]:
            found.append(inputs.join(BODY, stream[body_at:]))
    for number, kind in enumerate(BODY_TYPES):
        found.append(inputs.join(JSON_BODY, bytes([number]) + encode_body(example(kind))))
    texts = [b"TAGS\1a\2KEYS\1b c\2", b"0 1 2 3 0 broker 4 5", 32 * b"A", b"0 1 5\n0 1 5,6\n0 1 2"]
    return [
        *found,
        *(inputs.join(TEXT, text) for text in texts),
        inputs.join(BODY, b"# comment\nkey = value\nother:1"),
        inputs.join(COMPRESSED, b'{"counter":1}', b'T 4 4 6 SINGLE_TAG {"a":"b"}', b'["f"]'),
    ]
