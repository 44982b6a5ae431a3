"""Reads the records of Apache's commit log, in the plain format and in DLedger's format.

A plain file is a sequence of records. A DLedger file is a sequence of entries, each of which is a
48-byte header followed by one record or by nothing. In both formats, a *blank* fills the end of a
file. A broker that was switched to DLedger mode has plain files followed by DLedger files.

Invariants:

- The log ends at the first place that has no valid record. If a newer record follows that place,
  the log is damaged. Older records may follow, because Apache truncates without erasing.
- Memory use is bounded by `READ_BYTES` plus the size of the largest record.

**Source**: RocketMQ's `CommitLog.java` and `DLedgerCommitLog.java`, and DLedger's
`DLedgerEntryCoder.java`, `DLedgerMmapFileStore.java` and `MmapFileList.java`.
"""

import errno
import os
import struct
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from attrs import define, field, frozen

from dledger_py.migration.errors import UnreadableStore
from dledger_py.migration.offline.store_files import LogFile
from dledger_py.remoting.wire import message
from dledger_py.remoting.wire.message import MAGIC_V1, MAGIC_V2, MalformedRecord, Record
from dledger_py.runtime.progress import SILENT, ProgressReporter
from dledger_py.storage.files import RealFile

READ_BYTES: Final = 1 << 20
"""The size of a read. It is large enough to amortise a seek, and fits in the processor's cache."""

RECORD_BYTES_MAX: Final = 256 << 20
"""A larger size field is treated as damage, so that it cannot cause a huge allocation."""

ENTRY_HEADER: Final = struct.Struct(">iiqqq12xi")
"""A DLedger entry's magic number, size, index, term, position and body size."""
ENTRY_MAGIC: Final = 1
ENTRY_MAGICS: Final = (ENTRY_MAGIC, 2, 3)  # No-op and membership entries contain no record.
ENTRY_BLANK_MAGIC: Final = 0xFFFFFFFF
BLANK_MAGIC: Final = 0xCBD43194

PLAIN: Final = -1
"""The term of the records in a plain file."""

_TWO_WORDS: Final = struct.Struct(">II")
_MAGIC_PREFIX: Final = MAGIC_V1.to_bytes(4, "big")[:3]  # V1 and V2 differ only in the last byte.
_HEAD_BYTES: Final = ENTRY_HEADER.size + message.RECORD_OVERHEAD

Span = tuple[bytearray, int, int, int, int, int]
"""Unread data, as (buffer, start, stop, log position of `start`, previous index, term)."""

TakeRun = Callable[[Span], tuple[int, int, int]]
"""A compiled function that consumes the ordinary records at the start of a span. It returns the
offset at which it stopped, the number of records, and the offset of the last record.
"""


class SourceRecord(NamedTuple):
    """A record of the commit log, both decoded and as it is stored."""

    record: Record
    raw: bytes


@frozen(kw_only=True)
class LogEnd:
    """The place where a commit log ends."""

    position: int
    path: Path | None = None
    offset: int = 0
    """The offset of the end within the file `path`."""
    torn_reason: str | None = None
    """What is wrong with the data at the end, or None if only zeros follow."""


class DamagedLog(UnreadableStore):
    """The import was refused because valid records follow a damaged or missing part of the log."""

    def __init__(self, end: LogEnd, reason: str) -> None:
        assert end.path is not None
        self.end = end
        advice = (
            "import the store of another member, or use --accept-data-loss to import only the "
            "messages before this position"
        )
        super().__init__(end.path, f"{reason}; {advice}", end.offset)


class _Invalid(Exception):
    """There is no valid record or entry at the current position."""


