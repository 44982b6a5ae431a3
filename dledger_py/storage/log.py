"""The log as its owner sees it: encode on the loop thread, write one batch at a time, read
anywhere.

Threads:

* *loop thread*: `encode`, `accept_encoded`, `accept_verified`, `truncate` and every attribute. No
  I/O (but see `truncate`).
* *the writer*: `fits`, `write`, `persist_watermark`, `trim_before`, `close`. The owner lets one
  thread at a time be the writer. Only the writer changes files.
* *any thread*: `read`, `read_run`, `read_bytes`, `scrub`.

The writer must carry out batches and truncations in the order in which they were made.

See also: file changes and their order (`appender`, `retention`), opening (`recovery`), bytes
(`formats`).
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence

from attrs import frozen

from dledger_py.storage import batch as batches_of
from dledger_py.storage.appender import Appender
from dledger_py.storage.batch import Batch, Run, StoredEntry, stored_entries
from dledger_py.storage.files import FileSystem, Lock
from dledger_py.storage.formats import (
    ENTRY_HEADER_BYTES,
    Corrupt,
    End,
    EntryLike,
    Walk,
    WalkedEntry,
    peek_place,
    walk,
)
from dledger_py.storage.segment import Segments
from dledger_py.storage.sparse_index import INDEX_INTERVAL_BYTES, SparseIndex
from dledger_py.storage.summaries import summarise, write_summary


@frozen
class Truncation:
    """The result of `Log.truncate`, which a `Log.write` has to carry out: the log ends here."""

    end: End


@frozen(kw_only=True)
class LogStatistics:
    """A snapshot for metrics; positions in bytes."""

    first_index: int
    last_index: int
    first_position: int
    end_position: int
    written_position: int
    durable_position: int
    watermark_position: int
    segments: int
    index_entries: int
    open_read_files: int


@frozen(kw_only=True)
class Scrubbed:
    """What a slice of scrubbing has verified. The next one begins at `stop_position`; if this one
    has reached the end of the written log, at the log's first position again.
    """

    start_position: int
    stop_position: int
    at_end: bool


class Log:
    """One member's log. Made by `recovery.recover`."""

    def __init__(
        self,
        files: FileSystem,
        *,
        appender: Appender,
        segments: Segments,
        sparse_index: SparseIndex,
        terms: Sequence[tuple[int, int]],
        configurations: Sequence[tuple[int, bytes]],
        start: End,
        lock: Lock,
    ) -> None:
        self._files = files
        self._appender = appender
        self._segments = segments
        self._directory_lock = lock
        # Loop thread only.
        self._end = appender.end
        self._terms = list(terms)  # may still begin before first_index: see `terms`
        self._configurations = list(configurations)
        self._unwritten: deque[Batch] = deque()
        # Shared, under the lock. A truncation applies to readers at once and to the files later.
        # While files lag behind (asked > done), nothing above the lowest truncation is readable.
        self._lock = threading.Lock()
        self._sparse_index = sparse_index
        self._start = start
        self._truncations_asked = 0
        self._truncations_done = 0
        self._ceiling: int | None = None

    # -- where the log ends

    @property
    def first_index(self) -> int:
        """The first entry kept (last_index + 1 if there is none). Any thread."""
        return self._start.index + 1

    @property
    def first_position(self) -> int:
        """The position of the first byte kept. Any thread."""
        return self._start.position

    @property
    def start(self) -> End:
        """What the first entry kept continues: the last entry trimmed, EMPTY if none ever was.

        `start.term` is raft's `previous_term`. Any thread.
        """
        return self._start

    @property
    def boundaries(self) -> tuple[End, ...]:
        """Where the log could begin after a trim: for each file but the first, the entry before it.
        Any thread."""
        return self._segments.boundaries()

    @property
    def last_index(self) -> int:
        """The last entry encoded (0: none ever)."""
        return self._end.index

    @property
    def last_term(self) -> int:
        return self._end.term

    @property
    def last_crc(self) -> int:
        return self._end.crc

    @property
    def end_position(self) -> int:
        """Just behind the last entry encoded."""
        return self._end.position

    @property
    def terms(self) -> tuple[tuple[int, int], ...]:
        """(first index, term) of each run of equal terms, for raft's LogView. Loop thread."""
        first = self.first_index
        while len(self._terms) > 1 and self._terms[1][0] <= first:
            del self._terms[0]
        if self._terms and self._terms[0][0] < first:
            if self._end.index < first:
                self._terms.clear()
            else:
                self._terms[0] = (first, self._terms[0][1])
        return tuple(self._terms)

    def term_at(self, index: int) -> int:
        """The term of an entry from first_index - 1 to last_index: for raft's check of the entry
        before. Loop thread. **Raises** LookupError."""
        start = self._start
        if index == start.index:
            return start.term
        if not start.index < index <= self._end.index:
            raise self._unknown(index)
        return self._terms[bisect_right(self._terms, index, key=lambda run: run[0]) - 1][1]

    @property
    def durable_position(self) -> int:
        """Everything below was synced. Any thread."""
        return self._appender.durable.position

    @property
    def durable_index(self) -> int:
        """The last entry that was synced. The commit hint saved must not exceed it. Any thread."""
        return self._appender.durable.index

    @property
    def readable_position(self) -> int:
        """Everything below can be read: it is in the files, and no truncation of it is due. Any
        thread.
        """
        with self._lock:
            return self._readable()

    def statistics(self) -> LogStatistics:
        """Any thread."""
        return LogStatistics(
            first_index=self.first_index,
            last_index=self._end.index,
            first_position=self.first_position,
            end_position=self._end.position,
            written_position=self._appender.end.position,
            durable_position=self._appender.durable.position,
            watermark_position=self._appender.watermark.position,
            segments=self._segments.count(),
            index_entries=len(self._sparse_index),
            open_read_files=self._segments.open_count(),
        )

    # -- loop thread

    def encode(self, entries: Sequence[EntryLike]) -> Batch:
        """Give entries (indexes from `last_index` + 1 on) their place and bytes. No I/O.

        The log ends behind them at once; they are on disk only after `write`.
        """
        return self._extend(batches_of.encode(self._end, entries))

    def accept_encoded(self, raw: bytes | bytearray | memoryview) -> Batch:
        """Accept entries as another member's log holds them, if they continue this one. No I/O.

        Copies only what is not `bytes`. **Raises** BadBatch (a ValueError); the log is unchanged
        then.
        """
        return self._extend(batches_of.accept_encoded(self._end, raw))

    def accept_verified(self, entries: Sequence[EntryLike], raw: bytes) -> Batch:
        """The same for entries that `formats.walk` has found in `raw`, without a second CRC."""
        return self._extend(batches_of.of_verified(self._end, entries, raw))

    def _extend(self, batch: Batch) -> Batch:
        with self._lock:
            if batch.end.position > self._sparse_index.due_position:
                self._sparse_index.note(batch.first_index, batch.start_position, batch.starts)
        for run in batch.terms:
            if not self._terms or self._terms[-1][1] != run[1]:
                self._terms.append(run)
        self._configurations += batch.configurations
        self._end = batch.end
        if self._truncations_asked == self._truncations_done:
            written = self._appender.end.position
            while self._unwritten and self._unwritten[0].end.position <= written:
                self._unwritten.popleft()
        self._unwritten.append(batch)
        return batch

    def truncate(self, first_index: int) -> Truncation | None:
        """Remove entry `first_index` and all after it: readers see that at once, the files after
        the next `write`, which takes the result.

        None when there is nothing to remove. **Blocks**: for one small read when the entry is not
        in a batch still being written; truncations are rare (a follower removes what an old leader
        sent). **Raises** LookupError for an entry that is not in the log; Corrupt.
        """
        if first_index == self._end.index + 1:
            return None
        end = self._end_before(first_index)
        with self._lock:
            assert end.position >= self._start.position
            self._truncations_asked += 1
            self._ceiling = (
                end.position if self._ceiling is None else min(self._ceiling, end.position)
            )
            self._sparse_index.truncate(end.position)
        while self._terms and self._terms[-1][0] >= first_index:
            self._terms.pop()
        while self._configurations and self._configurations[-1][0] >= first_index:
            self._configurations.pop()
        while self._unwritten and self._unwritten[-1].start_position >= end.position:
            self._unwritten.pop()
        self._end = end
        return Truncation(end)

    def _end_before(self, index: int) -> End:
        start = self._start
        if not start.index < index <= self._end.index:
            raise self._unknown(index)
        if index == start.index + 1:
            return start
        term = self.term_at(index - 1)
        # From the newest: where a truncation made two batches overlap, it has the right entries.
        for batch in reversed(self._unwritten):
            if batch.first_index <= index <= batch.last_index:
                at = batch.position_of(index) - batch.start_position
                _index, position, crc = peek_place(batch.data, at)
                return End(index - 1, term, position, crc)
        (entry,) = self.read(index, 1)
        _index, position, crc = peek_place(entry.raw)
        return End(index - 1, term, position, crc)

    def _unknown(self, index: int) -> LookupError:
        return LookupError(f"entry {index}: only {self.first_index} to {self._end.index} exist")

    # -- the writer

    def write(
        self, batches: Sequence[Batch], truncation: Truncation | None = None, *, sync: bool = True
    ) -> None:
        """Truncate if asked, then append the batches. The writer's.

        Exactly one `write` carries out each Truncation, in order, before the batches encoded after
        it. ``write([], sync=True)`` makes earlier unsynced writes durable.

        **Blocks**: one pwrite of the joined batches, one of a watermark, one fdatasync; more when a
        segment is full (which also gets its summary) or the log is truncated. **Durability**: with
        sync, all that was ever written is on disk on return; a truncation always is. **Raises**
        OSError as it came from the disk, and LogFailed from then on: stop the process.
        """
        with self._appender:
            if truncation is not None:
                self._perform(truncation)
            for before, end in self._appender.append(batches) if batches else ():
                self._summarise(before, end)
            if sync:
                self._appender.sync()

    def sync(self) -> None:
        """Make what was written before this call durable. The writer's; meanwhile another thread
        may `write` batches that `fit`, without a sync. **Blocks**. **Raises** as `write`.
        """
        with self._appender:
            self._appender.sync()

    def fits(self, batch: Batch) -> bool:
        """Whether `write` of this batch, and of others encoded before it, will create no file. Call
        it while no thread writes.
        """
        return batch.before.position + batch.starts[-1] < self._appender.full_position

    def _perform(self, truncation: Truncation) -> None:
        self._appender.truncate(truncation.end)
        with self._lock:
            self._truncations_done += 1
            assert self._truncations_done <= self._truncations_asked
            if self._truncations_done == self._truncations_asked:
                self._ceiling = None

    def _summarise(self, before: End, end: End) -> None:
        """A segment is full. Skipped while a truncation is due: the index in memory is shorter than
        the segment by then.
        """
        with self._lock:
            if self._truncations_asked != self._truncations_done:
                return
            summary = summarise(
                before, end, self._sparse_index, tuple(self._terms), tuple(self._configurations)
            )
        write_summary(self._files, self._segments.directory, summary)

    def persist_watermark(self) -> None:
        """Record that all that was written is durable (syncing it first). The writer's; after 100
        ms of silence.

        Without it, recovery would take corruption in the last write before a crash for a torn
        write. No-op when everything is recorded already. **Raises** as `write`.
        """
        with self._appender:
            if self._appender.durable.position != self._appender.end.position:
                self._appender.sync()
            self._appender.persist_watermark()

    def trim_before(self, index: int, configuration: tuple[int, bytes]) -> int:
        """Remove the oldest segments that end before entry `index`, and return the new first index.

        Only whole segments go, and never the active one: entries before `index` may stay. Entries
        below it must be committed, so that no truncation ever reaches them (asserted against those
        asked for). Readers that come too late get a LookupError; those in the middle of a file
        finish. `configuration` is the index and payload of one that is committed: the latest before
        `index`, or a later one.

        The writer's. **Blocks**: syncs of a small file, a header, and the directory, twice; freeing
        the space of a large file may take the file system a while. **Durability**: on disk on
        return; a crash before leaves it done or not done. **Raises** OSError, and LogFailed from
        then on: stop the process.
        """
        assert index <= self._appender.end.index + 1
        with self._appender:
            before = self._segments.floor(index)
            if before.position > self._start.position:
                with self._lock:
                    assert self._ceiling is None or before.position <= self._ceiling
                    self._start = before
                    self._sparse_index.trim(before.index + 1, before.position)
                self._appender.trim(before, configuration)
        return self.first_index

    def close(self) -> None:
        """Persist the watermark (unless the log failed), close all files, release the directory."""
        try:
            if not self._appender.broken:
                self.persist_watermark()
        finally:
            self._appender.close()
            self._segments.close()
            self._directory_lock.release()

    # -- any thread

    def read(self, first_index: int, max_bytes: int) -> tuple[StoredEntry, ...]:
        """Entries from `first_index` on, CRC-checked, as many as fit into max_bytes, at least one.

        Stops where the written part of the log ends: entries that are encoded and not written are
        not here yet, and the result is empty then. Any thread. **Blocks**. **Raises** LookupError
        outside of the log, Corrupt.
        """
        run = self.read_run(first_index, max_bytes)
        return stored_entries(memoryview(run.data), run.entries, run.position)

    def read_run(self, first_index: int, max_bytes: int) -> Run:
        """The same in one piece, for callers that go through many small entries."""
        while True:
            with self._lock:
                if not self.first_index <= first_index <= self._end.index:
                    raise self._unknown(first_index)
                truncations, start = self._truncations_asked, self._start
                limit = self._readable()
                floor = self._sparse_index.floor(first_index)
            try:
                return self._read(floor, first_index, max_bytes, limit)
            except (Corrupt, FileNotFoundError):
                # A truncation may have changed these bytes meanwhile, or a trim removed the files:
                # then read again. Otherwise the error is real.
                if truncations == self._truncations_asked and start is self._start:
                    raise

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        """`length` raw log bytes from `position` on, unchecked; the bytearray is the caller's.

        `nowait`: never waits for the disk; raises BlockingIOError when the bytes are not in the
        page cache (or the file system does not say) -- then ask again without it in a thread. Any
        thread. **Raises** LookupError when the range is not within the written log, or was trimmed;
        Corrupt when the files end before it does.
        """
        with self._lock:
            start, limit = self._start, self._readable()
        if position < start.position or length < 0 or position + length > limit:
            raise self._out_of_range(position, length, limit)
        buffer = bytearray(length)
        try:
            got = self._segments.read_into(memoryview(buffer), position, nowait=nowait)
            if got < length:
                raise self._corrupt(position + got, "file ends before the log does")
        except FileNotFoundError:
            if position >= self._start.position:
                raise
            raise self._out_of_range(position, length, limit) from None
        return buffer

    def _out_of_range(self, position: int, length: int, limit: int) -> LookupError:
        return LookupError(
            f"bytes {position} to {position + length}: only {self.first_position} (entry "
            f"{self.first_index}) to {limit} are kept"
        )

    def scrub(self, from_position: int, max_bytes: int) -> Scrubbed:
        """Verify the entries from about `from_position` on again, `max_bytes` of them at a time.

        A background task uses it to find corruption in old entries while other members still have
        them; the caller decides how fast. Any position will do (0 to begin with): trimmed entries
        are skipped, and the middle of an entry counts as its start. At least one entry is read, so
        memory is bounded by `max_bytes` and the largest entry. What the page cache holds is
        verified there, not on the disk.

        Any thread. **Blocks**. **Raises** Corrupt, with the place; OSError.
        """
        while True:
            with self._lock:
                truncations, start, limit = self._truncations_asked, self._start, self._readable()
                position = max(from_position, start.position)
                if position >= limit:
                    return Scrubbed(start_position=limit, stop_position=limit, at_end=True)
                floor = self._sparse_index.floor_position(position)
            try:
                stop = self._scrub(floor, position, max_bytes, limit)
            except (Corrupt, FileNotFoundError):
                if truncations == self._truncations_asked and start is self._start:  # as in `read`
                    raise
            else:
                return Scrubbed(start_position=position, stop_position=stop, at_end=stop == limit)

    def _scrub(self, floor: tuple[int, int], position: int, max_bytes: int, limit: int) -> int:
        index, start = floor
        wanted = position - start + max(1, max_bytes)
        while True:
            found = self._walk(index, start, min(wanted, limit - start), limit)[1]
            if found.end.position > position:
                return found.end.position
            assert found.bad is not None  # the entry at `position` did not fit
            wanted = found.at + found.bad.needed

    def _readable(self) -> int:
        written = self._appender.end.position
        return written if self._ceiling is None else min(written, self._ceiling)

    def _read(self, floor: tuple[int, int], first_index: int, max_bytes: int, limit: int) -> Run:
        index, start = floor
        wanted = max_bytes if index == first_index else INDEX_INTERVAL_BYTES + max_bytes
        while start < limit:
            data, found = self._walk(index, start, min(wanted, limit - start), limit)
            needed = found.bad.needed if found.bad is not None else 0
            if found.end.index >= first_index or not needed:
                skipped = found.entries[first_index - index :]
                return Run(data=data, position=start, entries=_fitting(skipped, max_bytes))
            wanted = max(found.at + needed, wanted + INDEX_INTERVAL_BYTES)
        return Run(data=bytearray(), position=start, entries=())

    def _walk(self, index: int, start: int, size: int, limit: int) -> tuple[bytearray, Walk]:
        """Read and verify from an entry on; stops before one that needs more bytes."""
        data = bytearray(size)
        buffer = memoryview(data)
        got = self._segments.read_into(buffer, start)
        if got < size:
            raise self._corrupt(start + got, "file ends before the log does")
        found = _walk_from(buffer, index, start)
        if found.bad is not None and (not found.bad.needed or size == limit - start):
            raise self._corrupt(start + found.bad.at, found.bad.reason)
        return data, found

    def _corrupt(self, position: int, reason: str) -> Corrupt:
        file, offset = self._segments.locate(position)
        return Corrupt(file, offset, f"{reason} (log position {position})")


def _walk_from(buffer: memoryview, index: int, position: int) -> Walk:
    """Walk from an indexed entry: the crc before it is taken from that entry."""
    if len(buffer) < ENTRY_HEADER_BYTES:
        return walk(buffer, End(index - 1, 0, position, 0))
    _index, _position, crc = peek_place(buffer)
    return walk(buffer, End(index - 1, 0, position, crc))


def _fitting(entries: Sequence[WalkedEntry], max_bytes: int) -> Sequence[WalkedEntry]:
    """As many of the first entries as fit, at least one."""
    if not entries:
        return entries
    first_start = entries[0][3]
    count = bisect_right(entries, max_bytes, key=lambda entry: entry[4] - first_start)
    return entries[: max(1, count)]
