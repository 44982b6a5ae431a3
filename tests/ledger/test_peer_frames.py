"""The peer protocol's encoding is reversible, canonical and bounded."""

import re
import struct
from pathlib import Path

import cbor2
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from dledger_py.ledger.peers.peer_frames import (
    FRAME_LIMIT_BYTES,
    HELLO_LIMIT_BYTES,
    FrameReader,
    Hello,
    PeerFrameError,
    decode_hello,
    decode_message,
    encode_head,
    encode_hello,
)
from dledger_py.raft.types import MESSAGES, AppendAccepted, AppendEntries, Entry, PreVote
from dledger_py.storage import batch
from dledger_py.storage.formats import EMPTY, ENTRY_HEADER_BYTES, End

HELLO = Hello(cluster="c", group="g", sender="n1", receiver="n0", incarnation=77)
NUMBERS = st.integers(0, 2**63 - 1)


def frames_of(data: bytes, *, first: bool = False) -> list[tuple[bytes, bytes]]:
    reader = FrameReader()
    if not first:
        reader.feed(memoryview(encode_hello(HELLO)))
    return reader.feed(memoryview(data))


def entries(count: int, first: int = 1, term: int = 1, size: int = 10) -> tuple[Entry, ...]:
    return tuple(
        Entry(index=index, term=term, kind=1, payload=bytes([index % 256]) * size)
        for index in range(first, first + count)
    )


def append_of(sent: tuple[Entry, ...], before: End = EMPTY) -> tuple[AppendEntries, bytes]:
    raw = batch.encode(before, sent).data if sent else b""
    message = AppendEntries(
        term=3, prev_index=before.index, prev_term=before.term, entries=sent, commit=2, round=9
    )
    return message, raw


@pytest.mark.parametrize("kind", [kind for kind in MESSAGES if kind is not AppendEntries])
@given(numbers=st.lists(NUMBERS, min_size=5, max_size=5))
def test_message_round_trips(kind, numbers):
    names = kind.__struct_fields__
    message = kind(**dict(zip(names, numbers, strict=False)))
    ((header, body),) = frames_of(encode_head(message))

    assert message == decode_message(header, body)


@given(count=st.integers(0, 5), size=st.integers(0, 300))
def test_append_round_trips_with_entries_in_their_disk_format(count, size):
    message, raw = append_of(entries(count, first=8, size=size), End(7, 1, 4711, 99))
    ((header, body),) = frames_of(encode_head(message, len(raw)) + raw)

    assert message == decode_message(header, body)
    assert raw == body


def test_hello_round_trips_and_includes_the_version():
    ((header, body),) = frames_of(encode_hello(HELLO), first=True)

    assert HELLO == decode_hello(header, body)


def test_frames_are_the_same_however_the_stream_is_split():
    message, raw = append_of(entries(3))
    stream = encode_hello(HELLO) + encode_head(message, len(raw)) + raw
    stream += encode_head(AppendAccepted(term=1, match=2, round=3))
    whole = FrameReader().feed(memoryview(stream))
    reader = FrameReader()
    bytewise = [
        frame for at in range(len(stream)) for frame in reader.feed(memoryview(stream)[at : at + 1])
    ]
    halves = FrameReader()
    cut = len(stream) // 2
    in_halves = halves.feed(memoryview(stream)[:cut]) + halves.feed(memoryview(stream)[cut:])

    assert 3 == len(whole)
    assert whole == bytewise == in_halves
    assert 0 == reader.held_bytes


@given(st.binary(max_size=200))
def test_garbage_is_rejected_or_incomplete_but_never_accepted(data):
    reader = FrameReader()
    try:
        frames = reader.feed(memoryview(data))
        for header, body in frames:
            decode_hello(header, body)
    except PeerFrameError:
        return
    assert reader.held_bytes <= len(data)


@given(data=st.data())
def test_append_with_any_bit_flipped_is_rejected(data):
    message, raw = append_of(entries(2))
    at = data.draw(st.integers(0, len(raw) - 1))
    bit = data.draw(st.integers(0, 7))
    damaged = bytearray(raw)
    damaged[at] ^= 1 << bit
    ((header, body),) = frames_of(encode_head(message, len(raw)) + bytes(damaged))

    with pytest.raises(PeerFrameError):
        decode_message(header, body)


@pytest.mark.parametrize("length", [0, 3, FRAME_LIMIT_BYTES + 1, 0xFFFFFFFF])
def test_invalid_length_is_rejected_before_anything_is_buffered(length):
    reader = FrameReader()
    reader.feed(memoryview(encode_hello(HELLO)))

    with pytest.raises(PeerFrameError):
        reader.feed(memoryview(struct.pack(">II", length, 1) + bytes(100)))
    assert 0 == reader.held_bytes


def test_the_first_frame_of_a_connection_has_a_small_limit():
    with pytest.raises(PeerFrameError):
        FrameReader().feed(memoryview(struct.pack(">II", HELLO_LIMIT_BYTES + 1, 8)))


def test_header_longer_than_its_frame_is_rejected():
    with pytest.raises(PeerFrameError):
        frames_of(struct.pack(">II", 20, 17) + bytes(16))


