"""An in-memory cache of the most recent log entries, in their on-disk encoding.

The cache avoids reading back data that has just been written. The peer links send the encoded
entries, and the applier reads their payloads. Entries are never re-encoded and rarely copied,
because each entry refers to a range of the batch in which it was encoded.

Invariants:
- The indices of the cached entries are consecutive.
- An entry is dropped when it becomes obsolete or the cache is full, but never before it has been
  written to disk. Readers that miss the cache read from disk.
- Memory use can exceed the size limit by up to one batch, because a batch is freed only when all of
  its entries have been dropped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Protocol

from msgspec import Struct

from dledger_py.storage import Batch
from dledger_py.storage.formats import ENTRY_HEADER_BYTES, EntryLike


class TailEntry(Struct, eq=False, gc=False):
    """A cached entry, with its position in the log and the range of its bytes in memory."""

    index: int
    term: int
    kind: int
    position: int
    data: bytes | memoryview
    start: int
    end: int


class DurableLog(Protocol):
    """The part of the log's interface that the tail needs."""

    @property
    def durable_position(self) -> int: ...


class LogTail:
    """A size-limited window of the most recent log entries."""

    def __init__(self, max_bytes: int, log: DurableLog) -> None:
        """Create an empty tail. `log` reports which entries can be read from disk."""
        self._max_bytes = max_bytes
        self._log = log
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
        """Append `entries`, whose encoded bytes are in `batch`."""
        data, position, end = batch.data, batch.previous_end.position, 0
        for entry in entries:
            start, end = end, end + ENTRY_HEADER_BYTES + len(entry.payload)
            offset = position + start
            self.append(TailEntry(entry.index, entry.term, entry.kind, offset, data, start, end))
        assert end == len(data)

    def append(self, entry: TailEntry) -> None:
        """Append an entry, and drop the oldest entries if the size limit is exceeded."""
        entries = self._entries
        assert not entries or entry.index == entries[-1].index + 1
        entries.append(entry)
        self._size_bytes += entry.end - entry.start
        while self._size_bytes > self._max_bytes:
            oldest = entries[0]
            length = oldest.end - oldest.start
            if oldest.position + length > self._log.durable_position:
                break  # This entry cannot be read from disk yet.
            entries.popleft()
            self._size_bytes -= length

    def trim_before(self, first_index: int) -> None:
        """Drop the entries before `first_index`, which must all be readable from disk."""
        entries = self._entries
        while entries and entries[0].index < first_index:
            oldest = entries.popleft()
            self._size_bytes -= oldest.end - oldest.start

    def truncate(self, first_index: int) -> None:
        """Drop the entry at `first_index` and all later entries."""
        entries = self._entries
        while entries and entries[-1].index >= first_index:
            newest = entries.pop()
            self._size_bytes -= newest.end - newest.start

    def get(self, index: int) -> TailEntry | None:
        """Return the entry at `index`, or None if it is not in the tail."""
        entries = self._entries
        if not entries or not entries[0].index <= index <= entries[-1].index:
            return None
        # Use a negative index, because most lookups are near the end, where a deque is fast.
        return entries[index - entries[-1].index - 1]

    def raw(self, first_index: int, count: int) -> list[memoryview] | None:
        """Return `count` encoded entries starting at `first_index`, in as few buffers as possible.

        Return None unless all of these entries are in the tail.
        """
        entries = self._entries
        if not entries or not entries[0].index <= first_index <= entries[-1].index - count + 1:
            return None
        first_offset, parts = first_index - entries[-1].index - 1, []
        first = entries[first_offset]
        data, start, end = first.data, first.start, first.end
        for offset in range(first_offset + 1, first_offset + count):
            entry = entries[offset]
            if entry.data is data and entry.start == end:
                end = entry.end
                continue
            parts.append(memoryview(data)[start:end])
            data, start, end = entry.data, entry.start, entry.end
        parts.append(memoryview(data)[start:end])
        return parts
