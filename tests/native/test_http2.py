"""The compiled HTTP/2 frame splitter and header decoder agree with the Python code."""

from random import Random

import hpack

from dledger_py.grpc import frames
from dledger_py.grpc.frames import encode_frame
from tests.grpc import wire
from tests.grpc.header_texts import some_text
from tests.native.conversions import decode_all, java_blocks, read_all
from tests.native.mutations import mutated, seeds


def test_headers_of_java_calls_are_decoded_in_c_across_evictions(both):
    both.agree(decode_all, java_blocks(100))

    assert 100 == both.taken["decode_headers"]


@seeds
def test_random_header_blocks_are_decoded_the_same(both, seed):
    random, encoder, blocks = Random(seed), hpack.Encoder(), []
    for _ in range(20):
        if random.random() < 0.1:
            encoder.header_table_size = random.choice([0, 100, 300, 4096])
        count = random.choice([1, 3, 8, 8, 70])
        fields = [
            (some_text(random), some_text(random), random.random() < 0.2) for _ in range(count)
        ]
        blocks.append(encoder.encode(fields * 2, huffman=random.random() < 0.5))

    both.agree(decode_all, blocks)


@seeds
def test_corrupt_header_blocks_have_the_same_outcome(both, seed):
    random, blocks = Random(seed), java_blocks(3)
    for _ in range(100):
        number = random.randrange(2)
        both.agree(decode_all, [*blocks[:number], mutated(blocks[number], random), blocks[2]])


def test_header_size_limits_are_the_same(both):
    for size in (2047, 2048, 2049, 4063, 4064, 65_503, 65_504):
        for huffman in (False, size < 5000):
            block = hpack.Encoder().encode({"a": "0" * size}, huffman=huffman)
            both.agree(decode_all, [block, b"\xbe" * 15, b"\xbe" * 32])


@seeds
def test_frames_are_split_the_same(both, seed):
    random = Random(seed)
    calls = [
        wire.request(1),
        encode_frame(frames.HEADERS, frames.END_HEADERS | frames.HAS_PRIORITY, 3, b"12345abc"),
        encode_frame(frames.DATA, frames.PADDED, 3, b"\1ab"),
        wire.window(0, 5),
        encode_frame(frames.HEADERS, 0, 5, b"a"),
        encode_frame(frames.CONTINUATION, frames.END_HEADERS, 5, b"b"),
        encode_frame(frames.HEADERS, frames.END_HEADERS | frames.HAS_PRIORITY, 7, b"12345"),
        wire.end(2**31 + 7),
    ]
    for _ in range(100):
        data = mutated(b"".join(calls), random)
        cut = random.randrange(len(data) + 1)
        both.agree(read_all, [wire.HELLO + data[:cut], data[cut:]])


def test_frame_limits_are_the_same(both):
    for count in (254, 255, 256, 257, 600):
        both.agree(read_all, [wire.HELLO + wire.end(1) * count, b"", b""])
    for size in (16_384, 16_385):
        both.agree(read_all, [wire.HELLO, encode_frame(frames.DATA, 0, 1, bytes(size))])
    both.agree(read_all, [wire.HELLO, wire.end(0)])