@define(eq=False)
class CommitLogReader:
    """Reads a commit log once, from its first file to its end."""

    files: Sequence[LogFile]
    progress: ProgressReporter = SILENT
    stop_position: int | None = None
    """The end of the log, if an earlier reader has found it."""
    start_position: int | None = None
    """The position of the first record or entry to read. By default, the reader finds it."""
    index: int = field(default=-1, init=False)
    term: int = field(default=PLAIN, init=False)
    """The index and the term of the last DLedger entry that was read."""
    stored_ms: int = field(default=0, init=False)
    """The store time of the last record that was read."""
    end: LogEnd = field(default=LogEnd(position=0), init=False)
    _buffer: bytearray = field(factory=bytearray, init=False)
    _buffer_offset: int = field(default=0, init=False)
    _filled_bytes: int = field(default=0, init=False)

    def records(self, take_run: TakeRun | None = None) -> Iterator[SourceRecord]:
        """Yield every record that `take_run` does not consume, and then set `end`.

        **Raises** DamagedLog if the log continues after its first invalid record, and
        UnreadableStore if the first file has an unknown format.
        """
        for number, file in enumerate(self.files):
            if self.stop_position is not None and self.end.position >= self.stop_position:
                return
            if number and file.start != self.end.position:
                reason = (
                    f"the next commit log file should start at position {self.end.position}, but "
                    f"it is {file.path}"
                )
                self._check_end(self.files[number:], 0, reason)
                return
            with closing(RealFile(str(file.path), os.O_RDONLY)) as opened:
                yield from self._read_file(file, opened, take_run)
            if self.end.position < file.end:
                reason = self.end.torn_reason or "the data is zero"
                self._check_end(self.files[number:], self.end.offset + 1, reason)
                return

    def _read_file(
        self, file: LogFile, opened: RealFile, take_run: TakeRun | None
    ) -> Iterator[SourceRecord]:
        self._buffer_offset = self._filled_bytes = 0
        if self.start_position is None:
            self.start_position = file.start + _first_offset(file, opened)
        offset = max(0, self.start_position - file.start)
        is_dledger = _is_dledger(file, opened, offset) or self.term != PLAIN
        stop, torn_reason = file.size_bytes, None
        if self.stop_position is not None:
            stop = min(stop, self.stop_position - file.start)
        while offset < stop:
            try:
                size, found = self._read_next(file, opened, offset, is_dledger=is_dledger)
            except _Invalid as invalid:
                if any(opened.pread(_HEAD_BYTES, offset)):
                    torn_reason = str(invalid)
                break
            offset += size
            if found is not None:
                yield found
                if take_run is not None:
                    offset += self._take_run(take_run, file, offset, stop)
        self.end = LogEnd(
            position=file.start + offset, path=file.path, offset=offset, torn_reason=torn_reason
        )

    def _take_run(self, take_run: TakeRun, file: LogFile, offset: int, stop: int) -> int:
        """Pass the rest of the buffer to `take_run`, and return how many bytes it consumed."""
        start = offset - self._buffer_offset
        limit = min(self._filled_bytes, stop - self._buffer_offset)
        span = (self._buffer, start, limit, file.start + offset, self.index, self.term)
        stopped_at, count, last_at = take_run(span)
        if count:
            self.stored_ms = message.store_timestamp_ms(self._buffer, last_at)
            if self.term != PLAIN:
                self.index += count
        return stopped_at - start

    def _read_next(
        self, file: LogFile, opened: RealFile, offset: int, *, is_dledger: bool
    ) -> tuple[int, SourceRecord | None]:
        """Read a record, an entry or a blank. Return its size, and its record if it has one."""
        remaining_bytes = file.size_bytes - offset
        first, second = _TWO_WORDS.unpack(self._read(file, opened, offset, _TWO_WORDS.size))
        size, magic = (second, first) if is_dledger else (first, second)
        if magic == (ENTRY_BLANK_MAGIC if is_dledger else BLANK_MAGIC):
            if size != remaining_bytes:
                raise _Invalid(f"the end marker covers {size} bytes, but {remaining_bytes} remain")
            return size, None
        if magic not in (ENTRY_MAGICS if is_dledger else (MAGIC_V1, MAGIC_V2)):
            raise _Invalid(f"unknown magic number {magic:#010x}")
        if not ENTRY_HEADER.size <= size <= RECORD_BYTES_MAX:
            raise _Invalid(f"invalid size {size}")
        data, position = self._read(file, opened, offset, size), file.start + offset
        if not is_dledger:
            found = self._decode(data, opened, offset + size)
            if found.record.physical_offset != position:
                raise _Invalid(f"the record belongs at position {found.record.physical_offset}")
            self.stored_ms = found.record.store_timestamp_ms
            return size, found
        return size, self._read_entry(data, position, opened, offset + size)

    def _read_entry(
        self, data: bytes, position: int, opened: RealFile, next_offset: int
    ) -> SourceRecord | None:
        magic, size, index, term, own_position, body_size = ENTRY_HEADER.unpack_from(data)
        if own_position != position or body_size != size - ENTRY_HEADER.size:
            raise _Invalid("the DLedger entry has a wrong position or size")
        if term < max(self.term, 0) or index < 0 or self.index not in (-1, index - 1):
            raise _Invalid(
                f"DLedger entry {index} of term {term} follows entry {self.index} of term "
                f"{self.term}"
            )
        found = None
        if magic == ENTRY_MAGIC and body_size:
            found = self._decode(data[ENTRY_HEADER.size :], opened, next_offset)
            found.record.physical_offset = position + ENTRY_HEADER.size
            self.stored_ms = found.record.store_timestamp_ms
        self.index, self.term = index, term
        return found

    @staticmethod
    def _decode(raw: bytes, opened: RealFile, next_offset: int) -> SourceRecord:
        record = _decode_intact(raw)
        # No checksum covers the properties, so only the zeros show that they were cut short.
        if record.properties.endswith("\0") and not any(opened.pread(_TWO_WORDS.size, next_offset)):
            raise _Invalid("the record's properties are incomplete")
        return SourceRecord(record, raw)

    def _read(self, file: LogFile, opened: RealFile, offset: int, size: int) -> bytes:
        """Return `size` bytes of the file, and refill the buffer if it does not contain them."""
        at = offset - self._buffer_offset
        if at + size > self._filled_bytes:
            if offset + size > file.size_bytes:
                raise _Invalid(f"the file ends after {file.size_bytes - offset} of {size} bytes")
            if (buffer_bytes := max(size, min(READ_BYTES, file.size_bytes))) > len(self._buffer):
                self._buffer = bytearray(buffer_bytes)
            try:
                self._filled_bytes = opened.pread_into(memoryview(self._buffer), offset)
            except OSError as error:
                raise UnreadableStore(file.path, f"read error: {error.strerror}", offset) from error
            if self._filled_bytes < size:
                raise UnreadableStore(file.path, "the file shrank while it was read", offset)
            self._buffer_offset, at = offset, 0
            self.progress.update(file.start + offset - self.files[0].start)
        return bytes(memoryview(self._buffer)[at : at + size])

    def _check_end(self, files: Sequence[LogFile], offset: int, reason: str) -> None:
        """Raise DamagedLog if these files contain a newer record, starting at `offset`."""
        if self.stop_position is not None:
            if self.end.position < self.stop_position:
                path = self.end.path or files[0].path
                raise UnreadableStore(path, "the file changed during the import", self.end.offset)
            return
        for file in files:
            with closing(RealFile(str(file.path), os.O_RDONLY)) as opened:
                for found in _search(file, opened, offset if file is files[0] else 0):
                    if self._is_newer(found):
                        location = f"byte {found.offset} of {file.path.name}"
                        raise DamagedLog(self.end, f"{reason}, but the log continues at {location}")

    def _is_newer(self, found: _Found) -> bool:
        if found.term == self.term == PLAIN:
            return found.stored_ms >= self.stored_ms
        return found.term >= self.term and found.index > self.index


