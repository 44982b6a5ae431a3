"""Reading a log's files and judging what is there: no function here changes anything.

Opening (`recovery`) and inspecting (`inspection`) share it, so that both come to the same verdict:
header blocks, walks over entries, and the rule for what may be removed (see `recovery`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing

from attrs import define, evolve, field, frozen

from dledger_py.runtime.progress import SILENT, ProgressReporter
from dledger_py.storage.files import File, FileSystem
from dledger_py.storage.formats import (
    EMPTY,
    ENTRY_HEADER_BYTES,
    HEADER_BLOCK_BYTES,
    KIND_CONFIG,
    Bad,
    Corrupt,
    End,
    SegmentHeader,
    Walk,
    Watermark,
    count_starts,
    decode_segment_header,
    decode_successor,
    decode_watermarks,
    segment_name,
    segment_starts,
    walk,
    watermark_offset,
)
from dledger_py.storage.sparse_index import SparseIndex
from dledger_py.storage.summaries import Summary, summarise

# Read at a time while scanning: large enough to hide a seek, small enough for the CPU's cache.
SCAN_BYTES = 1024 * 1024


@frozen
class SegmentFound:
    """A segment whose header could be read."""

    path: str
    header: SegmentHeader
    watermarks: list[Watermark]
    has_successor: bool
    start_marks: int  # readable copies: the log begins here, what came before was trimmed

    @property
    def start(self) -> int:
        return self.header.before.position


def read_header_block(file: File, start: int) -> SegmentFound:
    """The header block of the segment that its name says starts there. **Raises** Corrupt."""
    path = file.path
    block = read_at(file, HEADER_BLOCK_BYTES, 0)
    header = decode_segment_header(block, path)
    watermarks = decode_watermarks(block)
    if header.before.position != start:
        reason = f"header says start position {header.before.position}"
        raise Corrupt(path, 0, reason)
    if not watermarks:
        raise Corrupt(path, watermark_offset(0), "no durable watermark is readable")
    return SegmentFound(
        path, header, watermarks, decode_successor(block), count_starts(block, start)
    )


def newest_watermark(segments: Sequence[SegmentFound]) -> Watermark:
    """The one with the highest number: it says up to where the log is durable."""
    return max((w for s in segments for w in s.watermarks), key=lambda watermark: watermark.seq)


def find_segments(
    files: FileSystem, directory: str, names: Sequence[str]
) -> list[SegmentFound | Corrupt]:
    """The segments of a log, in order, without those before a start mark."""
    found: list[SegmentFound | Corrupt] = []
    starts = segment_starts(names)
    for start in reversed(starts):
        file = files.open(f"{directory}/{segment_name(start)}")
        try:
            segment = read_header_block(file, start)
        except Corrupt as error:
            found.append(error)
        else:
            found.append(segment)
            if segment.start_marks:
                break
        finally:
            file.close()
    return found[::-1]


@define(eq=False)
class LogScan:
    """What a scan of entries learns. `bad.at` is an offset in the file; `configurations` are the
    payloads of the CONFIG entries by index.
    """

    watermark: Watermark
    end: End = EMPTY
    bad: Bad | None = None
    sparse_index: SparseIndex = field(factory=SparseIndex)
    terms: list[tuple[int, int]] = field(factory=list)
    configurations: list[tuple[int, bytes]] = field(factory=list)

    def take_summary(self, summary: Summary) -> None:
        """Take a segment's summary in place of its entries."""
        first = (summary.before.index + 1, summary.before.position)
        self.sparse_index.extend(first, summary.index_entries)
        self.terms += (run for run in summary.terms if not self._goes_on(run))
        self.configurations += summary.configurations
        self.end = summary.end

    def _goes_on(self, run: tuple[int, int]) -> bool:
        return bool(self.terms) and self.terms[-1][1] == run[1]

    def summarise(self, before: End) -> Summary:
        """Summarise what was taken since the log ended at `before`."""
        return summarise(before, self.end, self.sparse_index, self.terms, self.configurations)

    def take(self, walked: Walk, view: memoryview, path: str, offset: int) -> None:
        entries, before = walked.entries, self.end
        self.end = walked.end
        if not entries:
            return
        starts = [entry[3] for entry in entries]
        for index, _term, kind, start, stop in entries:
            if kind == KIND_CONFIG:
                payload = bytes(view[start + ENTRY_HEADER_BYTES : stop])
                self.configurations.append((index, payload))
        self.sparse_index.note(before.index + 1, before.position, starts)
        if not self.terms or self.terms[-1][1] != walked.end.term:
            for index, term, _kind, _start, _stop in entries:
                if not self.terms or self.terms[-1][1] != term:
                    self.terms.append((index, term))
        if before.index < self.watermark.index <= walked.end.index:
            _index, term, _kind, start, stop = entries[self.watermark.index - before.index - 1]
            if (term, before.position + stop) != (self.watermark.term, self.watermark.position):
                reason = (
                    f"entry {self.watermark.index} of term {term} where the durable one has term "
                    f"{self.watermark.term}: an old version of these bytes is back"
                )
                raise Corrupt(path, offset + start, reason)


