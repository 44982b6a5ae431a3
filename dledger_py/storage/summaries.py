"""Summaries of full segments, which let startup skip reading those segments.

A full segment changes only through a truncation. Each full segment has a sidecar file that caches
the results of scanning the segment:

    offset  size  field                          integers are big-endian and unsigned
    0       8     magic "DLEDGSUM"
    8       2     version (1)
    10      2     flags (0)
    12      28    entry before the segment: index, term, position (8 each), crc (4)
    40      28    last entry of the segment
    68      4     number of index entries
    72      4     number of runs of equal terms
    76      4     number of configurations
    80            index entries: index, position (8 each)
                  runs: first index, term (8 each)
                  configurations: index (8), length (4), payload
    …       4     CRC-32C of all preceding bytes

The file is named `<start position, 20 digits>.summary`.

Invariants:
1. *A summary is a cache.* If it is missing, torn, of another version or inconsistent with the
   segment, startup reads the segment and writes a new summary. A summary is therefore never synced;
   losing it in a crash is harmless.
2. *A summary is used only if it matches its segment.* The next segment's header is written before
   the summary and records the CRC of this segment's last entry. `matches_segment` checks that the
   segment file has the expected size and that its last entry ends at the recorded position.
3. *A summary describes what was written, not what is still on the disk.* When damage is found in a
   log, all its summaries are removed (`remove_all_summaries`), so that the next startup reads
   everything.

A scan takes at least 0.6 s per GiB, which is too long for a large log. A summary is a separate file
because it needs about 16 KiB, which the segment's header does not have, and because recovery could
mistake an appended summary for a torn write.

Damage inside a full segment is therefore found only by a reader or the scrubber. That is safe,
because unverified data is never delivered or replicated, the log is never truncated because of
corruption, and elections compare only the end of the log, which startup verifies.

See also: `appender` decides when a segment is full, `recovery` uses summaries at startup, and
`ledger.repair.scrubber` verifies the segments in the background.
"""

import struct
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Final

from attrs import frozen
from crc32c import crc32c

from dledger_py.storage.files import File, FileSystem
from dledger_py.storage.formats import (
    ENTRY_HEADER_BYTES,
    HEADER_BLOCK_BYTES,
    SEGMENT_SUFFIX,
    End,
    number_in_name,
    peek_entry_header,
    segment_name,
    walk,
)
from dledger_py.storage.sparse_index import SparseIndex

Pairs = tuple[tuple[int, int], ...]
Configurations = tuple[tuple[int, bytes], ...]

_MAGIC: Final = b"DLEDGSUM"
_VERSION: Final = 1
_HEAD: Final = struct.Struct(">8sHHQQQIQQQIIII")
_PAIR: Final = struct.Struct(">QQ")
_CONFIGURATION: Final = struct.Struct(">QI")
_CRC: Final = struct.Struct(">I")
_SUFFIX: Final = ".summary"
assert _HEAD.size == 80


@frozen(kw_only=True)
class Summary:
    """The summary of a full segment.

    `before` identifies the last entry preceding the segment, and `end` identifies the segment's
    last entry. `index_entries` has an (index, position) pair for about every 64 KiB. `terms` has
    the (first index, term) of each run of equal terms, and `configurations` has the (index,
    payload) of each CONFIG entry.
    """

    before: End
    end: End
    index_entries: Pairs
    terms: Pairs
    configurations: Configurations


def summarise(
    before: End,
    end: End,
    sparse_index: SparseIndex,
    terms: Sequence[tuple[int, int]],
    configurations: Sequence[tuple[int, bytes]],
) -> Summary:
    """Summarise the entries between `before` and `end`, using the metadata of the whole log."""
    first = before.index + 1
    runs = [(max(index, first), term) for index, term in terms if index <= end.index]
    initial_run_count = sum(index == first for index, _term in runs)
    return Summary(
        before=before,
        end=end,
        index_entries=sparse_index.between(before.position, end.position),
        terms=tuple(runs[max(0, initial_run_count - 1) :]),
        configurations=tuple(item for item in configurations if first <= item[0] <= end.index),
    )