def test_incomplete_frame_buffers_only_the_bytes_received():
    reader = FrameReader()
    reader.feed(memoryview(encode_hello(HELLO)))
    reader.feed(memoryview(struct.pack(">II", FRAME_LIMIT_BYTES, 8) + bytes(1000)))

    assert 1008 == reader.held_bytes


@pytest.mark.parametrize(
    "header",
    [
        b"",
        b"\xff",
        cbor2.dumps({}),
        cbor2.dumps([]),
        cbor2.dumps([0, 1, 2]),
        cbor2.dumps([10, 1, 2]),
        cbor2.dumps([1, 1, 2, 3, 4]),
        cbor2.dumps([1, 1, -2, 3]),
        cbor2.dumps([1, 1, 2, 2**63]),
        cbor2.dumps([1, 1, 2, True]),
        cbor2.dumps([1, 1, 2, "3"]),
        cbor2.dumps([1, 1, 2, 3]) + b"\x00",
        b"\x9f\x01\x01\x02\x03\xff",
        b"\x84\x01\x01\x02\x18\x03",
        b"\x81" * 200 + b"\x01",
    ],
)
def test_header_that_is_not_a_canonical_message_array_is_rejected(header):
    assert PreVote(term=1, last_index=2, last_term=3) == decode_message(
        cbor2.dumps([1, 1, 2, 3]), b""
    )
    with pytest.raises(PeerFrameError):
        decode_message(header, b"")


GOOD = [0, 3, "c", "g", "raft", "a", "b", 6, 7, 8, True, "h", "i", 9, b"z"]


@pytest.mark.parametrize(
    "header",
    [
        cbor2.dumps([1, 1, 2, 3]),
        cbor2.dumps([0]),
        cbor2.dumps([0, "3", *GOOD[2:]]),
        cbor2.dumps(GOOD[:-1]),
        cbor2.dumps([*GOOD, 1]),
        cbor2.dumps([*GOOD[:6], 5, *GOOD[7:]]),
        cbor2.dumps([*GOOD[:7], -6, *GOOD[8:]]),
        cbor2.dumps([*GOOD[:10], 1, *GOOD[11:]]),
        cbor2.dumps([*GOOD[:-2], -9, b"z"]),
        cbor2.dumps([*GOOD[:-1], "z"]),
    ],
)
def test_first_frame_must_be_a_hello(header):
    assert "i" == decode_hello(cbor2.dumps(GOOD), b"").contact
    with pytest.raises(PeerFrameError):
        decode_hello(header, b"")


def test_hello_with_another_version_is_rejected_regardless_of_its_content():
    with pytest.raises(PeerFrameError, match="version 2, but this member uses version 3"):
        decode_hello(cbor2.dumps([0, 2, "c", "g", "a", "b", 6]), b"")


def test_append_must_contain_exactly_the_entries_it_announces():
    message, raw = append_of(entries(2))
    ((header, _),) = frames_of(encode_head(message))
    second = ENTRY_HEADER_BYTES + 10

    assert 2 == len(decode_message(header, raw).entries)
    for body in (b"", raw[:second], raw[:-1], raw + b"\0", raw[second:] + raw[:second], raw[:20]):
        with pytest.raises(PeerFrameError):
            decode_message(header, body)


def test_append_whose_entries_start_at_the_wrong_place_is_rejected():
    message, raw = append_of(entries(1, first=5), End(4, 1, 100, 7))
    deferred = replace(message, prev_index=5)
    ((header, _),) = frames_of(encode_head(deferred))

    with pytest.raises(PeerFrameError):
        decode_message(header, raw)


def test_tls_handshake_is_distinguished_from_an_oversized_frame():
    with pytest.raises(PeerFrameError, match="uses TLS, but tls_certificate is not set"):
        FrameReader().feed(memoryview(bytes.fromhex("1603010200010001")))
    with pytest.raises(PeerFrameError, match="invalid frame length"):
        FrameReader().feed(memoryview(bytes.fromhex("1604010200010001")))


def test_manual_lists_every_peer_message_and_its_numbers():
    page = (Path(__file__).parents[2] / "docs/internals/formats.md").read_text()
    section = page.split("## Between members: Raft")[1].split("\n## ")[0]
    rows = re.findall(r"^\| (\d+) \| `(\w+)` \| ([\w ,]+) \|", section, re.MULTILINE)
    in_manual = {name: (int(tag), numbers.split(", ")) for tag, name, numbers in rows}
    in_code = {}
    for kind in MESSAGES:
        fields = list(kind.__struct_fields__)
        values = {name: number for number, name in enumerate(fields, 50)}
        if kind is AppendEntries:
            values["entries"] = ()
            fields = ["term", "prev_index", "prev_term", "commit", "round", "number of entries"]
        ((header, _),) = frames_of(encode_head(kind(**values)))
        tag, *numbers = cbor2.loads(header)
        in_code[kind.__name__] = (tag, fields)
        assert [values.get(name, 0) for name in fields] == numbers

    assert in_code == in_manual
