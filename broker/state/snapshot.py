"""Encodes and restores snapshots of the replicated state, so startup need not replay the whole log.

    header     magic, version, the point in the log that the state represents, header CRC
    section*   kind u8, body length u32, CRC u32, body (one canonical CBOR array)
    end        a section of kind END, containing [number of preceding bytes]; nothing follows

Sections appear in the order of `SectionKind`. A table uses as many sections as it needs, and its
rows are sorted. The CRC of each section is chained to the CRC of the previous section. The chain
reveals sections that are missing, reordered or taken from another snapshot.

Invariants: Equal states at the same point in the log produce identical bytes, so members can
compare their snapshots. A snapshot is either restored completely or rejected with a reason. The
meaning of a version never changes, and earlier versions remain readable. The feature level
determines which version is written, so that members running an older release can read the
snapshots. Derived data is not included, because the consume queues have separate checkpoints (see
`store.checkpoints`).

See also: `snapshot_sections` defines the contents of the sections, and
`ledger.persistence.snapshotter` decides when snapshots are taken and where they are stored.
"""

import struct
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, Final

from attrs import define, field, frozen

from dledger_py.broker.state.cbor import Primitives, decode, encode
from dledger_py.broker.state.errors import MalformedCommand, SnapshotRefused
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.snapshot_rows import check_pops
from dledger_py.broker.state.snapshot_sections import SECTIONS, SectionKind
from dledger_py.ledger.machine import AppliedPoint

MAGIC: Final = b"DLEDGMS\0"
VERSION: Final = 12
VERSIONS: Final = (1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12)
# Version 2 added locks. Version 3 added moves, resets and transactions. Version 4 added pops,
# version 5 added feature levels above 1, and version 6 added released messages. Version 7 added
# the keys of popped messages, and lite topics. Version 8 added the archive and users' quotas.
# Versions 9 to 12 added the tables of feature levels 7 to 10.

_FORMAT_BY_FEATURE_LEVEL: Final = {
    1: (4, SectionKind.REQUEST_MODES),
    2: (5, SectionKind.USERS),
    3: (6, SectionKind.RELEASES),
    4: (7, SectionKind.LITE_SUBSCRIPTIONS),
    5: (7, SectionKind.LITE_SUBSCRIPTIONS),
    6: (8, SectionKind.USER_QUOTAS),
    7: (9, SectionKind.POP_MARKS),
    8: (10, SectionKind.GROUP_TAGS),
    9: (11, SectionKind.IDLE_GROUPS),
    10: (12, max(SectionKind)),
}
"""The snapshot version and last section kind to write at each feature level."""

HEADER = struct.Struct(">8sHHQQQI")
assert HEADER.size == 40

SECTION = struct.Struct(">BII")
assert SECTION.size == 9

_CRC: Final = struct.Struct(">I")


@frozen(kw_only=True)
class CapturedState:
    """An immutable copy of the state, which any thread may encode."""

    at: AppliedPoint
    version: int
    parts: Sequence[tuple[SectionKind, Any]]

    def chunks(self) -> Iterator[bytes]:
        """Yield the encoded snapshot in chunks that are not much larger than `BODY_BYTES_MAX`."""
        header = HEADER.pack(
            MAGIC, self.version, 0, self.at.index, self.at.term, self.at.position, 0
        )[: -_CRC.size]
        crc = zlib.crc32(header)
        yield header + _CRC.pack(crc)
        length = HEADER.size
        for kind, part in self.parts:
            for body in SECTIONS[kind].bodies(part):
                crc = _chained_crc(crc, kind, body)
                yield SECTION.pack(kind, len(body), crc) + body
                length += SECTION.size + len(body)
        body = encode([length])
        yield (
            SECTION.pack(SectionKind.END, len(body), _chained_crc(crc, SectionKind.END, body))
            + body
        )


def capture(machine: ReplicatedState, at: AppliedPoint) -> CapturedState:
    """Copy the state, which must reflect the log up to `at`.

    Call this on the event loop while no entry is being applied. Then encode the copy one chunk at a
    time.
    """
    version, last_kind = _FORMAT_BY_FEATURE_LEVEL[machine.feature_level.number]
    return CapturedState(
        at=at,
        version=version,
        parts=[
            (kind, section.capture(machine))
            for kind, section in SECTIONS.items()
            if kind <= last_kind
        ],
    )


def encode_snapshot(machine: ReplicatedState, at: AppliedPoint) -> bytes:
    """Encode a snapshot in one step. For a large state, use `capture` and `chunks` instead."""
    return b"".join(capture(machine, at).chunks())


