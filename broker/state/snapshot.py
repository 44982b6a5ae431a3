"""The whole replicated state ↔ bytes, so that a member need not apply the log from its beginning.

    header     magic, version, the place in the log the state stands for, crc of the header
    section*   kind u8, body length u32, crc u32, body: one canonical CBOR array
    end        a section of kind END: [bytes before it]; nothing follows

Sections come in the order of `SectionKind`; a table has as many as it needs, its rows sorted. The
crc of a section continues that of the section before, so a missing, exchanged or foreign section is
found.

Invariants: equal states at equal places give equal bytes, so members can compare theirs. A snapshot
is restored whole or refused with the reason. A version never changes its meaning, and earlier
versions stay readable. A group writes the version of its feature level, which its oldest
members can read. Derived data is not in here: consume queues have checkpoints of their own
(`store.checkpoints`).

See also: what the sections hold (`snapshot_sections`); when snapshots are taken and where they are
kept (`ledger.snapshotter`).
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, Final

from attrs import define, field, frozen

from dledger_py.broker.state.cbor import Primitives, decode, encode
from dledger_py.broker.state.errors import MalformedCommand, SnapshotRefused
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.snapshot_sections import SECTIONS, SectionKind

MAGIC: Final = b"DLEDGMS\0"
VERSION: Final = 6
VERSIONS: Final = (1, 2, 3, 4, 5, 6)
# 2 added locks; 3 moves, resets and transactions; 4 pops; 5 feature levels above the first;
# 6 suspended messages.

_BY_FEATURE_LEVEL: Final = {
    1: (4, SectionKind.REQUEST_MODES),
    2: (5, SectionKind.USERS),
    3: (6, SectionKind.SUSPENSIONS),
}
"""The version that a group writes, and the last kind of section in that version."""

HEADER = struct.Struct(">8sHHQQQI")
assert HEADER.size == 40

SECTION = struct.Struct(">BII")
assert SECTION.size == 9

_CRC: Final = struct.Struct(">I")


@frozen(kw_only=True)
class Place:
    """Where in the log a state stands: everything up to this entry has been applied."""

    index: int
    term: int
    position: int
    """Log position behind the entry, where the header of the next begins."""


@frozen(kw_only=True)
class Captured:
    """A copy of the state that does not change; any thread may encode it."""

    at: Place
    version: int
    parts: Sequence[tuple[SectionKind, Any]]

    def chunks(self) -> Iterator[bytes]:
        """The snapshot in pieces, none much larger than `BODY_BYTES_MAX`."""
        header = HEADER.pack(
            MAGIC, self.version, 0, self.at.index, self.at.term, self.at.position, 0
        )[: -_CRC.size]
        crc = zlib.crc32(header)
        yield header + _CRC.pack(crc)
        length = HEADER.size
        for kind, part in self.parts:
            for body in SECTIONS[kind].bodies(part):
                crc = _chained(crc, kind, body)
                yield SECTION.pack(kind, len(body), crc) + body
                length += SECTION.size + len(body)
        body = encode([length])
        yield SECTION.pack(SectionKind.END, len(body), _chained(crc, SectionKind.END, body)) + body


def capture(machine: ReplicatedState, at: Place) -> Captured:
    """A copy of the state after the entry of `at`.

    Call it on the event loop between two applied entries; encode the copy chunk by chunk.
    """
    version, last_kind = _BY_FEATURE_LEVEL[machine.feature_level.number]
    return Captured(
        at=at,
        version=version,
        parts=[
            (kind, section.capture(machine))
            for kind, section in SECTIONS.items()
            if kind <= last_kind
        ],
    )


def encode_snapshot(machine: ReplicatedState, at: Place) -> bytes:
    """The whole snapshot at once. For a state of many queues use `capture`, then `chunks`."""
    return b"".join(capture(machine, at).chunks())


def restore_snapshot(data: bytes | bytearray | memoryview) -> tuple[ReplicatedState, Place]:
    """The machine of a snapshot, and the place in the log behind which it continues.

    **Raises** `SnapshotRefused` for anything that `Captured.chunks` does not write.
    """
    view = memoryview(data)
    at, crc = _read_header(view)
    restoring = _Restoring()
    place = HEADER.size
    while True:
        kind, body, crc = _read_section(view, place, crc)
        if kind is not SectionKind.END and kind < restoring.kind:
            raise SnapshotRefused(f"byte {place}: {kind.name} come after {restoring.kind.name}")
        try:
            if kind is SectionKind.END:
                _check_end(decode(body), place, len(view) - SECTION.size - len(body))
                if restoring.kind is SectionKind.END:
                    raise MalformedCommand("there were no counters")
                return restoring.machine, at
            restoring.add(kind, decode(body))
        except MalformedCommand as error:
            raise SnapshotRefused(f"byte {place}: {kind.name}: {error}") from error
        place += SECTION.size + len(body)


def _read_header(view: memoryview) -> tuple[Place, int]:
    if len(view) < HEADER.size:
        raise SnapshotRefused(f"{len(view)} bytes, a header has {HEADER.size}: truncated")
    magic, version, flags, index, term, position, crc = HEADER.unpack_from(view)
    if magic != MAGIC:
        raise SnapshotRefused(f"magic {magic.hex()}, expected {MAGIC.hex()}: not a snapshot")
    found = zlib.crc32(view[: HEADER.size - _CRC.size])
    if found != crc:
        raise SnapshotRefused(f"header: crc {found:08x}, expected {crc:08x}: damaged")
    if version not in VERSIONS or flags:
        raise SnapshotRefused(
            f"version {version} flags {flags}, this build knows versions up to {VERSION}, flags 0"
        )
    return Place(index=index, term=term, position=position), crc


def _read_section(view: memoryview, place: int, before: int) -> tuple[SectionKind, bytes, int]:
    left = len(view) - place - SECTION.size
    if left < 0:
        raise SnapshotRefused(f"byte {place}: the snapshot is truncated, a section is missing")
    number, length, crc = SECTION.unpack_from(view, place)
    if length > left:
        raise SnapshotRefused(
            f"byte {place}: a section of {length} bytes, only {left} follow: truncated or damaged"
        )
    body = bytes(view[place + SECTION.size : place + SECTION.size + length])
    found = _chained(before, number, body)
    if found != crc:
        raise SnapshotRefused(
            f"byte {place}: section crc {found:08x}, expected {crc:08x}: damaged or out of place"
        )
    try:
        return SectionKind(number), body, crc
    except ValueError:
        raise SnapshotRefused(f"byte {place}: section kind {number} is unknown") from None


def _check_end(value: Primitives, length: int, end_at: int) -> None:
    if value != (length,):
        raise SnapshotRefused(f"byte {length}: the end claims {value} bytes before it")
    if end_at != length:
        raise SnapshotRefused(f"{end_at - length} bytes follow the end of the snapshot")


@define
class _Restoring:
    """The state that has been read so far. Rows come sorted, so none can be there twice."""

    machine: ReplicatedState = field(factory=ReplicatedState)
    kind: SectionKind = SectionKind.END
    _last: Any = None
    """The key of the newest row."""

    def add(self, kind: SectionKind, body: Primitives) -> None:
        """Restore the rows of one section. **Raises** `MalformedCommand`."""
        section = SECTIONS[kind]
        if self.kind is SectionKind.END and kind is not SectionKind.COUNTERS:
            raise MalformedCommand("there were no counters")
        if kind is not self.kind:
            self.kind, self._last = kind, None
        elif section.key is None:
            raise MalformedCommand("they are there already")
        for row in section.rows(body):
            if section.key is not None:
                key = section.key(row)
                if self._last is not None and not self._last < key:
                    raise MalformedCommand(f"{key!r} comes after {self._last!r}")
                self._last = key
            section.restore(self.machine, row)


def _chained(before: int, kind: int, body: bytes) -> int:
    """The crc of a section behind one with the crc `before`. A wrong length moves the body."""
    return zlib.crc32(body, zlib.crc32(bytes((kind,)), before))
