"""Batches of encoded entries, together with their position in the log. This module does no I/O.

The same `data` is written to disk and sent to the peers, so entries are encoded only once. Batches
are created by a `Log`, because each batch is chained to the last entry of a specific log.
"""

from collections.abc import Sequence

from attrs import frozen
from crc32c import crc32c
from msgspec import Struct

from dledger_py import native
from dledger_py.storage.formats import (
    ENTRY_HEADER,
    ENTRY_HEADER_BYTES,
    KIND_CONFIG,
    End,
    EntryLike,
    WalkedEntry,
    WalkError,
    encode_entry,
    walk,
)


class BadBatch(ValueError):
    """Encoded entries were refused because they are corrupt or do not continue this log.

    Nothing was changed. The bytes came from a peer, so the caller should drop the message or the
    connection and keep running.
    """

    def __init__(self, bad: WalkError) -> None:
        self.bad = bad
        super().__init__(f"invalid log entries at byte {bad.at}: {bad.reason}")


@frozen(kw_only=True)
class StoredEntry:
    """One entry and its bytes. `raw` includes the header, and shares its buffer with `payload`."""

    index: int
    term: int
    kind: int
    position: int
    raw: memoryview

    @property
    def payload(self) -> memoryview:
        return self.raw[ENTRY_HEADER_BYTES:]

    @property
    def payload_position(self) -> int:
        """The log position of the first byte of the payload."""
        return self.position + ENTRY_HEADER_BYTES


@frozen(kw_only=True, eq=False)
class Run:
    """Consecutive, verified log entries in one buffer."""

    data: bytearray
    position: int
    """The log position of data[0]."""
    entries: Sequence[WalkedEntry]
    """The entries, each at data[start:stop]. The buffer may also contain other bytes."""


class Batch(Struct, frozen=True, eq=False):
    """Consecutive encoded entries, from `previous_end.position` to `end.position`.

    The compiled code depends on the order of the fields.
    """

    previous_end: End
    end: End
    data: bytes
    starts: tuple[int, ...]  # The offset of each entry in `data`.
    terms: tuple[tuple[int, int], ...]  # The (first index, term) of each run of equal terms.
    configurations: tuple[tuple[int, bytes], ...]  # The (index, payload) of each CONFIG entry.

    @property
    def first_index(self) -> int:
        return self.previous_end.index + 1

    @property
    def last_index(self) -> int:
        return self.end.index

    @property
    def start_position(self) -> int:
        return self.previous_end.position

    def position_of(self, index: int) -> int:
        """Return the log position of the header of entry `index`."""
        return self.previous_end.position + self.starts[index - self.previous_end.index - 1]

    def raw(self, first_index: int, last_index: int) -> memoryview:
        """Return the bytes of the entries from `first_index` to `last_index`, without copying."""
        first = first_index - self.previous_end.index - 1
        stop = last_index - self.previous_end.index
        assert 0 <= first < stop <= len(self.starts)
        end_offset = self.starts[stop] if stop < len(self.starts) else len(self.data)
        return memoryview(self.data)[self.starts[first] : end_offset]


def encode(before: End, entries: Sequence[EntryLike]) -> Batch:
    """Encode entries to follow `before`. Each payload is checksummed once and copied once."""
    if native.compiled and (data := native.compiled.encode_entries(before, entries, crc32c)):
        return batch_from_verified(before, entries, data)
    end = before
    parts: list[bytes | memoryview] = []
    for entry in entries:
        assert entry.index == end.index + 1
        header, crc, end = encode_entry(end, entry.term, entry.kind, entry.payload)
        parts += (header, crc, entry.payload)
    return batch_from_verified(before, entries, b"".join(parts))


def accept_encoded(end: End, raw: bytes | bytearray | memoryview) -> Batch:
    """Build a batch from another member's raw entries, which must directly follow `end`.

    `raw` is copied only if it is not a `bytes` object.

    **Raises** BadBatch if the entries are corrupt or do not continue `end`.
    """
    data = bytes(raw)
    walk_result = walk(data, end)
    if walk_result.bad is not None:
        raise BadBatch(walk_result.bad)
    if not walk_result.entries:
        raise BadBatch(WalkError(at=0, reason="the data contains no entries"))
    return batch_from_verified(
        end, stored_entries(memoryview(data), walk_result.entries, end.position), data
    )


def batch_from_verified(before: End, entries: Sequence[EntryLike], data: bytes) -> Batch:
    """Build a batch from entries that are already known to be intact and correctly chained.

    `data` ends with the encoding of `entries`. Any entries before them are left out.

    **Raises** BadBatch if they do not continue `before`.
    """
    if native.compiled and (batch := native.compiled.describe_entries(before, data, Batch)):
        return batch
    data = data[-sum([ENTRY_HEADER_BYTES + len(entry.payload) for entry in entries]) :]
    index, term, position, stored_prev_crc, crc = ENTRY_HEADER.unpack_from(data)[4:]
    if (index - 1, position, stored_prev_crc) != (
        before.index,
        before.position,
        before.crc,
    ) or term < before.term:
        raise BadBatch(
            WalkError(
                at=0,
                reason=f"entry {index} at position {position} does not continue {before}",
            )
        )
    starts, terms, configurations, size = [], [(index, term)], [], 0
    for entry in entries:
        starts.append(size)
        size += ENTRY_HEADER_BYTES + len(entry.payload)
        if entry.term != term:
            term = entry.term
            terms.append((entry.index, term))
        if entry.kind == KIND_CONFIG:
            configurations.append((entry.index, bytes(entry.payload)))
    assert size == len(data)
    if starts[-1]:
        crc = ENTRY_HEADER.unpack_from(data, starts[-1])[-1]
    return Batch(
        previous_end=before,
        end=End(entries[-1].index, term, position + size, crc),
        data=data,
        starts=tuple(starts),
        terms=tuple(terms),
        configurations=tuple(configurations),
    )


def stored_entries(
    view: memoryview, entries: Sequence[WalkedEntry], position: int
) -> tuple[StoredEntry, ...]:
    """Return views of entries that `walk` has verified. `position` is the position of view[0]."""
    return tuple(
        StoredEntry(
            index=index, term=term, kind=kind, position=position + start, raw=view[start:stop]
        )
        for index, term, kind, start, stop in entries
    )
