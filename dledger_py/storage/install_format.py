"""The format of the `install` file, which records a pending replacement of this member's log.

    offset  size  field                          integers are big-endian and unsigned
    0       8     magic "DLEDGINS"
    8       2     version (1)
    10      2     phase: 1 wanted, 2 switching
    12      8     switching: index of the copy's last entry
    20      8     its term
    28      8     index of the copy's snapshot, or 0 if it has none
    36      8     index of the copy's configuration
    44      4     number of files in the copy
    48      …     start position of each file (8)
    …       4     CRC-32C of all preceding bytes

This module does no I/O.

See also: `log_replacement` and `incoming` use the file.
"""

import struct
from enum import IntEnum
from typing import Final

from attrs import frozen
from crc32c import crc32c

from dledger_py.storage.formats import ADVICE_UPGRADE, Corrupt

INSTALL_MAGIC: Final = b"DLEDGINS"
VERSION: Final = 1

_HEAD = struct.Struct(">8sHH")
_COUNT = struct.Struct(">I")
_COPY = struct.Struct(">QQQQ")
_START = struct.Struct(">Q")
_CRC_BYTES: Final = 4


class Phase(IntEnum):
    WANTED = 1
    """The log must be replaced. The old log still exists, and any partial copy is in `incoming`."""
    SWITCHING = 2
    """The copy is complete and is being moved into place."""


@frozen(kw_only=True)
class Marker:
    """The content of the `install` file."""

    phase: Phase
    last_index: int = 0
    last_term: int = 0
    snapshot_index: int = 0
    configuration_index: int = 0
    starts: tuple[int, ...] = ()


def encode_marker(marker: Marker) -> bytes:
    content = (
        _HEAD.pack(INSTALL_MAGIC, VERSION, marker.phase)
        + _COPY.pack(
            marker.last_index,
            marker.last_term,
            marker.snapshot_index,
            marker.configuration_index,
        )
        + _COUNT.pack(len(marker.starts))
        + b"".join(_START.pack(start) for start in marker.starts)
    )
    return content + crc32c(content).to_bytes(_CRC_BYTES, "big")


def decode_marker(content: bytes, file: str) -> Marker:
    """Decode an `install` file. **Raises** Corrupt if it is damaged or has an unknown version."""
    body = content[:-_CRC_BYTES]
    if len(body) < _HEAD.size or not body.startswith(INSTALL_MAGIC):
        raise Corrupt(file, 0, f"invalid magic {content[:8]!r} (expected {INSTALL_MAGIC!r})")
    if crc32c(body) != int.from_bytes(content[-_CRC_BYTES:], "big"):
        raise Corrupt(file, 0, "CRC mismatch")
    _magic, version, phase = _HEAD.unpack_from(body)
    if version != VERSION:
        raise Corrupt(
            file,
            8,
            f"unsupported install file version {version} (expected {VERSION})",
            ADVICE_UPGRADE,
        )
    try:
        if phase not in set(Phase):
            raise Corrupt(file, 10, f"unknown phase {phase}", ADVICE_UPGRADE)
        numbers = _COPY.unpack_from(body, _HEAD.size)
        (count,) = _COUNT.unpack_from(body, _HEAD.size + _COPY.size)
        first = _HEAD.size + _COPY.size + _COUNT.size
        starts = tuple(
            _START.unpack_from(body, first + _START.size * number)[0] for number in range(count)
        )
    except struct.error as error:
        raise Corrupt(file, 0, f"the file has a valid CRC but is too short: {error}") from error
    return Marker(
        phase=Phase(phase),
        last_index=numbers[0],
        last_term=numbers[1],
        snapshot_index=numbers[2],
        configuration_index=numbers[3],
        starts=starts,
    )
