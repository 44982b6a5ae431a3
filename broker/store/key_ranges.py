"""Hashes the message keys in each range of the log, so that a search can skip most ranges.

A range is a sequence of complete entries with a total size of about `RANGE_BYTES`. The records are
not decoded. Instead, the raw bytes are scanned for the names of the key properties, so text in a
message body that looks like such a property is also indexed. If a key's hash is absent from a
range, no record in the range has that key. If the hash is present, the range must be searched.

Invariants: Every key of every record is indexed. A property value ends at the byte 0x02. The last
property may omit that terminator, in which case the value ends at the first byte of the next
record. That byte is 0, because every record is smaller than 16 MiB. Keys that contain the byte 0, 1
or 2 cannot be found (see `is_key`). The time interval of a range is based on the timestamps of its
commands. Command and record timestamps differ by at most `TIMESTAMP_TOLERANCE_MS`.

See also: `stored_records` searches a range, and `key_files` stores ranges on disk.
"""

from array import array
from collections.abc import Sequence
from typing import Final
from zlib import crc32

from attrs import frozen

from dledger_py import native
from dledger_py.archive.chunk_format import encode_numbers
from dledger_py.broker.state.codec import messages_in
from dledger_py.storage import Log
from dledger_py.storage.formats import KIND_COMMAND, entry_crc

RANGE_BYTES: Final = 128 * 1024
"""The size of a range. Indexing or searching one range takes about 0.3 to 0.7 ms."""

TIMESTAMP_TOLERANCE_MS: Final = 5 * 60_000
"""The maximum difference between the timestamps of a record and its command. A record may wait
for its batch to fill, or for earlier entries to be committed.
"""

NEVER_MS: Final = (1 << 63) - 1

_KEYS: Final = b"KEYS\x01"
_UNIQUE_KEY: Final = b"UNIQ_KEY\x01"

assert array("I").itemsize == 4


@frozen(kw_only=True)
class KeyRange:
    """A range of log entries, and the key hashes of their records."""

    first_index: int
    last_index: int
    end_position: int
    """The log position after the last entry."""
    last_crc: int
    """The CRC of the last entry. CRCs are chained, so this value identifies the log."""
    first_ms: int
    last_ms: int
    """The timestamps of the oldest and the newest `PutMessages` command in the range. If there is
    no such command, `first_ms` > `last_ms`.
    """
    hashes: bytes
    """The CRC-32 of each key as 4 big-endian bytes, unordered and without duplicates."""


def is_key(text: str) -> bool:
    """Check whether the index can find messages with this key."""
    return bool(text) and not any(separator in text for separator in "\x00\x01\x02")


def hash_of(key: str) -> bytes:
    """Return the hash of a key in the format of `KeyRange.hashes`."""
    return crc32(key.encode()).to_bytes(4, "big")


def read_range(log: Log, first_index: int, through_index: int) -> KeyRange | None:
    """Index the range that starts at `first_index` and ends no later than `through_index`.

    Return None if the log does not contain the first entry yet. This function blocks, and
    propagates the errors from reading the log.
    """
    entries = [
        entry for entry in log.read(first_index, RANGE_BYTES) if entry.index <= through_index
    ]
    if not entries:
        return None
    payloads = [entry.payload for entry in entries if entry.kind == KIND_COMMAND]
    puts = [messages_in(payload) for payload in payloads]
    timestamps = [messages[1].stamped_ms for messages in puts if messages is not None]
    last = entries[-1]
    return KeyRange(
        first_index=first_index,
        last_index=last.index,
        end_position=last.payload_position + len(last.payload),
        last_crc=entry_crc(last.raw),
        first_ms=min(timestamps, default=NEVER_MS),
        last_ms=max(timestamps, default=-NEVER_MS),
        hashes=hashes_in(b"\0".join(payloads)) if timestamps else b"",
    )


def hashes_in(raw: bytes) -> bytes:
    """Return the hashes of all byte sequences in `raw` that could be keys."""
    return encode_numbers(array("I", set(map(crc32, _find_keys(raw)))))


def _find_keys(raw: bytes) -> list[bytes]:
    if native.compiled:
        return native.compiled.find_keys(raw)
    # Two passes of `split` take a third of the time needed to decode each record. A regular
    # expression that matches both names is slower than the two passes together.
    words = [
        piece.partition(b"\x02")[0].partition(b"\0")[0] for piece in raw.split(_UNIQUE_KEY)[1:]
    ]
    for piece in raw.split(_KEYS)[1:]:
        words += piece.partition(b"\x02")[0].partition(b"\0")[0].split(b" ")
    return words


def candidate_ranges(
    ranges: Sequence[KeyRange], key_hash: bytes, begin_ms: int, end_ms: int
) -> list[tuple[int, int]]:
    """Return the ranges that may contain the key within the time interval, newest first.

    Each range is returned as a pair of (first entry index, last entry index).
    """
    return [
        (key_range.first_index, key_range.last_index)
        for key_range in reversed(ranges)
        if may_overlap(key_range.first_ms, key_range.last_ms, begin_ms, end_ms)
        and find_hash(key_range.hashes, key_hash)
    ]


def may_overlap(first_ms: int, last_ms: int, begin_ms: int, end_ms: int) -> bool:
    """Check whether commands with these timestamps may contain records from the time interval."""
    return (
        first_ms - TIMESTAMP_TOLERANCE_MS <= end_ms and begin_ms <= last_ms + TIMESTAMP_TOLERANCE_MS
    )


def find_hash(hashes: bytes, key_hash: bytes, *, start: int = 0) -> list[int]:
    """Return the indexes at which `key_hash` occurs in the array that begins at byte `start`."""
    indexes = []
    offset = hashes.find(key_hash, start)
    while offset >= 0:
        number, remainder = divmod(offset - start, 4)
        if not remainder:
            indexes.append(number)
        offset = hashes.find(key_hash, offset + 1)
    return indexes