def restore_snapshot(data: bytes | bytearray | memoryview) -> tuple[ReplicatedState, AppliedPoint]:
    """Restore a snapshot, and return the state and its point in the log.

    **Raises** `SnapshotRefused` if `CapturedState.chunks` could not have produced the data.
    """
    view = memoryview(data)
    at, crc = _read_header(view)
    restorer = _Restorer()
    offset = HEADER.size
    while True:
        kind, body, crc = _read_section(view, offset, crc)
        if kind is not SectionKind.END and kind < restorer.kind:
            raise SnapshotRefused(
                f"corrupt snapshot: unexpected {kind.name} section after "
                f"{restorer.kind.name} at byte {offset}"
            )
        try:
            if kind is SectionKind.END:
                _check_end(decode(body), offset, len(view) - SECTION.size - len(body))
                if restorer.kind is SectionKind.END:
                    raise MalformedCommand("the snapshot does not start with a COUNTERS section")
                check_pops(restorer.machine)
                return restorer.machine, at
            restorer.add(kind, decode(body))
        except MalformedCommand as error:
            raise SnapshotRefused(
                f"corrupt snapshot: invalid {kind.name} section at byte {offset}: {error}"
            ) from error
        offset += SECTION.size + len(body)


def _read_header(view: memoryview) -> tuple[AppliedPoint, int]:
    if len(view) < HEADER.size:
        raise SnapshotRefused(
            f"truncated snapshot: expected a {HEADER.size}-byte header, got {len(view)} bytes"
        )
    magic, version, flags, index, term, position, crc = HEADER.unpack_from(view)
    if magic != MAGIC:
        raise SnapshotRefused(
            f"not a snapshot: bad magic number {magic.hex()} (expected {MAGIC.hex()})"
        )
    actual_crc = zlib.crc32(view[: HEADER.size - _CRC.size])
    if actual_crc != crc:
        raise SnapshotRefused(
            f"corrupt snapshot header: CRC is {actual_crc:08x}, expected {crc:08x}"
        )
    if version not in VERSIONS or flags:
        raise SnapshotRefused(
            f"unsupported snapshot version {version} with flags {flags} (expected a version up "
            f"to {VERSION} with flags 0)"
        )
    return AppliedPoint(index=index, term=term, position=position), crc


def _read_section(
    view: memoryview, offset: int, previous_crc: int
) -> tuple[SectionKind, bytes, int]:
    remaining_bytes = len(view) - offset - SECTION.size
    if remaining_bytes < 0:
        raise SnapshotRefused(f"truncated snapshot: missing section at byte {offset}")
    number, length, crc = SECTION.unpack_from(view, offset)
    if length > remaining_bytes:
        raise SnapshotRefused(
            f"truncated or corrupt snapshot: the section at byte {offset} should have "
            f"{length} bytes, but only {remaining_bytes} remain"
        )
    body = bytes(view[offset + SECTION.size : offset + SECTION.size + length])
    actual_crc = _chained_crc(previous_crc, number, body)
    if actual_crc != crc:
        raise SnapshotRefused(
            f"snapshot has a corrupt or misplaced section at byte {offset}: CRC is "
            f"{actual_crc:08x}, expected {crc:08x}"
        )
    try:
        return SectionKind(number), body, crc
    except ValueError:
        raise SnapshotRefused(
            f"snapshot has an unknown section kind {number} at byte {offset}"
        ) from None


def _check_end(value: Primitives, length: int, end_at: int) -> None:
    if value != (length,):
        raise SnapshotRefused(f"wrong snapshot length {value} in the END section at byte {length}")
    if end_at != length:
        raise SnapshotRefused(f"{end_at - length} trailing bytes after the end of the snapshot")


@define
class _Restorer:
    """Builds the state from the sections, and checks that keys are sorted and unique."""

    machine: ReplicatedState = field(factory=ReplicatedState)
    kind: SectionKind = SectionKind.END
    _last_key: Any = None
    """The key of the previous row."""

    def add(self, kind: SectionKind, body: Primitives) -> None:
        """Restore the rows of one section. **Raises** `MalformedCommand` if it is invalid."""
        section = SECTIONS[kind]
        if self.kind is SectionKind.END and kind is not SectionKind.COUNTERS:
            raise MalformedCommand("the snapshot does not start with a COUNTERS section")
        if kind is not self.kind:
            self.kind, self._last_key = kind, None
        elif section.key is None:
            raise MalformedCommand("the section appears more than once in the snapshot")
        for row in section.rows(body):
            if section.key is not None:
                key = section.key(row)
                if self._last_key is not None and not self._last_key < key:
                    raise MalformedCommand(
                        f"the snapshot rows are not sorted: {key!r} follows {self._last_key!r}"
                    )
                self._last_key = key
            section.restore(self.machine, row)


def _chained_crc(previous_crc: int, kind: int, body: bytes) -> int:
    """Return the CRC of a section, continuing from the CRC of the previous section.

    The length field need not be included, because a wrong length selects different body bytes and
    so changes the CRC anyway.
    """
    return zlib.crc32(body, zlib.crc32(bytes((kind,)), previous_crc))
