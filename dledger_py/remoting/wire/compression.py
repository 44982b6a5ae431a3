"""Compresses and decompresses message bodies in the formats of Apache's clients.

A record's `sys_flag` says whether its body is compressed, and in which format. LZ4 needs the
package of the `compression` extra. It is imported on first use, and so is Zstandard.

Invariant: decompression stops at a limit that the caller sets, so a small body cannot exhaust the
memory.

Source: CompressionType, ZlibCompressor, Lz4Compressor and ZstdCompressor.
"""

import zlib
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final, Literal

from attrs import frozen
from zlib_ng import zlib_ng

from dledger_py.remoting.wire.message import COMPRESSED, COMPRESSION_TYPE_MASK

Compression = Literal["zlib", "lz4", "zstd"]

ZLIB_LEVEL: Final = 5
"""The default level of the Java client."""

ZLIB_OR_GZIP: Final = 32 + zlib.MAX_WBITS
"""Makes zlib accept both headers. Some gRPC clients send gzip, which has no flag of its own."""

_REMEDIES: Final = {
    "lz4.frame": "lz4 needs the `compression` extra: pip install 'dledger-py[compression]'",
    "compression.zstd": "zstd needs a Python that was built with libzstd",
}


class CompressionError(ValueError):
    """Refused: the data is invalid or too large, or its format is not available."""


class MissingPackage(CompressionError):
    """Refused: the format needs a package that is not installed."""


@frozen
class _Format:
    name: Compression
    type_bits: int
    compress: Callable[[bytes], bytes]
    decompress: Callable[[bytes, int], tuple[bytes, bool]]
    """Returns the start of the content, and whether the input was exactly one complete stream."""


def sys_flag_of(compression: Compression) -> int:
    """Return the `sys_flag` of a body in this format.

    **Raises** ValueError if there is no such format.
    """
    return COMPRESSED | _named(compression).type_bits


def compression_of(sys_flag: int) -> Compression | None:
    """Return the format of a body, or None if it is not compressed or the format is unknown."""
    body_format = _BY_TYPE_BITS.get(sys_flag & COMPRESSION_TYPE_MASK)
    return body_format.name if body_format and sys_flag & COMPRESSED else None


def compress(body: bytes, compression: Compression) -> bytes:
    """Compress *body*.

    **Raises** MissingPackage, or ValueError if there is no such format.
    """
    return _named(compression).compress(body)


def decompress(body: bytes, sys_flag: int, bytes_max: int) -> bytes:
    """Return the content of a compressed body.

    **Raises** CompressionError if the body is invalid, or has more than *bytes_max* bytes of
    content.
    """
    body_format = _flagged(sys_flag)
    content, is_complete = body_format.decompress(body, bytes_max + 1)
    if len(content) > bytes_max:
        raise CompressionError(f"{body_format.name} data, more than {bytes_max} bytes")
    if not is_complete:
        raise CompressionError(f"{body_format.name} data, truncated or followed by other data")
    return content


def decompress_start(body: bytes, sys_flag: int, count: int) -> bytes:
    """Return at most the first *count* bytes of a compressed body's content.

    **Raises** CompressionError if that part of the body is invalid.
    """
    return _flagged(sys_flag).decompress(body, count)[0][:count]


def _named(compression: Compression) -> _Format:
    for body_format in _FORMATS:
        if body_format.name == compression:
            return body_format
    raise ValueError(f"compression must be 'zlib', 'lz4', 'zstd' or None, not {compression!r}")


def _flagged(sys_flag: int) -> _Format:
    type_bits = sys_flag & COMPRESSION_TYPE_MASK
    if type_bits not in _BY_TYPE_BITS:
        raise CompressionError(f"unknown algorithm {type_bits >> 8}")
    return _BY_TYPE_BITS[type_bits]


def _library(module: str) -> Any:
    try:
        return import_module(module)
    except ImportError:
        raise MissingPackage(_REMEDIES[module]) from None


def _compress_zlib(body: bytes) -> bytes:
    return zlib_ng.compress(body, ZLIB_LEVEL)  # It writes zlib's format twice as fast.


def _decompress_zlib(body: bytes, count: int) -> tuple[bytes, bool]:
    decompressor = zlib.decompressobj(ZLIB_OR_GZIP)
    try:
        return decompressor.decompress(body, count), decompressor.eof
    except zlib.error as error:
        raise CompressionError(f"corrupt zlib data: {error}") from error


def _compress_lz4(body: bytes) -> bytes:
    # Java's LZ4FrameInputStream rejects linked blocks, which are this library's default.
    return bytes(_library("lz4.frame").compress(body, block_linked=False))


def _decompress_lz4(body: bytes, count: int) -> tuple[bytes, bool]:
    decompressor = _library("lz4.frame").LZ4FrameDecompressor()
    try:
        content = decompressor.decompress(body, count)
    except RuntimeError as error:
        raise CompressionError(f"corrupt lz4 data: {error}") from error
    return content, decompressor.eof and not decompressor.unused_data


def _compress_zstd(body: bytes) -> bytes:
    return bytes(_library("compression.zstd").compress(body))


def _decompress_zstd(body: bytes, count: int) -> tuple[bytes, bool]:
    zstd = _library("compression.zstd")
    decompressor = zstd.ZstdDecompressor()
    try:
        content = decompressor.decompress(body, count)
    except zstd.ZstdError as error:
        raise CompressionError(f"corrupt zstd data: {error}") from error
    return content, decompressor.eof and not decompressor.unused_data


_ZLIB: Final = _Format("zlib", 0x300, _compress_zlib, _decompress_zlib)
_FORMATS: Final = (
    _ZLIB,
    _Format("lz4", 0x100, _compress_lz4, _decompress_lz4),
    _Format("zstd", 0x200, _compress_zstd, _decompress_zstd),
)

# Older clients set no type bits, because they have only zlib.
_BY_TYPE_BITS: Final = {0: _ZLIB} | {body_format.type_bits: body_format for body_format in _FORMATS}