def read_record(files: Sequence[LogFile], position: int) -> Record | None:
    """Return the record at a commit log position, or None if there is no valid record."""
    for file in files:
        if file.start <= position < file.end:
            with closing(RealFile(str(file.path), os.O_RDONLY)) as opened:
                size = int.from_bytes(opened.pread(4, position - file.start), "big")
                raw = opened.pread(size if size <= RECORD_BYTES_MAX else 0, position - file.start)
            try:
                record = _decode_intact(raw)
            except _Invalid:
                return None
            record.physical_offset = position
            return record
    return None


def _decode_intact(raw: bytes) -> Record:
    try:
        record = message.decode_record(raw)
    except MalformedRecord as error:
        raise _Invalid(str(error).replace(" at position 0", "")) from error
    length_bytes = 4 if _TWO_WORDS.unpack_from(raw)[1] == MAGIC_V2 else 3
    hosts_bytes = len(record.born_host) + len(record.store_host)
    text_bytes = len(record.topic.encode()) + len(record.properties.encode())
    fixed_bytes = message.RECORD_OVERHEAD - 3 - 2 * 8
    if len(raw) != fixed_bytes + hosts_bytes + len(record.body) + length_bytes + text_bytes:
        raise _Invalid("the record's size does not match its fields")
    if not record.topic or "\0" in record.topic:
        raise _Invalid("the record has no valid topic")
    if not message.is_intact(memoryview(raw), 0, len(raw)):
        raise _Invalid("CRC mismatch in the record's body")
    return record


