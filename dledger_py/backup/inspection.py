"""Inspects a stopped member's directory and explains any damage that it finds.

Inspection changes nothing, and reaches the same conclusion as the next startup (`recovery`),
because both use `scan`. A problem is reported as damage if it would make startup fail, and as a
torn tail if startup would remove the affected bytes. Startup stops at the first sign of damage.
`inspect` continues with the following segments, using each segment's header as the starting point,
so that an operator can see the full extent of the damage.

Memory use is bounded by one read buffer, plus one summary and a few findings per segment.

See also: `dledger_py.cli.log.inspection` displays the results.
"""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from enum import Enum

from attrs import define, field, frozen

from dledger_py.archive.chunk_format import CorruptChunk
from dledger_py.archive.folder import MISSING_NAME, ArchiveFolder
from dledger_py.runtime.progress import SILENT, ProgressReporter
from dledger_py.storage.files import File, FileSystem
from dledger_py.storage.formats import (
    ADVICE_UPGRADE,
    EMPTY,
    ENTRY_HEADER_BYTES,
    HARD_COPIES,
    HARD_FILE_BYTES,
    INITIAL_HARD_STATE,
    START_OFFSETS,
    SUCCESSOR_OFFSET,
    WATERMARK_OFFSETS,
    Corrupt,
    End,
    HardRecord,
    HardState,
    Identity,
    WalkError,
    Watermark,
    count_hard_copies,
    entry_crc,
    segment_name,
    segment_start,
)
from dledger_py.storage.hard_state import HARD_STATE_NAME, read_hard_state
from dledger_py.storage.recovery import LOCK_NAME
from dledger_py.storage.scan import (
    SCAN_BYTES,
    LogScan,
    ScannedSegment,
    check_continues,
    check_end,
    find_segments,
    has_no_entry,
    log_bytes,
    missing_predecessor,
    newest_watermark,
    read_at,
    read_tail,
    scan_segment,
    walk_segment,
)


class NoLog(Exception):
    """The directory does not exist or contains no log."""


class Severity(Enum):
    NOTE = "note"  # The next startup fixes this without losing data.
    TORN = "torn tail"  # The next startup removes these unacknowledged bytes.
    DAMAGE = "damage"  # The next startup fails.


@frozen(kw_only=True)
class Finding:
    """A problem found in a directory. `index` is the first affected entry, if there is one."""

    severity: Severity
    file: str
    offset: int
    index: int | None
    reason: str
    meaning: str
    advice: str


@frozen(kw_only=True)
class SegmentSummary:
    """A summary of one segment file. Entries after the first damaged one are not included."""

    file: str
    size_bytes: int
    start_position: int
    end_position: int
    first_index: int
    last_index: int
    first_term: int
    last_term: int
    watermark_position: int | None
    followed: bool
    starts_log: bool
    findings: tuple[Finding, ...]

    @property
    def entries(self) -> int:
        return self.last_index - self.first_index + 1


@frozen(kw_only=True)
class Inspection:
    """The result of an inspection. Findings about the hard state and whole files come first."""

    directory: str
    identity: Identity | None
    hard_state: HardState | None
    segments: tuple[SegmentSummary, ...]
    findings: tuple[Finding, ...]
    configuration: bytes | None
    """The payload of the last readable CONFIG entry."""
    terms: tuple[tuple[int, int], ...] = ()
    """The first known index and the number of each term, starting with the last trimmed entry."""

    @property
    def sound(self) -> bool:
        """Whether the next startup will accept the directory."""
        return not any(finding.severity is Severity.DAMAGE for finding in self.findings)

    @property
    def first_damage(self) -> Finding | None:
        damage = (finding for finding in self.findings if finding.severity is Severity.DAMAGE)
        return next(damage, None)

    @property
    def torn_tail(self) -> Finding | None:
        torn = (finding for finding in self.findings if finding.severity is Severity.TORN)
        return next(torn, None)


@frozen(kw_only=True)
class DumpedEntry:
    """One verified entry. `preview` is the start of its payload."""

    index: int
    term: int
    kind: int
    position: int
    size_bytes: int
    crc: int
    preview: bytes


def inspect(files: FileSystem, directory: str, progress: ProgressReporter = SILENT) -> Inspection:
    """Check everything in a stopped member's directory, without changing it.

    **Blocks** while it reads the whole log once. **Raises** NoLog if there is no log,
    DirectoryInUse if a process has the directory open, and OSError if I/O fails.
    """
    with _locked_directory(files, directory) as names:
        return _Inspector(files, directory, names, progress).run()


