"""The writer's half of a log: what is written in which order, and why that survives a crash.

One group costs ``pwrite(entries) · pwrite(watermark slot) · fdatasync``. The durable watermark says
what was synced *before* this group (`formats.Watermark`), so it is true whichever part of the three
reaches the disk. What a crash leaves, step by step:

*Append.* Nothing of the group, any sectors of it, or all of it. The writer has not reported the
group as durable, and the newest readable watermark covers at most the group before: recovery
removes the torn tail.

*Roll.* The full segment is synced. Then the next one is created, with a header whose watermarks say
exactly that; header and directory are synced before the first entry goes in. A crash in between
leaves a last file without entries (perhaps without a readable header): recovery removes it. So a
gap between files never comes from a crash. Last, still before the first entry, the full segment is
marked as having a successor, and synced: a marked last file has lost one.

*Truncate* to position P, below the watermark:

1. write a watermark lowered to P to the segment that contains P; fdatasync. Crash before it is
   durable: old watermark, old entries, all intact. After: the watermark is lower than the truth,
   the entries are still intact.
2. remove later segments, the last one first: erase the mark of the segment before it, sync, remove
   the file, sync the directory. So the files left have no gap, and the last one never says that
   another is missing. Crash: some of the old suffix is left; it is whole.
3. truncate the file to P; lower the other watermark slot too; fsync. Crash: the old suffix of this
   file is there or is not.
4. only then may new entries be written from P on. If the watermark still stood above P, a torn
   write of these would look like damage of durable entries. If the old bytes were still there, a
   crash could bring them back behind new ones.

In steps 1 to 3 recovery may return the old suffix, wholly or in part. That is right: the truncation
has not been reported yet.

A failed write or sync leaves `broken` set and is never tried again: after a failed fsync the kernel
may drop the pages and report success next time.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence

from attrs import define, field

from dledger_py.storage.batch import Batch
from dledger_py.storage.files import File, FileSystem
from dledger_py.storage.formats import (
    HEADER_BLOCK_BYTES,
    NO_SUCCESSOR,
    SUCCESSOR_OFFSET,
    End,
    Identity,
    LogFailed,
    SegmentHeader,
    Watermark,
    encode_header_block,
    encode_successor,
    encode_watermark,
    peek_place,
    segment_name,
    watermark_offset,
)
from dledger_py.storage.retention import mark_start, remove_trimmed
from dledger_py.storage.segment import Segments
from dledger_py.storage.start_configuration import (
    remove_start_configurations,
    write_start_configuration,
)
from dledger_py.storage.summaries import remove_summaries


@define(eq=False)
class Appender:
    """Owns the active segment. Only the writer calls its methods. `end`, `durable` and `watermark`
    are replaced whole, so other threads may read them.
    """

    _files: FileSystem
    _segments: Segments
    _identity: Identity
    _segment_size_bytes: int
    _file: File
    end: End  # written
    durable: End  # synced
    watermark: Watermark  # the newest slot
    broken: bool = field(default=False, init=False)
    full_position: int = field(init=False)
    """An entry that starts here or later belongs to the next segment. So the last entry of a
    segment may overshoot its size."""
    _file_shift: int = field(init=False)  # from a log position to the offset in the active segment

    def __attrs_post_init__(self) -> None:
        self._use_last_segment()

    def __enter__(self) -> None:
        """Every change to the files happens inside `with appender`. **Raises** LogFailed."""
        if self.broken:
            raise LogFailed(f"{self._segments.directory}: an earlier write or sync failed")

    def __exit__(self, kind: type[BaseException] | None, *_details: object) -> None:
        """Any exception leaves the files in an unknown state: never write again."""
        if kind is not None:
            self.broken = True

    def append(self, batches: Sequence[Batch]) -> list[tuple[End, End]]:
        """Write batches in one piece (one per segment), and the watermark of what was synced
        before.

        Returns the ends of the log before and behind each segment that became full.
        """
        full: list[tuple[End, End]] = []
        parts: list[bytes | memoryview] = []
        end = self.end
        for batch in batches:
            assert batch.before.position == end.position
            assert batch.before.crc == end.crc
            end = batch.end
            done = 0
            while batch.starts[-1] >= (left := self.full_position - batch.before.position):
                split = bisect_left(batch.starts, left, done)
                before = _end_before(batch, split)
                parts.append(memoryview(batch.data)[batch.starts[done] : batch.starts[split]])
                self._put(parts, before)
                full.append((self._segments.last, before))
                self._roll()
                parts, done = [], split
            parts.append(memoryview(batch.data)[batch.starts[done] :] if done else batch.data)
        self._put(parts, end)
        self._advance_watermark()
        return full

    def sync(self) -> None:
        """All that was written is durable on return."""
        end = self.end
        self._file.fdatasync()
        self.durable = end

    def persist_watermark(self) -> None:
        """Record all that is durable as durable; no-op if that is recorded already."""
        if self._advance_watermark():
            self._file.fdatasync()

    def truncate(self, end: End) -> None:
        """The log ends at `end`, durably; see the module for each step."""
        assert end.position <= self.end.position
        lowered = end if end.position < self.durable.position else self.durable
        self._enter_segment_of(end.position)
        self._write_slot(lowered)
        self._file.fdatasync()
        while self._segments.last.position > end.position:
            self._remove_last_segment()
        self._use_last_segment()
        self._file.truncate(end.position + self._file_shift)
        self._write_slot(lowered)
        self._file.fsync()
        self.end = end
        self.durable = lowered

    def trim(self, before: End, configuration: tuple[int, bytes]) -> None:
        """The log begins behind `before`, where a segment does, durably; see `retention` and
        `start_configuration`.

        Readers must not be sent to entries in the removed segments any more.
        """
        segments = self._segments
        index, payload = configuration
        write_start_configuration(self._files, segments.directory, index, payload)
        mark_start(self._files, segments.path(before.position), before)
        paths, starts = [], []
        while segments.first.position < before.position:
            starts.append(segments.first.position)
            paths.append(segments.remove_first())
        remove_summaries(self._files, segments.directory, starts)
        remove_start_configurations(self._files, segments.directory, below=index)
        remove_trimmed(self._files, segments.directory, paths)

    def close(self) -> None:
        self._file.close()

    def _use_last_segment(self) -> None:
        start = self._segments.last.position
        self.full_position = start + self._segment_size_bytes
        self._file_shift = HEADER_BLOCK_BYTES - start

    def _put(self, parts: list[bytes | memoryview], end: End) -> None:
        size = end.position - self.end.position
        if not size:
            return
        content = parts[0] if len(parts) == 1 else b"".join(parts)
        assert len(content) == size
        self._file.pwrite(content, self.end.position + self._file_shift)
        self.end = end

    def _roll(self) -> None:
        self.sync()
        watermark = Watermark(
            self.watermark.seq + 1, self.end.position, self.end.index, self.end.term
        )
        file = create_segment(
            self._files, self._segments.directory, self._identity, self.end, watermark
        )
        self.watermark = Watermark(
            watermark.seq + 1, watermark.position, watermark.index, watermark.term
        )
        self._file.pwrite(encode_successor(self.end), SUCCESSOR_OFFSET)
        self._file.fdatasync()
        self._file.close()
        self._file = file
        self._segments.add(self.end)
        self._use_last_segment()

    def _remove_last_segment(self) -> None:
        segments = self._segments
        start_before = segments.start_before_last()
        mark_successor(self._files, segments.path(start_before), NO_SUCCESSOR)
        remove_summaries(self._files, segments.directory, [start_before])
        path = segments.path(segments.last.position)
        segments.remove_last()
        self._files.remove(path)
        self._files.fsync_directory(segments.directory)

    def _enter_segment_of(self, position: int) -> None:
        start = self._segments.start_of(position)
        if start != self._segments.last.position:
            self._file.close()
            self._file = self._files.open(self._segments.path(start), write=True)

    def _advance_watermark(self) -> bool:
        if self.durable.position <= self.watermark.position:
            return False
        self._write_slot(self.durable)
        return True

    def _write_slot(self, durable: End) -> None:
        watermark = Watermark(self.watermark.seq + 1, durable.position, durable.index, durable.term)
        self._file.pwrite(encode_watermark(watermark), watermark_offset(watermark.seq))
        self.watermark = watermark


def create_segment(
    files: FileSystem, directory: str, identity: Identity, before: End, watermark: Watermark
) -> File:
    """A new segment that continues `before`, open for writing; durable, its name too.

    Uses up the watermark numbers `watermark.seq` and `watermark.seq + 1`.
    """
    file = files.create(f"{directory}/{segment_name(before.position)}")
    file.pwrite(encode_header_block(SegmentHeader(identity=identity, before=before), watermark), 0)
    file.fsync()
    files.fsync_directory(directory)
    return file


def mark_successor(files: FileSystem, path: str, mark: bytes) -> None:
    """Set or erase the mark of a segment; durable on return."""
    file = files.open(path, write=True)
    try:
        file.pwrite(mark, SUCCESSOR_OFFSET)
        file.fdatasync()
    finally:
        file.close()


def _end_before(batch: Batch, entry: int) -> End:
    """The end of the log just before the batch's entry number `entry`."""
    if not entry:
        return batch.before
    index, position, crc = peek_place(batch.data, batch.starts[entry])
    run = bisect_right(batch.terms, (index - 1, 2**64)) - 1
    return End(index - 1, batch.terms[run][1], position, crc)