def survey_segment(
    file: File, start: int, survey: LogScan, buffer: memoryview, progress: ProgressReporter = SILENT
) -> None:
    """Walk all entries of a segment; `survey.bad` says what stopped the walk before the file's
    end.
    """
    for walked, view, offset, bad in walks(file, start, survey.end, buffer):
        survey.take(walked, view, file.path, offset)
        progress.advance(walked.at)
        if bad is not None:
            survey.bad = bad


def log_bytes(files: FileSystem, segments: Sequence[SegmentFound]) -> int:
    """About how many bytes of entries these consecutive segments hold."""
    if not segments:
        return 0
    with closing(files.open(segments[-1].path)) as last:
        return segments[-1].start - segments[0].start + max(0, last.size() - HEADER_BLOCK_BYTES)


def walks(
    file: File, start: int, end: End, buffer: memoryview
) -> Iterator[tuple[Walk, memoryview, int, Bad | None]]:
    """Walk a segment from `end` on, one buffer (reused) after the other: (entries, the buffer
    they are in, its offset in the file, what stops the walk before the file's end).
    """
    wanted = len(buffer)
    while True:
        offset = HEADER_BLOCK_BYTES + end.position - start
        if wanted > len(buffer):
            buffer = memoryview(bytearray(wanted))
        got = read_into(file, buffer[:wanted], offset)
        if not got:
            return
        walked = walk(buffer[:got], end)
        bad = walked.bad
        stopped = bad is not None and (not bad.needed or got < wanted)
        reported = evolve(bad, at=offset + bad.at) if bad is not None and stopped else None
        yield walked, buffer[:got], offset, reported
        if stopped:
            return
        end = walked.end
        wanted = max(SCAN_BYTES, bad.needed if bad is not None else 0)


def check_continues(segment: SegmentFound, end: End) -> None:
    """Check that this segment follows a log that ends there. **Raises** Corrupt."""
    before = segment.header.before
    if before.position != end.position:
        reason = (
            f"starts at position {before.position}, but the log before it ends at "
            f"{end.position}: a file is missing or too short"
        )
        raise Corrupt(segment.path, 0, reason)
    if before != end:
        raise Corrupt(segment.path, 0, f"continues {before}, but the log before it is {end}")


def check_end(
    last: SegmentFound, survey: LogScan, commit: int, unfinished_segment: int | None
) -> None:
    """Check that what follows the last good entry may be removed. **Raises** Corrupt if not.

    `unfinished_segment`: start of a last file that holds no entries and has no readable header.
    """
    offset = HEADER_BLOCK_BYTES + survey.end.position - last.start
    reason = survey.bad.reason if survey.bad else "the file ends"
    if last.has_successor:
        reason += ", but it is marked as followed by another file: that one is lost"
        raise Corrupt(last.path, offset, reason)
    if survey.end.position < survey.watermark.position:
        reason += (
            f", but everything up to position {survey.watermark.position} (entry "
            f"{survey.watermark.index}) was durable once"
        )
        raise Corrupt(last.path, offset, reason)
    if survey.end.index < commit:
        reason += f", but entries up to {commit} were committed"
        raise Corrupt(last.path, offset, reason)
    if unfinished_segment is not None and survey.end.position != unfinished_segment:
        reason += f", but the next file was begun at position {unfinished_segment}"
        raise Corrupt(last.path, offset, reason)


def has_no_entry(file: File) -> bool:
    """Whether only zeros follow the header block."""
    return is_zero(file, HEADER_BLOCK_BYTES)


def missing_predecessor(path: str) -> Corrupt:
    """The error for a log's only file that does not begin the log."""
    reason = "the header is damaged or was never written, and no file comes before it"
    return Corrupt(path, 0, reason)


def is_zero(file: File, offset: int) -> bool:
    while content := read_at(file, SCAN_BYTES, offset):
        if content.count(0) != len(content):
            return False
        offset += len(content)
    return True


def read_at(file: File, size: int, offset: int) -> bytes:
    try:
        return file.pread(size, offset)
    except OSError as error:
        raise Corrupt(file.path, offset, f"the disk cannot read it: {error}") from error


def read_into(file: File, buffer: memoryview, offset: int) -> int:
    try:
        return file.pread_into(buffer, offset)
    except OSError as error:
        raise Corrupt(file.path, offset, f"the disk cannot read it: {error}") from error
