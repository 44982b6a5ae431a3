"""The C and Python code agree on the frames and the Raft messages that members exchange."""

from random import Random

import pytest

from dledger_py.ledger.peers.peer_frames import (
    FrameReader,
    PeerFrameError,
    decode_message,
    encode_array,
)
from dledger_py.storage import batch
from dledger_py.storage.formats import End
from tests.native.mutations import mutated, seeds
from tests.storage.log_harness import Entry

pytestmark = [seeds, pytest.mark.sampled(2)]

ROUNDS = 300
EDGES = [edge + step for edge in (1, 24, 2**8, 2**16, 2**32) for step in (-1, 0)] + [2**63 - 1]


def random_append(random: Random) -> tuple[bytes, bytes]:
    """Return the header and the body of a valid append."""
    before = End(random.choice(EDGES[:-1]), 2, random.randrange(2**40), random.randrange(2**32))
    entries = [
        Entry(before.index + 1 + n, 2 + n // 2, random.randrange(3), random.randbytes(n * 7))
        for n in range(random.randrange(4))
    ]
    body = batch.encode(before, entries).data if entries else b""
    values = [7, 3, before.index, 2, *random.choices(EDGES, k=2), len(entries)]
    return encode_array(values)[8:], body


def test_c_and_python_agree_on_headers(both, seed) -> None:
    random = Random(seed)
    for _ in range(ROUNDS):
        count = random.choice([0, 3, 3, 3, 6, 22, 23])
        values = [random.choice([7, 8, 8, 8, 9])]
        values += random.choices(9 * EDGES + [2**63, -1, True, "text"], k=count)
        header = both.agree(encode_array, values, random.randrange(2**24))[8:]
        for variant in (header, *(mutated(header, random) for _ in range(5))):
            body = random.choice([b"", b"", b"", b"x"])
            both.agree(decode_message, variant, body, raising=(PeerFrameError,))

    assert ROUNDS / 3 < both.taken["encode_integers"]
    assert ROUNDS / 10 < both.taken["decode_raft_message"]


def test_c_and_python_agree_on_appends(both, seed) -> None:
    random = Random(seed)
    for _ in range(ROUNDS):
        header, body = random_append(random)
        both.agree(decode_message, header, body)
        both.agree(decode_message, mutated(header, random), body, raising=(PeerFrameError,))
        both.agree(decode_message, header, mutated(body + b"x", random), raising=(PeerFrameError,))
        both.agree(decode_message, header, body[:-1], raising=(PeerFrameError,))

    assert ROUNDS <= both.taken["decode_raft_message"]


def test_c_and_python_agree_on_frames_however_the_stream_is_split(both, seed) -> None:
    def read(stream: bytes, cut: int, limit_bytes: int, first: bool) -> object:
        reader, view = FrameReader(limit_bytes, first=first), memoryview(stream)
        return reader.feed(view[:cut]), reader.feed(view[cut:]), reader.held_bytes

    random = Random(seed)
    for _ in range(ROUNDS):
        stream = b""
        for _ in range(random.randint(1, 4)):
            header, body = (bytes(random.choice([0, 5, 5, 5, 1020, 1024, 1025])) for _ in range(2))
            lengths = (4 + len(header) + len(body)).to_bytes(4) + len(header).to_bytes(4)
            stream += lengths + header + body
        for variant in (stream, mutated(stream, random)):
            limits = random.choice([1024, 1033, 4000]), random.random() < 0.5
            cut = random.choice([len(variant), random.randrange(len(variant) + 1)])
            both.agree(read, variant, cut, *limits, raising=(PeerFrameError,))

    assert ROUNDS / 10 < both.taken["split_peer_frames"]
