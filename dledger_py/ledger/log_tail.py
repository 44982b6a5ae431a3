"""The newest entries of the log in memory, as the bytes that are on the disk.

It saves reading what was just written: the peer links send an entry's bytes, and the applier needs
its payload. Entries are not encoded again and hardly copied: an entry is a range of the batch that
it was encoded in.

Invariants: indices are contiguous. The oldest entries leave once they are on the disk, and are no
longer needed or the byte limit is passed; readers that miss an entry read it from there. Memory is
at most the limit plus what else was in the oldest batch still referred to.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Protocol

from msgspec import Struct

from dledger_py.storage import Batch
from dledger_py.storage.formats import ENTRY_HEADER_BYTES, EntryLike


class TailEntry(Struct, eq=False, gc=False):
    """One entry: where it is in the log, and where its bytes are in memory."""

    index: int
    term: int
    kind: int
    position: int
    data: bytes | memoryview
    start: int
    end: int


class Written(Protocol):
    """The part of the log's interface that the tail needs."""

    @property
    def durable_position(self) -> int: ...


class LogTail:
    """A bounded, contiguous run of entries that ends where the log ends."""

    def __init__(self, max_bytes: int, written: Written) -> None:
        """`written` tells what can be read from the disk."""
        self._max_bytes = max_bytes
        self._written = written
        self._entries: deque[TailEntry] = deque()
        self._size_bytes = 0

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def size_bytes(self) -> int:
        return self._size_bytes

    @property
    def first_index(self) -> int | None:
        return self._entries[0].index if self._entries else None

    def extend(self, entries: Iterable[EntryLike], batch: Batch) -> None:
        """Add the entries that the batch was encoded from."""
        data, position, end = batch.data, batch.before.position, 0
        for each in entries:
            start, end = end, end + ENTRY_HEADER_BYTES + len(each.payload)
            place = position + start
            self.append(TailEntry(each.index, each.term, each.kind, place, data, start, end))
        assert end == len(data)

    def append(self, entry: TailEntry) -> None:
        """Add the entry after the last one, and drop the oldest beyond the limit."""
        entries = self._entries
        assert not entries or entry.index == entries[-1].index + 1
        entries.append(entry)
        self._size_bytes += entry.end - entry.start
        while self._size_bytes > self._max_bytes:
            oldest = entries[0]
            length = oldest.end - oldest.start
            if oldest.position + length > self._written.durable_position:
                break  # it cannot be read from the disk yet
            entries.popleft()
            self._size_bytes -= length

    def trim_before(self, first_index: int) -> None:
        """Drop the entries before this one, which must be readable from the disk."""
        entries = self._entries
        while entries and entries[0].index < first_index:
            oldest = entries.popleft()
            self._size_bytes -= oldest.end - oldest.start

    def truncate(self, first_index: int) -> None:
        """Drop `first_index` and everything after it."""
        entries = self._entries
        while entries and entries[-1].index >= first_index:
            newest = entries.pop()
            self._size_bytes -= newest.end - newest.start

    def get(self, index: int) -> TailEntry | None:
        """The entry at `index`; None if it has left, or is not here yet."""
        entries = self._entries
        if not entries or not entries[0].index <= index <= entries[-1].index:
            return None
        # Counted from the end: a deque is fast there, and most readers want the newest.
        return entries[index - entries[-1].index - 1]

    def raw(self, first_index: int, count: int) -> list[memoryview] | None:
        """The bytes of `count` entries as they lie on disk, in as few parts as they have in
        memory."""
        entries = self._entries
        if not entries or not entries[0].index <= first_index <= entries[-1].index - count + 1:
            return None
        at, parts = first_index - entries[-1].index - 1, []
        first = entries[at]
        data, start, end = first.data, first.start, first.end
        for offset in range(at + 1, at + count):
            entry = entries[offset]
            if entry.data is data and entry.start == end:
                end = entry.end
                continue
            parts.append(memoryview(data)[start:end])
            data, start, end = entry.data, entry.start, entry.end
        parts.append(memoryview(data)[start:end])
        return parts