def inspect_archive(
    files: FileSystem, directory: str, progress: ProgressReporter = SILENT
) -> tuple[str, ...]:
    """Check a stopped member's archive, and describe each file that is damaged or missing.

    Such a file does not prevent the member from starting. **Raises** the same errors as `inspect`.
    """
    with _locked_directory(files, directory):
        folder = ArchiveFolder.of(files, directory)
        names = folder.names()
        missing = sorted(set(folder.read_lines(MISSING_NAME)).difference(names))
        damage = [f"{folder.path(name)} is missing" for name in missing]
        if names:
            progress.begin("verifying the archive", folder.size_bytes(names))
        for name in names:
            try:
                folder.verify(name)
            except CorruptChunk as error:
                damage.append(str(error))
            progress.advance(folder.size_bytes([name]))
        return tuple(damage)


def dump(
    files: FileSystem, directory: str, first_index: int = 1, *, preview_bytes: int = 0
) -> Iterator[DumpedEntry]:
    """Yield the verified entries of a stopped member, from `first_index` to the end of the log.

    **Raises** Corrupt at the first unreadable entry. Use `inspect` to find out whether the cause is
    damage or a torn tail. This function also raises the same errors as `inspect`.
    """
    with _locked_directory(files, directory) as names:
        segments = find_segments(files, directory, names)
        before: End | None = None
        for at, segment in enumerate(segments):
            next_segment = segments[at + 1] if at + 1 < len(segments) else None
            if isinstance(segment, Corrupt):
                if next_segment is None and _may_be_unfinished(files, segment):
                    return
                raise segment
            if (
                isinstance(next_segment, ScannedSegment)
                and next_segment.header.before.index < first_index
            ):
                continue
            if before is not None:
                check_continues(segment, before)
            before = segment.header.before
            with closing(files.open(segment.path)) as file:
                for entry, end in _entries(file, segment, preview_bytes):
                    before = end
                    if entry.index >= first_index:
                        yield entry


def list_existing(files: FileSystem, directory: str) -> list[str]:
    """Return the names in a directory. **Raises** NoLog if it does not exist."""
    try:
        return files.list(directory)
    except (FileNotFoundError, NotADirectoryError) as error:
        raise NoLog(f"directory {directory} does not exist") from error


@contextmanager
def _locked_directory(files: FileSystem, directory: str) -> Iterator[list[str]]:
    """Lock the directory against other processes, and yield the names in it."""
    names = list_existing(files, directory)
    if HARD_STATE_NAME not in names and not any(segment_start(name) is not None for name in names):
        raise NoLog(
            f"directory {directory} contains no log (neither {HARD_STATE_NAME} nor "
            f"{segment_name(0)} exists)"
        )
    with ExitStack() as cleanup:
        if LOCK_NAME in names:  # Without a lock file, no process has used the directory.
            cleanup.callback(files.lock(f"{directory}/{LOCK_NAME}").release)
            names = files.list(directory)
        yield names


def _entries(
    file: File, segment: ScannedSegment, preview_bytes: int
) -> Iterator[tuple[DumpedEntry, End]]:
    end = segment.header.before
    for walk_result, view, _offset, bad in walk_segment(file, segment.start, end):
        position = end.position
        for index, term, kind, start, stop in walk_result.entries:
            crc = entry_crc(view[start:stop])
            body = start + ENTRY_HEADER_BYTES
            entry = DumpedEntry(
                index=index,
                term=term,
                kind=kind,
                position=position + start,
                size_bytes=stop - body,
                crc=crc,
                preview=bytes(view[body : min(stop, body + preview_bytes)]),
            )
            yield entry, End(index, term, position + stop, crc)
        end = walk_result.end
        if bad is not None and read_tail(file, segment.start, bad.at).stop > bad.at:
            raise Corrupt(
                file.path, bad.at, bad.reason, "Run `dledger log verify` for an explanation"
            )


def _may_be_unfinished(files: FileSystem, damage: Corrupt) -> bool:
    """Check whether a crash during file creation could explain the last file's bad header."""
    if damage.advice == ADVICE_UPGRADE:
        return False
    with closing(files.open(damage.file)) as file:
        return has_no_entry(file)


