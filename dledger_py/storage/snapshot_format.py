"""The format of a snapshot file's header block. This module does no I/O.

    offset  size  field                          integers are big-endian and unsigned
    0       8     magic "DLEDGSNP"
    8       2     version (1)
    10      2     flags (0)
    12      8     index of the last entry that the snapshot covers
    20      8     its term
    28      8     log position after it
    36      8     body length in bytes
    44      4     CRC-32C of the body
    48      4     CRC of that last entry, to which the next entry is chained
    52      192   cluster, group and member id, 64 bytes each, padded with zeros
    244     4     CRC-32C of bytes 0-243

A second copy of the header is at byte 512, in a separate sector. The body starts at byte 4096.

Invariants: the first copy is written after the body is on disk, and the second copy is written
after the first is on disk. One readable copy therefore proves that the body was complete. If the
first copy is unreadable and the second was never written, the snapshot was never finished and
nothing is lost. If both were written and neither is readable, the file is damaged.
"""

import struct
from typing import Final

from attrs import frozen
from crc32c import crc32c

from dledger_py.storage.formats import (
    ADVICE_UPGRADE,
    NAME_DIGITS,
    Corrupt,
    End,
    Identity,
    number_in_name,
)

HEADER_BLOCK_BYTES: Final = 4096
MAGIC: Final = b"DLEDGSNP"
VERSION: Final = 1

COPIES: Final = (0, 512)

_HEADER = struct.Struct(">8sHHQQQQII64s64s64sI")
assert _HEADER.size == 248
_CHECKED_BYTES: Final = _HEADER.size - 4
_SUFFIX: Final = ".snapshot"


@frozen(kw_only=True)
class SnapshotHeader:
    """The last entry that a snapshot covers, and the size and CRC of its body."""

    identity: Identity
    place: End
    body_bytes: int
    body_crc: int


def snapshot_name(index: int) -> str:
    """Return the file name of the snapshot at this index. Names sort in index order."""
    return f"{index:0{NAME_DIGITS}d}{_SUFFIX}"


def snapshot_index(name: str) -> int | None:
    """Return the index from a snapshot's file name, or None for any other name."""
    return number_in_name(name, suffix=_SUFFIX)


def encode_header(header: SnapshotHeader) -> bytes:
    """Encode one copy of the header."""
    packed = _HEADER.pack(
        MAGIC,
        VERSION,
        0,
        header.place.index,
        header.place.term,
        header.place.position,
        header.body_bytes,
        header.body_crc,
        header.place.crc,
        *header.identity.encode(),
        0,
    )
    covered_bytes = packed[:_CHECKED_BYTES]
    return covered_bytes + crc32c(covered_bytes).to_bytes(4, "big")


def decode_header(block: bytes, file: str) -> SnapshotHeader | None:
    """Decode the header from a file's first block, or return None if the snapshot is unfinished.

    **Raises** Corrupt if both copies are damaged, or if the version is unknown.
    """
    copies = [block[at : at + _HEADER.size] for at in COPIES]
    for at, copy in zip(COPIES, copies, strict=True):
        if len(copy) == _HEADER.size and crc32c(copy[:_CHECKED_BYTES]) == int.from_bytes(
            copy[_CHECKED_BYTES:], "big"
        ):
            return _decode_copy(copy, file, at)
    if any(copies[-1]):
        raise Corrupt(file, 0, "no copy of the snapshot header is readable")
    return None


def _decode_copy(copy: bytes, file: str, at: int) -> SnapshotHeader:
    """Decode a copy of the header whose CRC has been verified."""
    (magic, version, flags, index, term, position, length, body_crc, entry_crc, *names, _crc) = (
        _HEADER.unpack(copy)
    )
    if magic != MAGIC:
        raise Corrupt(file, at, f"invalid magic {magic!r} in the snapshot header")
    if version != VERSION or flags:
        reason = (
            f"unsupported snapshot version {version} with flags {flags} (expected version "
            f"{VERSION})"
        )
        raise Corrupt(file, at + 8, reason, ADVICE_UPGRADE)
    return SnapshotHeader(
        identity=Identity.decode(*names),
        place=End(index, term, position, entry_crc),
        body_bytes=length,
        body_crc=body_crc,
    )
