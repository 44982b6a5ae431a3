"""A batch: entries in their final bytes, with their place in the log. Pure.

The same `data` goes to the disk and to the peers, so entries are encoded once. A `Log` makes
batches, because a batch continues the end of one log.
"""

from __future__ import annotations

from collections.abc import Sequence

from attrs import frozen
from msgspec import Struct

from dledger_py.storage.formats import (
    ENTRY_HEADER,
    ENTRY_HEADER_BYTES,
    KIND_CONFIG,
    Bad,
    End,
    EntryLike,
    WalkedEntry,
    encode_entry,
    walk,
)


class BadBatch(ValueError):
    """Raw entries do not continue this log, or are damaged. Kind: refused; nothing happened.

    The bytes came from a peer: drop the message (or the connection) and go on.
    """

    def __init__(self, bad: Bad) -> None:
        self.bad = bad
        super().__init__(f"raw entries, byte {bad.at}: {bad.reason}")


@frozen(kw_only=True)
class StoredEntry:
    """One entry and its bytes. `raw` includes the header; both views share one buffer."""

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
        """The log position of the payload's byte 0."""
        return self.position + ENTRY_HEADER_BYTES


@frozen(kw_only=True, eq=False)
class Run:
    """Consecutive entries of the log in one buffer, verified."""

    data: bytearray
    position: int
    """The log position of data[0]."""
    entries: Sequence[WalkedEntry]
    """Each is data[start:stop]. The first need not begin the buffer, nor the last end it."""


class Batch(Struct, frozen=True, kw_only=True, eq=False):
    """Consecutive entries as they lie in the log, from `before.position` up to `end.position`."""

    before: End
    end: End
    data: bytes
    starts: tuple[int, ...]  # where each entry begins in `data`
    terms: tuple[tuple[int, int], ...]  # (first index, term) of each run of equal terms
    configurations: tuple[tuple[int, bytes], ...]  # index and payload of the CONFIG entries

    @property
    def first_index(self) -> int:
        return self.before.index + 1

    @property
    def last_index(self) -> int:
        return self.end.index

    @property
    def start_position(self) -> int:
        return self.before.position

    @property
    def end_position(self) -> int:
        return self.end.position

    def position_of(self, index: int) -> int:
        """The log position of the header of entry `index`."""
        return self.before.position + self.starts[index - self.before.index - 1]

    def payload_position_of(self, index: int) -> int:
        """The log position of the payload's byte 0 of entry `index`."""
        return self.position_of(index) + ENTRY_HEADER_BYTES

    def raw(self, first_index: int, last_index: int) -> memoryview:
        """The bytes of entries first_index..last_index, without a copy."""
        first = first_index - self.before.index - 1
        stop = last_index - self.before.index
        assert 0 <= first < stop <= len(self.starts)
        to = self.starts[stop] if stop < len(self.starts) else len(self.data)
        return memoryview(self.data)[self.starts[first] : to]


def encode(before: End, entries: Sequence[EntryLike]) -> Batch:
    """Give entries their bytes after `before`: one pass of CRC, one join."""
    end = before
    parts: list[bytes | memoryview] = []
    for entry in entries:
        assert entry.index == end.index + 1
        checked, crc, end = encode_entry(end, entry.term, entry.kind, entry.payload)
        parts += (checked, crc, entry.payload)
    return of_verified(before, entries, b"".join(parts))


def accept_encoded(end: End, raw: bytes | bytearray | memoryview) -> Batch:
    """Accept the bytes of another member's log that continue `end`.

    Copies only what is not `bytes` already. **Raises** BadBatch.
    """
    data = bytes(raw)
    walked = walk(data, end)
    if walked.bad is not None:
        raise BadBatch(walked.bad)
    if not walked.entries:
        raise BadBatch(Bad(at=0, reason="no entry at all"))
    return of_verified(end, stored_entries(memoryview(data), walked.entries, end.position), data)


def of_verified(before: End, entries: Sequence[EntryLike], data: bytes) -> Batch:
    """The batch of entries whose bytes are known to be intact and chained among themselves.

    **Raises** BadBatch if they do not continue `before`.
    """
    index, term, position, chained, crc = ENTRY_HEADER.unpack_from(data)[4:]
    if (index - 1, position, chained) != (
        before.index,
        before.position,
        before.crc,
    ) or term < before.term:
        raise BadBatch(Bad(at=0, reason=f"entry {index} at {position} does not continue {before}"))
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
        before=before,
        end=End(entries[-1].index, term, position + size, crc),
        data=data,
        starts=tuple(starts),
        terms=tuple(terms),
        configurations=tuple(configurations),
    )


def stored_entries(
    view: memoryview, entries: Sequence[WalkedEntry], position: int
) -> tuple[StoredEntry, ...]:
    """Views of walked entries; `position` is that of view[0]."""
    return tuple(
        StoredEntry(
            index=index, term=term, kind=kind, position=position + start, raw=view[start:stop]
        )
        for index, term, kind, start, stop in entries
    )