def encode(summary: Summary) -> bytes:
    """Encode the content of the file."""
    before, end = summary.before, summary.end
    parts = [
        _HEAD.pack(
            _MAGIC,
            _VERSION,
            0,
            *(before.index, before.term, before.position, before.crc),
            *(end.index, end.term, end.position, end.crc),
            *(len(summary.index_entries), len(summary.terms), len(summary.configurations)),
        )
    ]
    parts += (_PAIR.pack(*pair) for pair in summary.index_entries + summary.terms)
    for index, payload in summary.configurations:
        parts += (_CONFIGURATION.pack(index, len(payload)), payload)
    content = b"".join(parts)
    return content + _CRC.pack(crc32c(content))


def decode(content: bytes) -> Summary | None:
    """Decode a summary, or return None if it is damaged or has another version."""
    if len(content) < _HEAD.size + _CRC.size:
        return None
    body, (crc,) = content[: -_CRC.size], _CRC.unpack(content[-_CRC.size :])
    if crc32c(body) != crc:
        return None
    magic, version, flags, *rest = _HEAD.unpack_from(body)
    if (magic, version, flags) != (_MAGIC, _VERSION, 0):
        return None
    entries, terms, count = rest[8:]
    at = _HEAD.size + _PAIR.size * entries
    stop = at + _PAIR.size * terms
    configurations = []
    position = stop
    for _ in range(count):
        index, size = _CONFIGURATION.unpack_from(body, position)
        position += _CONFIGURATION.size + size
        configurations.append((index, body[position - size : position]))
    return Summary(
        before=End(*rest[:4]),
        end=End(*rest[4:8]),
        index_entries=tuple(_PAIR.iter_unpack(body[_HEAD.size : at])),
        terms=tuple(_PAIR.iter_unpack(body[at:stop])),
        configurations=tuple(configurations),
    )


# ---- files


def summary_name(start: int) -> str:
    """Return the name of the summary of the segment that starts at this position."""
    return segment_name(start).removesuffix(SEGMENT_SUFFIX) + _SUFFIX


def summary_start(name: str) -> int | None:
    """Return the start position from a summary's file name, or None for any other name."""
    return number_in_name(name, suffix=_SUFFIX)


def write_summary(files: FileSystem, directory: str, summary: Summary) -> None:
    """Replace the segment's summary, without syncing. **Raises** OSError if I/O fails."""
    name = summary_name(summary.before.position)
    remove_summaries(files, directory, [summary.before.position])
    with closing(files.create(f"{directory}/{name}")) as file:
        file.pwrite(encode(summary), 0)


def read_summary(files: FileSystem, directory: str, start: int) -> Summary | None:
    """Read a segment's summary, or return None if it is missing or unreadable."""
    try:
        file = files.open(f"{directory}/{summary_name(start)}")
    except OSError:
        return None
    with closing(file), suppress(OSError):
        return decode(file.pread(file.size(), 0))
    return None


def matches_segment(summary: Summary, before: End, end: End, segment: File) -> bool:
    """Check whether the summary describes this segment, which lies between `before` and `end`.

    This function checks the file's size and verifies the entries from the last index point onward.
    Those entries must finish at `end`.

    **Raises** OSError if I/O fails.
    """
    if (summary.before, summary.end) != (before, end):
        return False
    if segment.size() != HEADER_BLOCK_BYTES + end.position - before.position:
        return False
    index, position = ((before.index + 1, before.position), *summary.index_entries)[-1]
    at = HEADER_BLOCK_BYTES + position - before.position
    content = segment.pread(end.position - position, at)
    if len(content) < ENTRY_HEADER_BYTES:
        return False
    _index, _position, crc = peek_entry_header(content)
    walk_result = walk(content, End(index - 1, 0, position, crc))
    return walk_result.bad is None and walk_result.end == end


def remove_summaries(files: FileSystem, directory: str, starts: Sequence[int]) -> None:
    """Remove the summaries of the segments with these start positions. No sync is needed."""
    names = {summary_name(start) for start in starts}
    for name in names.intersection(files.list(directory)):
        files.remove(f"{directory}/{name}")


def summary_starts(files: FileSystem, directory: str) -> list[int]:
    """Return the start positions of the segments that have a summary."""
    starts = (summary_start(name) for name in files.list(directory))
    return [start for start in starts if start is not None]


def remove_all_summaries(files: FileSystem, directory: str) -> None:
    """Remove all summaries of a damaged log, so that the next startup reads all of it.

    The log must not be open.
    """
    remove_summaries(files, directory, summary_starts(files, directory))
    files.fsync_directory(directory)
