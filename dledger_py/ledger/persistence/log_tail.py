"""An in-memory cache of the most recent log entries, with their on-disk encoding.

The cache avoids reading back data that has just been written. The peer links send the encoded
entries, and the applier reads their payloads. Entries are never re-encoded or copied, because each
entry refers to the batch in which it was encoded.

Invariants:
- The indices of the cached entries are consecutive.
- An entry is dropped when it becomes obsolete or the cache is full, but never before it has been
  written to disk. Readers that miss the cache read from disk.
- Memory use can exceed the size limit by up to one batch, because a batch is freed only when all of
  its entries have been dropped.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import groupby

from dledger_py.storage import Batch, Log
from dledger_py.storage.formats import EntryLike


class LogTail:
    """A size-limited window of the most recent log entries."""

    def __init__(self, max_bytes: int, log: Log) -> None:
        """Create an empty tail. `log` reports which entries can be read from disk."""
        self._max_bytes = max_bytes
        self._log = log
        self._entries: list[EntryLike] = []
        self._batches: list[Batch] = []  # The batch of each entry.
        self._start_position = self._end_position = 0

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def size_bytes(self) -> int:
        return self._end_position - self._start_position

    @property
    def first_index(self) -> int | None:
        return self._entries[0].index if self._entries else None

    def extend(self, entries: Sequence[EntryLike], batch: Batch) -> None:
        """Append `entries`, whose encoded bytes are in `batch`."""
        if not self._entries:
            self._start_position = batch.start_position
        self._entries += entries
        self._batches += [batch] * len(entries)
        self._end_position = batch.end.position
        if self._end_position - self._start_position > self._max_bytes:
            self._evict()

    def _evict(self) -> None:
        """Drop the oldest entries that are on disk, until a sixteenth of the cache is free."""
        counts = range(len(self._entries) + 1)
        wanted_position = self._end_position - self._max_bytes + self._max_bytes // 16
        excess_count = bisect_left(counts, wanted_position, key=self._position_at)
        durable_count = bisect_right(counts, self._log.durable_position, key=self._position_at) - 1
        self._drop_oldest(min(excess_count, durable_count))

    def trim_before(self, first_index: int) -> None:
        """Drop the entries before `first_index`, which must all be readable from disk."""
        if self._entries:
            self._drop_oldest(first_index - self._entries[0].index)

    def _drop_oldest(self, count: int) -> None:
        if count > 0:
            self._start_position = self._position_at(count)
            del self._entries[:count], self._batches[:count]

    def truncate(self, first_index: int) -> None:
        """Drop the entry at `first_index` and all later entries."""
        if self._entries:
            kept_count = max(first_index - self._entries[0].index, 0)
            self._end_position = self._position_at(kept_count)
            del self._entries[kept_count:], self._batches[kept_count:]

    def _position_at(self, offset: int) -> int:
        """Return the log position after the first `offset` entries."""
        if offset >= len(self._entries):
            return self._end_position
        return self._batches[offset].position_of(self._entries[offset].index)

    def get(self, first_index: int, last_index: int) -> tuple[int, list[EntryLike]] | None:
        """Return the log position of entry `first_index`, and the entries up to `last_index`.

        Return None if the first of these entries is not in the tail.
        """
        entries = self._entries
        if not entries or not 0 <= (start := first_index - entries[0].index) < len(entries):
            return None
        position = self._batches[start].position_of(first_index)
        return position, entries[start : start + last_index - first_index + 1]

    def raw(self, first_index: int, last_index: int) -> list[memoryview]:
        """Return the encoded entries in one buffer per batch, or none if the first is missing."""
        if not self._entries or (start := first_index - self._entries[0].index) < 0:
            return []
        parts = []
        for batch, run in groupby(self._batches[start : start + last_index - first_index + 1]):
            count = len(list(run))
            parts.append(batch.raw(first_index, first_index + count - 1))
            first_index += count
        return parts
