"""The input format of the binary targets: an options byte, followed by delimited pieces.

A target computes lengths, checksums and signatures from the pieces. Otherwise the first length
check would reject nearly every mutation. Each target also has an option to use the bytes unchanged.
"""

SEPARATOR = b"\xf5|"  # This is not valid UTF-8, so it cannot occur in text.


def join(options: int, *pieces: bytes) -> bytes:
    return bytes([options]) + SEPARATOR.join(pieces)


def split(data: bytes) -> tuple[int, list[bytes]]:
    return int.from_bytes(data[:1]), data[1:].split(SEPARATOR)


def pairs(pieces: list[bytes]) -> list[tuple[bytes, bytes]]:
    """Pair up the pieces as headers and bodies. The last body may be missing."""
    return list(zip(pieces[::2], [*pieces[1::2], b""], strict=False))


def chunks(stream: bytes, options: int) -> list[bytes]:
    """Split the stream as a socket might. The upper four bits of `options` select the size."""
    size = 1 + (options >> 4) + len(stream) // 32
    return [stream[at : at + size] for at in range(0, len(stream), size)]
