"""The files of the key index. Each file holds the key hashes of consecutive log ranges.

    offset  size  field                                    integers are big-endian
    0       8     magic "DLEDGKI\\0"
    8       2     version (1)
    10      2     flags (0)
    12      8     index of the first entry
    20      8     index of the last entry
    28      4     CRC of the last entry, copied from the log
    32      8     first_ms: timestamp of the oldest PutMessages, signed
    40      8     last_ms: timestamp of the newest PutMessages, signed
    48      4     number of ranges s
    52      4     number of hashes h
    56      4     CRC of everything after the header
    60      4     CRC of bytes 0 to 59
    64      28 s  s times: last entry u64, first_ms i64, last_ms i64, number of hashes u32
    ...     4 h   the hashes, grouped by range

All CRCs are CRC-32C, as in the log. A file is named after the index of its first entry, padded to
20 digits. Each file is written once, and keeps a temporary name until it is durable. A corrupt file
is removed and rebuilt from the log.

See also: `key_ranges` computes the hashes, and `key_index` manages the set of files.
"""

import os
import struct
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Final

from attrs import astuple, frozen
from crc32c import crc32c

from dledger_py.broker.store.key_ranges import KeyRange, find_hash, may_overlap
from dledger_py.runtime import system
from dledger_py.storage import RealFiles

MAGIC: Final = b"DLEDGKI\0"
VERSION: Final = 1

HEADER: Final = struct.Struct(">8sHHQQIqqIII")
_CRC: Final = struct.Struct(">I")
HEADER_BYTES: Final = 64
assert HEADER.size + _CRC.size == HEADER_BYTES

RANGE: Final = struct.Struct(">QqqI")
assert RANGE.size == 28

KEY_INDEX_DIRECTORY: Final = "keyindex"
_TEMPORARY_SUFFIX: Final = ".new"


class CorruptKeyFile(Exception):
    """Raised when a file is corrupt. Once it is removed, the index rebuilds it from the log."""


@frozen
class KeyFile:
    """The path of a key index file, followed by its header fields in their order on disk."""

    path: Path
    first_index: int
    last_index: int
    last_crc: int
    first_ms: int
    last_ms: int
    ranges: int
    hashes: int
    body_crc: int

    @property
    def size_bytes(self) -> int:
        return HEADER_BYTES + self.ranges * RANGE.size + self.hashes * 4


def write_key_file(directory: Path, ranges: Sequence[KeyRange]) -> KeyFile:
    """Write consecutive ranges to a new file, and make the file durable.

    This function blocks.

    **Raises** `OSError` if the file cannot be written. `key_files` later removes the incomplete
    file.
    """
    first, last = ranges[0], ranges[-1]
    rows = b"".join(
        RANGE.pack(
            key_range.last_index, key_range.first_ms, key_range.last_ms, len(key_range.hashes) // 4
        )
        for key_range in ranges
    )
    hashes = b"".join([key_range.hashes for key_range in ranges])
    file = KeyFile(
        path=directory / f"{first.first_index:020d}",
        first_index=first.first_index,
        last_index=last.last_index,
        last_crc=last.last_crc,
        first_ms=min(key_range.first_ms for key_range in ranges),
        last_ms=max(key_range.last_ms for key_range in ranges),
        ranges=len(ranges),
        hashes=len(hashes) // 4,
        body_crc=crc32c(hashes, crc32c(rows)),
    )
    directory.mkdir(parents=True, exist_ok=True)
    temporary_path = file.path.with_suffix(_TEMPORARY_SUFFIX)
    with open(temporary_path, "wb") as output:
        output.write(_encode(file) + rows)
        output.write(hashes)
        output.flush()
        system.sync_data(output.fileno())
    temporary_path.rename(file.path)
    RealFiles().fsync_directory(str(directory))
    return file


def key_files(directory: Path) -> list[KeyFile]:
    """Return the valid files in a directory, in log order.

    A file is removed if its header is invalid or if it does not start where the previous file ends.

    This function blocks. **Raises** `OSError` if a file operation fails.
    """
    directory.mkdir(parents=True, exist_ok=True)
    files: list[KeyFile] = []
    for path in sorted(directory.iterdir()):
        file = _read_header(path)
        if file is not None and (not files or files[-1].last_index + 1 == file.first_index):
            files.append(file)
        else:
            path.unlink()
    return files


def remove(file: KeyFile) -> None:
    """Remove a file if it exists. This function blocks. **Raises** `OSError` on failure."""
    file.path.unlink(missing_ok=True)


def candidate_ranges_in_file(
    file: KeyFile, key_hash: bytes, begin_ms: int, end_ms: int
) -> list[tuple[int, int]]:
    """Return the ranges that may contain the key within the time interval, newest first.

    Each range is a pair of (first entry index, last entry index). This function blocks.

    **Raises** `CorruptKeyFile` if the file is corrupt, and `OSError` if it cannot be read.
    """
    if not may_overlap(file.first_ms, file.last_ms, begin_ms, end_ms):
        return []
    raw = file.path.read_bytes()
    body = memoryview(raw)[HEADER_BYTES:]
    if len(raw) != file.size_bytes or crc32c(body) != file.body_crc:
        raise CorruptKeyFile(f"key index file {file.path} is corrupt")
    hashes_at = HEADER_BYTES + file.ranges * RANGE.size
    numbers = find_hash(raw, key_hash, start=hashes_at)
    if not numbers:
        return []
    rows = list(RANGE.iter_unpack(raw[HEADER_BYTES:hashes_at]))
    candidates = []
    for number, end in enumerate(accumulate(row[3] for row in rows)):
        if numbers and numbers[0] < end:
            while numbers and numbers[0] < end:
                numbers.pop(0)
            last_index, first_ms, last_ms, _count = rows[number]
            if may_overlap(first_ms, last_ms, begin_ms, end_ms):
                first_index = rows[number - 1][0] + 1 if number else file.first_index
                candidates.append((first_index, last_index))
    return candidates[::-1]


def _encode(file: KeyFile) -> bytes:
    _path, *fields = astuple(file)
    head = HEADER.pack(MAGIC, VERSION, 0, *fields)
    return head + _CRC.pack(crc32c(head))


def _read_header(path: Path) -> KeyFile | None:
    """Read a file's header. Return None unless the header is intact, supported and consistent.

    A consistent header matches the name and the size of the file.
    """
    with open(path, "rb") as source:
        raw = source.read(HEADER_BYTES)
        size = os.fstat(source.fileno()).st_size
    if len(raw) < HEADER_BYTES or _CRC.unpack(raw[-4:])[0] != crc32c(raw[:-4]):
        return None
    magic, version, flags, *fields = HEADER.unpack(raw[:-4])
    if (magic, version, flags) != (MAGIC, VERSION, 0):
        return None
    file = KeyFile(path, *fields)
    return file if path.name == f"{file.first_index:020d}" and size == file.size_bytes else None
