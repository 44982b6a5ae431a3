"""Tests of the formats of compressed bodies."""

import gzip
import sys
import tracemalloc

import lz4.frame
import pytest

from dledger_py.remoting.wire.compression import (
    CompressionError,
    MissingPackage,
    compress,
    compression_of,
    decompress,
    decompress_start,
    sys_flag_of,
)

CONTENT = b"order paid; " * 400

# The flags and the output of the compressors in Apache's rocketmq-common 5.5.0.
FROM_JAVA = {
    "zlib": (
        0x301,
        "785eedc6310d00200c00302bf3811a9271706d99ff031b1cedd59a3c13bd6fae287777777777777777f7cffe"
        "005a85932b",
    ),
    "lz4": (
        0x101,
        "04224d1860707328000000cf6f7264657220706169643b200c00ffffffffffffffffffffffffffffffffffff"
        "ae506169643b2000000000",
    ),
    "zstd": (0x201, "28b52ffd0058a40000606f7264657220706169643b200100b1f2be2401010000"),
}

every_format = pytest.mark.parametrize("name", FROM_JAVA)


@every_format
def test_a_body_from_the_java_client_is_decompressed(name):
    flag, text = FROM_JAVA[name]
    assert (flag, name) == (sys_flag_of(name), compression_of(flag))
    assert CONTENT == decompress(bytes.fromhex(text), flag, len(CONTENT))
    assert b"order" == decompress_start(bytes.fromhex(text), flag, 5)


def test_gzip_from_a_grpc_client_is_decompressed():
    assert CONTENT == decompress(gzip.compress(CONTENT), 1, len(CONTENT))


def test_lz4_blocks_are_independent_as_java_requires():
    assert not lz4.frame.get_frame_info(compress(CONTENT * 100, "lz4"))["block_linked"]


@every_format
def test_damaged_or_oversized_data_is_refused(name):
    body, flag = compress(CONTENT, name), sys_flag_of(name)
    for length in range(len(body)):
        with pytest.raises(CompressionError, match="truncated"):
            decompress(body[:length], flag, len(CONTENT))
    with pytest.raises(CompressionError, match=f"corrupt {name}"):
        decompress(CONTENT, flag, len(CONTENT))
    with pytest.raises(CompressionError, match="more than 4799 bytes"):
        decompress(body, flag, len(CONTENT) - 1)


@pytest.mark.parametrize("name", ["lz4", "zstd"])
def test_a_second_frame_is_not_silently_dropped(name):
    with pytest.raises(CompressionError, match="followed by other data"):
        decompress(compress(CONTENT, name) * 2, sys_flag_of(name), 10**6)


def test_zstd_stops_at_the_limit_instead_of_expanding_everything():
    run_of_128_kib = b"\x02\x00\x10x"
    body = bytes.fromhex("28b52ffd0058") + run_of_128_kib * 2048
    tracemalloc.start()
    try:
        with pytest.raises(CompressionError, match="more than 1000 bytes"):
            decompress(body, sys_flag_of("zstd"), 1000)
        assert tracemalloc.get_traced_memory()[1] < 32 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "name, module, remedy",
    [("lz4", "lz4.frame", r"dledger-py\[compression\]"), ("zstd", "compression.zstd", "libzstd")],
)
def test_the_error_for_a_missing_library_names_the_remedy(monkeypatch, name, module, remedy):
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(MissingPackage, match=remedy):
        compress(CONTENT, name)
    with pytest.raises(MissingPackage, match=remedy):
        decompress(b"", sys_flag_of(name), 1)


def test_an_unknown_format_is_refused():
    with pytest.raises(CompressionError, match="unknown algorithm 5"):
        decompress(b"", 0x501, 1)
    with pytest.raises(ValueError, match="not 'gzip'"):
        compress(b"", "gzip")
