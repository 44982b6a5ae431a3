"""The hashes of the keys in a range of the log, so that a search can skip most ranges.

A range is a run of whole entries of about `RANGE_BYTES`. Its bytes are searched for the names of
the properties that hold keys, without decoding records, so a body that looks like a property counts
too. If a range does not have the hash of a key, no record in it has the key; if it does, the range
must be searched.

Invariants: no key of a record is missed. A value ends at the byte 0x02; or, as the last property
need not have one, where the next record begins: its first byte is 0, as no record has 16 MiB. Keys
with one of the bytes 0, 1 and 2 cannot be found (`is_key`). Times are the stamps of the puts; the
stamps of their records differ by at most `STAMP_SLACK_MS`.

See also: searching a range (`stored_records`), files (`key_files`).
"""

import sys
from array import array
from collections.abc import Sequence
from typing import Final, Protocol
from zlib import crc32

from attrs import frozen

from dledger_py.broker.state.codec import messages_in
from dledger_py.broker.store.stored_records import SearchedEntry
from dledger_py.storage.formats import KIND_COMMAND, entry_crc

RANGE_BYTES: Final = 128 * 1024
"""Indexing one takes some 0.3 to 0.7 ms, and searching it as long."""

STAMP_SLACK_MS: Final = 5 * 60_000
"""A record may wait for its batch, or for earlier entries to be committed, before it is put."""

NEVER_MS: Final = (1 << 63) - 1

_KEYS: Final = b"KEYS\x01"
_UNIQUE_KEY: Final = b"UNIQ_KEY\x01"

assert array("I").itemsize == 4


class LogEntries(Protocol):
    """The log, as far as this module reads it."""

    def read(self, first_index: int, max_bytes: int) -> Sequence[SearchedEntry]: ...


@frozen(kw_only=True)
class KeyRange:
    """A range of entries, and the keys of their records."""

    first_index: int
    last_index: int
    end_position: int
    """Log position behind the last entry."""
    last_crc: int
    """The crc of the last entry. It covers all entries before, so it identifies the log."""
    first_ms: int
    last_ms: int
    """The stamps of the oldest and the newest put; first > last if there is none."""
    hashes: bytes
    """CRC-32 of each key, 4 bytes, big-endian; unordered, without duplicates."""


def is_key(text: str) -> bool:
    """Whether the index can find messages with this key."""
    return bool(text) and not any(separator in text for separator in "\x00\x01\x02")


def hash_of(key: str) -> bytes:
    """The hash of a key, as ranges have it."""
    return crc32(key.encode()).to_bytes(4, "big")


def read_range(log: LogEntries, first_index: int, through_index: int) -> KeyRange | None:
    """The range that begins at an entry and ends at `through_index` at the latest.

    None if the log does not have that entry yet. **Blocks**. **Raises** what reading the log
    raises.
    """
    entries = [e for e in log.read(first_index, RANGE_BYTES) if e.index <= through_index]
    if not entries:
        return None
    payloads = [entry.payload for entry in entries if entry.kind == KIND_COMMAND]
    carried = [messages_in(payload) for payload in payloads]
    stamps = [each[1].stamped_ms for each in carried if each is not None]
    last = entries[-1]
    return KeyRange(
        first_index=first_index,
        last_index=last.index,
        end_position=last.payload_position + len(last.payload),
        last_crc=entry_crc(last.raw),
        first_ms=min(stamps, default=NEVER_MS),
        last_ms=max(stamps, default=-NEVER_MS),
        hashes=hashes_in(b"\0".join(payloads)) if stamps else b"",
    )


def hashes_in(raw: bytes) -> bytes:
    """The hashes of everything in these bytes that may be a key."""
    # Two passes of `split` cost a third of taking each record apart; a pattern that finds both
    # names costs more than both passes.
    words = [
        piece.partition(b"\x02")[0].partition(b"\0")[0] for piece in raw.split(_UNIQUE_KEY)[1:]
    ]
    for piece in raw.split(_KEYS)[1:]:
        words += piece.partition(b"\x02")[0].partition(b"\0")[0].split(b" ")
    hashes = array("I", set(map(crc32, words)))
    if sys.byteorder == "little":
        hashes.byteswap()
    return hashes.tobytes()


def likely_ranges(
    ranges: Sequence[KeyRange], wanted: bytes, begin_ms: int, end_ms: int
) -> list[tuple[int, int]]:
    """The ranges that may have a key in a time, newest first: (first, last entry)."""
    return [
        (each.first_index, each.last_index)
        for each in reversed(ranges)
        if within(each.first_ms, each.last_ms, begin_ms, end_ms) and places(each.hashes, wanted)
    ]


def within(first_ms: int, last_ms: int, begin_ms: int, end_ms: int) -> bool:
    """Whether puts with these stamps may have records of a time."""
    return first_ms - STAMP_SLACK_MS <= end_ms and begin_ms <= last_ms + STAMP_SLACK_MS


def places(hashes: bytes, wanted: bytes, *, start: int = 0) -> list[int]:
    """The numbers of the hashes, from byte `start` on, that are the wanted one."""
    found = []
    at = hashes.find(wanted, start)
    while at >= 0:
        number, rest = divmod(at - start, 4)
        if not rest:
            found.append(number)
        at = hashes.find(wanted, at + 1)
    return found
