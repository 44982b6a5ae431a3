"""Fuzz target for the frames that members exchange on the Raft channel and the fetch channel.

Decoding raises only `PeerFrameError`. The C and Python decoders give the same result, however the
stream is split. Every accepted frame is re-encoded to the same bytes.
"""

import struct
from contextlib import suppress

import pytest
from crc32c import crc32c
from msgspec.structs import astuple

from dledger_py.ledger.peers import peer_frames
from dledger_py.ledger.peers.peer_frames import FrameReader, PeerFrameError, encode_array
from dledger_py.ledger.repair import fetch_frames
from dledger_py.storage import batch
from dledger_py.storage.formats import ENTRY_HEADER_BYTES, End, walk
from tests.fuzz import inputs
from tests.native.conftest import ExtensionComparer
from tests.storage.log_harness import Entry

GUIDED_BY = (
    "dledger_py.native",
    "dledger_py.ledger.peers.peer_frames",
    "dledger_py.ledger.repair.fetch_frames",
    "dledger_py.storage.formats",
)
WORDS = [inputs.SEPARATOR, b"\x1b\x7f" + 7 * b"\xff", b"\x40" + bytes(7), 8 * b"\xff"]

BEFORE = End(7, 2, 1 << 40, 5)
RAW, SEALED = 1, 2  # These are the options. Without RAW, the pieces are headers and bodies.


def check(data: bytes) -> None:
    options, pieces = inputs.split(data)
    with pytest.MonkeyPatch.context() as monkeypatch:
        both = ExtensionComparer(monkeypatch)
        if options & RAW:
            frames = both.agree(read_frames, [data[1:]])
            assert frames == read_frames(inputs.chunks(data[1:], options))
            fetch_frames.decode_refusal(data[1:])
        else:
            frames = inputs.pairs(pieces)
        for header, body in (frames or ())[:4]:
            header = header[: peer_frames.HELLO_LIMIT_BYTES]  # `FrameReader` guarantees this limit.
            body = sealed(body) if options & SEALED else body
            both.agree(check_message, header, body, raising=(PeerFrameError,))
            both.agree(check_batch, body, raising=(batch.BadBatch,))
            check_other_frames(header, body)


def read_frames(reads: list[bytes]) -> list[tuple[bytes, bytes]] | None:
    reader = FrameReader()
    try:
        frames = [frame for read in reads for frame in reader.feed(memoryview(read))]
    except PeerFrameError:
        return None
    framed_bytes = sum(8 + len(header) + len(body) for header, body in frames)
    assert sum(map(len, reads)) == framed_bytes + reader.held_bytes
    return frames


def sealed(body: bytes) -> bytes:
    """Return the log entries in `body` with correct checksums, each chained to its predecessor."""
    entries, at, crc = bytearray(body), 0, None
    while (start := at + ENTRY_HEADER_BYTES) <= len(entries):
        stop = start + int.from_bytes(entries[at + 4 : at + 8])
        if crc is not None:
            struct.pack_into(">I", entries, start - 8, crc)
        crc = crc32c(entries[at : start - 4] + entries[start:stop])
        struct.pack_into(">I", entries, start - 4, crc)
        at = stop
    return bytes(entries)


def check_message(header: bytes, body: bytes) -> object:
    message = peer_frames.decode_message(header, body)
    assert header == peer_frames.encode_head(message, len(body))[8:]
    return message


def check_batch(body: bytes) -> object:
    """Accept the entries after `BEFORE`, and check that encoding them gives the same bytes."""
    accepted = batch.accept_encoded(BEFORE, body)
    entries = tuple(
        Entry(index, term, kind, body[start + ENTRY_HEADER_BYTES : stop])
        for index, term, kind, start, stop in walk(body, BEFORE).entries
    )
    assert astuple(accepted) == astuple(batch.encode(BEFORE, entries))
    return astuple(accepted)


def check_other_frames(header: bytes, body: bytes) -> None:
    with suppress(PeerFrameError):
        assert header == peer_frames.encode_hello(peer_frames.decode_hello(header, body))[8:]
    with suppress(PeerFrameError):
        assert header == fetch_frames.encode_request(fetch_frames.decode_request(header, body))[8:]
    with suppress(PeerFrameError):
        assert (
            header
            == fetch_frames.encode_fetch_response(fetch_frames.decode_fetch_response(header, body))[
                0
            ][8:]
        )


def seeds() -> list[bytes]:
    """Return every tag with several field counts, so that new messages need no new seeds."""
    numbers = [1, 24, 1 << 8, 1 << 16, 1 << 32, *range(9)]
    headers = [encode_array([tag, *numbers[:count]])[8:] for tag in range(20) for count in range(5)]
    hello = peer_frames.encode_hello(
        peer_frames.Hello(cluster="c", group="g", sender="n0", receiver="n1", incarnation=9)
    )
    entries = batch.encode(BEFORE, [Entry(8, 2, 1, b"abc"), Entry(9, 3, 0, b"")])
    append = encode_array([7, 3, 7, 2, 6, 1, 2], len(entries.data))
    return [
        inputs.join(SEALED, append[8:], bytes(entries.data)),
        inputs.join(SEALED, append[8:], entries.data[: entries.starts[1]]),
        inputs.join(RAW, hello + append + entries.data),
        inputs.join(RAW, fetch_frames.encode_refusal("not a member")),
        inputs.join(0, hello[8:]),
        inputs.join(0, encode_array([11, *numbers])[8:], b"configuration"),
        inputs.join(0, encode_array([12, 9])[8:], b"log"),
        inputs.join(0, encode_array([13, 9, 0, crc32c(b"piece")])[8:], b"piece"),
        *(inputs.join(0, header) for header in headers),
    ]