@define(eq=False)
class _Inspector:
    """The state of one call to `inspect`."""

    _files: FileSystem
    _directory: str
    _names: list[str]
    _progress: ProgressReporter
    _summaries: list[SegmentSummary] = field(init=False, factory=list)
    _findings: list[Finding] = field(init=False, factory=list)
    _configuration: bytes | None = field(init=False, default=None)
    _term_starts: dict[int, int] = field(init=False, factory=dict)

    def run(self) -> Inspection:
        segments = find_segments(self._files, self._directory, self._names)
        unfinished_segment = self._unfinished_segment(segments)
        if unfinished_segment is not None:
            del segments[-1]
        readable = [segment for segment in segments if isinstance(segment, ScannedSegment)]
        record = self._hard_state(has_segments=bool(segments))
        identity = record.identity if record is not None else None
        if identity is None and readable:
            identity = readable[0].header.identity
        self._check_trimmed_files(readable)
        self._progress.begin("verifying", log_bytes(self._files, readable))
        watermark = newest_watermark(readable) if readable else Watermark(0, 0, 0, 0)
        commit = record.state.commit if record is not None else 0
        is_trimmed = bool(readable) and readable[0].start_marks > 0
        end: End | None = readable[0].header.before if is_trimmed else EMPTY
        for segment in segments:
            if isinstance(segment, Corrupt):
                self._report_damage(segment, None)
                end = None
                continue
            is_last = segment is segments[-1]
            self._check_identity(segment, identity)
            end = self._check_segment(
                segment, end, watermark, None if not is_last else (commit, unfinished_segment)
            )
        return Inspection(
            directory=self._directory,
            identity=identity,
            hard_state=record.state if record is not None else None,
            segments=tuple(self._summaries),
            findings=tuple(self._findings),
            configuration=self._configuration,
            terms=tuple((index, term) for term, index in self._term_starts.items()),
        )

    # -- one segment

    def _check_segment(
        self,
        segment: ScannedSegment,
        before: End | None,
        watermark: Watermark,
        last: tuple[int, int | None] | None,
    ) -> End | None:
        """Check one segment. Return its `End`, or None if that cannot be determined.

        For the last segment, `last` contains the saved commit index and the start position of any
        unfinished segment.
        """
        findings_before = len(self._findings)
        if before is not None:
            try:
                check_continues(segment, before)
            except Corrupt as error:
                self._report_damage(error, segment.header.before.index + 1)
        scan = LogScan(watermark, segment.header.before)
        with closing(self._files.open(segment.path)) as file:
            size = file.size()
            is_intact = self._scan_entries(file, segment, scan, last)
        if scan.configurations:
            self._configuration = scan.configurations[-1][1]
        for index, term in ((segment.header.before.index, segment.header.before.term), *scan.terms):
            self._term_starts.setdefault(term, index)
        self._check_header(segment, is_last=last is not None)
        self._summaries.append(
            SegmentSummary(
                file=segment.path,
                size_bytes=size,
                start_position=segment.start,
                end_position=scan.end.position,
                first_index=segment.header.before.index + 1,
                last_index=scan.end.index,
                first_term=scan.terms[0][1] if scan.terms else 0,
                last_term=scan.end.term if scan.terms else 0,
                watermark_position=newest_watermark([segment]).position,
                followed=segment.has_successor,
                starts_log=bool(segment.start_marks),
                findings=tuple(self._findings[findings_before:]),
            )
        )
        return scan.end if is_intact else None

    def _scan_entries(
        self,
        file: File,
        segment: ScannedSegment,
        scan: LogScan,
        last: tuple[int, int | None] | None,
    ) -> bool:
        try:
            buffer = memoryview(bytearray(SCAN_BYTES))
            scan_segment(file, segment.start, scan, buffer, self._progress)
            bad = scan.bad
            if bad is not None and (bad.is_unsupported or last is None):
                advice = ADVICE_UPGRADE if bad.is_unsupported else None
                raise Corrupt(segment.path, bad.at, bad.reason, advice)
            if last is not None:
                check_end(segment, scan, *last)
        except Corrupt as error:
            self._report_damage(error, scan.end.index + 1)
            return False
        if bad is not None and scan.torn_bytes:
            self._report_torn_tail(file, bad, scan)
        return True

    def _report_torn_tail(self, file: File, bad: WalkError, scan: LogScan) -> None:
        self._findings.append(
            Finding(
                severity=Severity.TORN,
                file=file.path,
                offset=bad.at,
                index=scan.end.index + 1,
                reason=bad.reason,
                meaning=(
                    f"{scan.torn_bytes} bytes are from an interrupted write; they were "
                    "never synced, so the member never acknowledged them"
                ),
                advice="no action is needed, because the next startup removes them and logs a "
                "warning",
            )
        )

    def _check_header(self, segment: ScannedSegment, *, is_last: bool) -> None:
        if len(segment.watermarks) < len(WATERMARK_OFFSETS):
            reason = "one of the two durable watermarks is unreadable"
            self._report_note(
                segment.path, WATERMARK_OFFSETS[0], reason, "the other watermark is used"
            )
        if 0 < segment.start_marks < len(START_OFFSETS):
            reason = "one of the two copies of the start mark is unreadable"
            self._report_note(
                segment.path, START_OFFSETS[0], reason, "the next startup rewrites both"
            )
        if not is_last and not segment.has_successor:
            reason = "the segment has a successor but no successor mark"
            meaning = (
                "a crash occurred while a file was being added or removed; the next startup "
                "restores the mark"
            )
            self._report_note(segment.path, SUCCESSOR_OFFSET, reason, meaning)

    def _check_identity(self, segment: ScannedSegment, identity: Identity | None) -> None:
        segment_identity = segment.header.identity
        if segment_identity != identity:
            reason = (
                f"the segment belongs to {segment_identity}, but the hard state or the first "
                f"segment belongs to {identity}"
            )
            self._report_damage(Corrupt(segment.path, 40, reason), None)

    # -- the hard state and other files

    def _unfinished_segment(self, segments: list[ScannedSegment | Corrupt]) -> int | None:
        """Return the start position of the last file if its creation was interrupted, or None."""
        last = segments[-1] if segments else None
        if not isinstance(last, Corrupt) or not _may_be_unfinished(self._files, last):
            return None
        start = segment_start(last.file.rpartition("/")[2])
        if len(segments) == 1 and start:
            segments[0] = missing_predecessor(last.file)
            return None
        meaning = "a crash occurred while the file was being created; the next startup removes it"
        self._report_note(last.file, last.offset, last.reason, meaning)
        return start

    def _hard_state(self, *, has_segments: bool) -> HardRecord | None:
        path = f"{self._directory}/{HARD_STATE_NAME}"
        if HARD_STATE_NAME not in self._names:
            if has_segments:
                reason = (
                    "the directory has a log, but the hard state file (term and vote) is missing"
                )
                self._report_damage(Corrupt(path, 0, reason), None)
            return None
        try:
            record = read_hard_state(self._files, self._directory)
        except Corrupt as error:
            if has_segments or error.advice == ADVICE_UPGRADE:
                self._report_damage(error, None)
            else:
                meaning = (
                    "a crash occurred while the directory was being created; the next startup "
                    "initialises it again"
                )
                self._report_note(path, error.offset, error.reason, meaning)
            return None
        if not has_segments and record.state != INITIAL_HARD_STATE:
            reason = (
                f"the hard state has term {record.state.term}, but the log has no readable segment"
            )
            self._report_damage(Corrupt(path, 0, reason), None)
        self._check_hard_state_copies(path)
        return record

    def _check_hard_state_copies(self, path: str) -> None:
        with closing(self._files.open(path)) as file:
            copies = count_hard_copies(read_at(file, HARD_FILE_BYTES, 0), path)
        if copies < 2 * len(HARD_COPIES):
            reason = (
                f"only {copies} of {2 * len(HARD_COPIES)} copies of the term and vote are readable"
            )
            self._report_note(
                path, 0, reason, "each slot still has a readable copy; later saves rewrite both"
            )

    def _check_trimmed_files(self, readable: list[ScannedSegment]) -> None:
        """Report old segment files left behind by an interrupted trim."""
        first = readable[0].start if readable and readable[0].start_marks else 0
        for name in self._names:
            start = segment_start(name)
            if start is not None and start < first:
                reason = f"the file precedes the start of the log (position {first})"
                meaning = "the file was trimmed deliberately; the next startup removes it"
                self._report_note(f"{self._directory}/{name}", 0, reason, meaning)

    def _report_note(self, file: str, offset: int, reason: str, meaning: str) -> None:
        self._findings.append(
            Finding(
                severity=Severity.NOTE,
                file=file,
                offset=offset,
                index=None,
                reason=reason,
                meaning=meaning,
                advice="no action is needed",
            )
        )

    def _report_damage(self, error: Corrupt, index: int | None) -> None:
        from_newer_version = error.advice == ADVICE_UPGRADE
        self._findings.append(
            Finding(
                severity=Severity.DAMAGE,
                file=error.file,
                offset=error.offset,
                index=index,
                reason=error.reason,
                meaning=(
                    "the file was written by a newer version, so this version refuses to start"
                    if from_newer_version
                    else "this is corruption, not the result of a crash. Durable data has "
                    "changed, so the member refuses to start rather than lose entries that "
                    "other members rely on"
                ),
                advice=error.advice.removeprefix("Nothing was changed. "),
            )
        )