def _is_dledger(file: LogFile, opened: RealFile, offset: int) -> bool:
    """Determine a file's format. **Raises** UnreadableStore if no record confirms any format."""
    head = opened.pread(_TWO_WORDS.size, offset).ljust(_TWO_WORDS.size, b"\0")
    first, second = _TWO_WORDS.unpack(head)
    if first in ENTRY_MAGICS or first == ENTRY_BLANK_MAGIC:
        return True
    is_plain = second in (MAGIC_V1, MAGIC_V2, BLANK_MAGIC, 0)
    if not is_plain and next(_search(file, opened, offset), None) is None:
        reason = f"unknown format: {head.hex()} starts neither a record nor a DLedger entry"
        raise UnreadableStore(file.path, reason, offset)
    return False


def _first_offset(file: LogFile, opened: RealFile) -> int:
    """Skip the zeros at the start of a DLedger follower that was refilled by its leader."""
    if any(opened.pread(_TWO_WORDS.size, 0)):
        return 0
    found = next(_search(file, opened, 0), None)
    return 0 if found is None or found.term == PLAIN else found.offset


@frozen
class _Found:
    """A record or entry that was found by a search."""

    offset: int
    index: int
    term: int
    stored_ms: int


def _search(file: LogFile, opened: RealFile, first_offset: int) -> Iterator[_Found]:
    """Yield the records and entries from `first_offset` onwards that state their own position."""
    for chunk_offset in _written_chunks(file, first_offset):
        chunk = opened.pread(
            min(READ_BYTES + len(_MAGIC_PREFIX) - 1, file.size_bytes), chunk_offset
        )
        at = -1
        # Searching for the first byte is many times faster in the zeros that follow the log.
        if _MAGIC_PREFIX[0] not in chunk:
            continue
        while (at := chunk.find(_MAGIC_PREFIX, at + 1)) >= 0:
            found = _found_at(file, opened, chunk_offset + at - 4)
            if found is not None and found.offset >= first_offset:
                yield found


def _found_at(file: LogFile, opened: RealFile, offset: int) -> _Found | None:
    head = opened.pread(message.RECORD_OVERHEAD, offset) if offset >= 0 else b""
    if len(head) < message.RECORD_OVERHEAD:
        return None
    stored_ms, entry_offset = message.store_timestamp_ms(head), offset - ENTRY_HEADER.size
    if entry_offset >= 0:
        header = ENTRY_HEADER.unpack(opened.pread(ENTRY_HEADER.size, entry_offset))
        magic, _size, index, term, position, _body_size = header
        if magic == ENTRY_MAGIC and position == file.start + entry_offset:
            return _Found(entry_offset, index, term, stored_ms)
    if message.physical_offset_of(head) != file.start + offset:
        return None
    return _Found(offset, -1, PLAIN, stored_ms)


def _written_chunks(file: LogFile, offset: int) -> Iterator[int]:
    """Yield an offset for every `READ_BYTES` of the file, skipping its holes."""
    with file.path.open("rb", buffering=0) as opened:
        while offset < file.size_bytes:
            try:
                offset = os.lseek(opened.fileno(), offset, os.SEEK_DATA)
            except OSError as error:
                if error.errno == errno.ENXIO:
                    return
            yield offset
            offset += READ_BYTES
