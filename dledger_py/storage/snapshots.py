"""Stores one member's snapshots. Each file contains the state at one log index.

Invariants:
- *The body is written first, and then the two copies of the header*, with a sync after each step. A
  crash before the header is durable leaves a file without a header, which the next startup removes.
- *An older snapshot is removed only after the newer one and its name are durable.*
  More than one snapshot is kept (see `RETAINED_SNAPSHOTS`), so that one bad file does not force a
  replay of the whole log.
- *Damage to a finished snapshot is corruption.* It is always reported and never silently skipped.
  The caller may fall back to an older snapshot if the log still contains all the entries that
  follow it. The damaged file is then *set aside*, and is kept until the next snapshot is written.
- After a failed write or sync, all further writes are rejected, and the process must exit.

All methods block. Unless otherwise noted, only one thread at a time may call them.

See also: `snapshot_format` defines the header, the state machine defines the body, and
`ledger.persistence.snapshotter` decides when to take a snapshot.
"""

from collections.abc import Iterable
from contextlib import closing
from typing import Final

from attrs import define, field, frozen
from crc32c import crc32c

from dledger_py.storage.files import File, FileSystem
from dledger_py.storage.formats import (
    ADVICE_UPGRADE,
    EMPTY,
    Corrupt,
    End,
    Identity,
    LogFailed,
    WrongIdentity,
)
from dledger_py.storage.scan import read_at
from dledger_py.storage.snapshot_format import (
    COPIES,
    HEADER_BLOCK_BYTES,
    SnapshotHeader,
    decode_header,
    encode_header,
    snapshot_index,
    snapshot_name,
)

RETAINED_SNAPSHOTS: Final = 2
SET_ASIDE_SUFFIX: Final = ".damaged"
_HEADER_LOST: Final = "the snapshot has lost its header"


@frozen(kw_only=True)
class StoredSnapshot:
    """A complete, verified snapshot."""

    place: End
    """The last entry that the snapshot covers, with its CRC and the log position just after it."""
    body: bytes


@frozen(kw_only=True)
class SnapshotSummary:
    """The metadata of a finished snapshot."""

    place: End
    body_bytes: int
    body_crc: int


NO_SNAPSHOT: Final = SnapshotSummary(place=EMPTY, body_bytes=0, body_crc=0)


@define(eq=False)
class Snapshots:
    """The snapshots in one directory, created by `open_snapshots`."""

    _files: FileSystem
    _directory: str
    _identity: Identity
    _indices: list[int]
    """The indices of the finished snapshots, in ascending order."""
    _broken: bool = field(default=False, init=False)

    @property
    def newest_index(self) -> int:
        """The index of the newest finished snapshot, or 0 if there is none."""
        return self._indices[-1] if self._indices else 0

    @property
    def indices(self) -> tuple[int, ...]:
        """The indices of all finished snapshots, in ascending order."""
        return tuple(self._indices)

    def write(self, place: End, chunks: Iterable[bytes]) -> int:
        """Store a snapshot, and return the size of its body.

        **Durability**: the snapshot is on disk on return. **Raises** OSError if I/O fails, and
        LogFailed on every later call. The process must then exit.
        """
        assert place.index > self.newest_index, "a new snapshot must have a higher index"
        if self._broken:
            raise LogFailed(f"cannot write to {self._directory}: an earlier snapshot write failed")
        self._broken = True
        path = self._path(place.index)
        with closing(self._files.create(path)) as file:
            body_bytes = self._write_file(file, place, chunks)
        self._files.fsync_directory(self._directory)
        self._broken = False
        self._indices.append(place.index)
        self.drop_old()
        for name in self._files.list(self._directory):
            if name.endswith(SET_ASIDE_SUFFIX):
                self._files.remove(f"{self._directory}/{name}")
        return body_bytes

    def read(self, index: int) -> StoredSnapshot:
        """Read and verify a finished snapshot.

        **Raises** Corrupt if it is damaged, and LookupError if it does not exist.
        """
        if index not in self._indices:
            raise LookupError(f"no snapshot at index {index} (available indices: {self._indices})")
        snapshot = _read(self._files, self._directory, index, self._identity)
        if snapshot is None:
            raise Corrupt(self._path(index), 0, _HEADER_LOST)
        return snapshot

    def newest(self) -> SnapshotSummary:
        """Return the newest finished snapshot's metadata, or `NO_SNAPSHOT`. Safe in any thread.

        **Raises** Corrupt if its header is damaged, and LookupError if a newer snapshot has just
        replaced it.
        """
        index = self.newest_index
        if not index:
            return NO_SNAPSHOT
        header, _chunk = self._read_header_and_chunk(index, 0, 0)
        return SnapshotSummary(
            place=header.place, body_bytes=header.body_bytes, body_crc=header.body_crc
        )

    def newest_bytes(self) -> int:
        """Return the size of the newest snapshot's body, or 0 if there is none or it is damaged."""
        try:
            return self.newest().body_bytes
        except Corrupt, LookupError, OSError:
            return 0

    def read_chunk(self, index: int, offset: int, max_bytes: int) -> bytes:
        """Return an unverified, non-empty chunk of a finished snapshot's body. Safe in any thread.

        **Raises** Corrupt if the header is damaged, and LookupError if the snapshot has been
        removed or the offset is outside its body.
        """
        header, chunk = self._read_header_and_chunk(index, offset, max_bytes)
        if not chunk:
            raise LookupError(
                f"offset {offset} is outside snapshot {index} ({header.body_bytes} bytes)"
            )
        return chunk

    def _read_header_and_chunk(
        self, index: int, offset: int, max_bytes: int
    ) -> tuple[SnapshotHeader, bytes]:
        path = self._path(index)
        try:
            if index not in self._indices:
                raise FileNotFoundError(path)
            file = self._files.open(path)
        except FileNotFoundError as error:
            raise LookupError(f"the snapshot at index {index} no longer exists") from error
        with closing(file):
            header = decode_header(file.pread(HEADER_BLOCK_BYTES, 0), path)
            if header is None:
                raise Corrupt(path, 0, _HEADER_LOST)
            size = min(max_bytes, header.body_bytes - offset)
            if offset < 0 or size <= 0:
                return header, b""
            chunk = file.pread(size, HEADER_BLOCK_BYTES + offset)
        return header, chunk

    def _write_file(self, file: File, place: End, chunks: Iterable[bytes]) -> int:
        length = crc = 0
        for chunk in chunks:
            file.pwrite(chunk, HEADER_BLOCK_BYTES + length)
            length += len(chunk)
            crc = crc32c(chunk, crc)
        file.fdatasync()
        header = SnapshotHeader(
            identity=self._identity, place=place, body_bytes=length, body_crc=crc
        )
        copy = encode_header(header)
        for at in COPIES:
            file.pwrite(copy, at)
            file.fdatasync()
        return length

    def drop_old(self) -> None:
        """Remove all snapshots except the newest `RETAINED_SNAPSHOTS`."""
        obsolete_indices = self._indices[:-RETAINED_SNAPSHOTS]
        self._indices = self._indices[-RETAINED_SNAPSHOTS:]
        for index in obsolete_indices:
            self._files.remove(self._path(index))

    def _path(self, index: int) -> str:
        return f"{self._directory}/{snapshot_name(index)}"


def _read_header(file: File, index: int, identity: Identity) -> SnapshotHeader | None:
    """Return the header, or None if the snapshot is unfinished."""
    header = decode_header(read_at(file, HEADER_BLOCK_BYTES, 0), file.path)
    if header is not None and header.identity != identity:
        raise WrongIdentity(f"{file.path} belongs to {header.identity}, not to {identity}")
    if header is not None and header.place.index != index:
        reason = f"snapshot index {header.place.index} does not match the file name ({index})"
        raise Corrupt(file.path, 12, reason)
    return header


def _read(
    files: FileSystem, directory: str, index: int, identity: Identity
) -> StoredSnapshot | None:
    """Read and verify a snapshot, or return None if it is unfinished."""
    path = f"{directory}/{snapshot_name(index)}"
    with closing(files.open(path)) as file:
        header = _read_header(file, index, identity)
        if header is None:
            return None
        body = read_at(file, header.body_bytes, HEADER_BLOCK_BYTES)
    if len(body) < header.body_bytes:
        reason = f"the snapshot body ends after {len(body)} of {header.body_bytes} bytes"
        raise Corrupt(path, HEADER_BLOCK_BYTES + len(body), reason)
    if crc32c(body) != header.body_crc:
        raise Corrupt(path, HEADER_BLOCK_BYTES, "CRC mismatch in the snapshot body")
    return StoredSnapshot(place=header.place, body=body)


def examine_snapshots(
    files: FileSystem, directory: str, identity: Identity
) -> tuple[int, list[Corrupt]]:
    """Return the index of the newest intact snapshot (or 0), and the damage, newest first.

    No file is changed. **Raises** Corrupt if a newer release wrote a snapshot, WrongIdentity for
    another member's snapshot, and OSError if I/O fails.
    """
    files.make_directory(directory)
    newest_intact, damaged = 0, []
    for index in sorted(filter(None, map(snapshot_index, files.list(directory))), reverse=True):
        try:
            if _read(files, directory, index, identity) is not None:
                newest_intact = newest_intact or index
        except Corrupt as error:
            if error.advice == ADVICE_UPGRADE:
                raise
            damaged.append(error)
    return newest_intact, damaged


def set_aside(files: FileSystem, directory: str, damaged: Iterable[Corrupt]) -> None:
    """Durably rename damaged snapshots, so that they are no longer used."""
    for error in damaged:
        files.rename(error.file, error.file + SET_ASIDE_SUFFIX)
    files.fsync_directory(directory)


def open_snapshots(files: FileSystem, directory: str, identity: Identity) -> Snapshots:
    """Open the snapshots in a directory, and create the directory if it is missing.

    Unfinished snapshots, and old ones that a crash left behind, are removed.

    **Raises** Corrupt for a damaged header, WrongIdentity for another member's snapshot, and
    OSError if I/O fails.
    """
    files.make_directory(directory)
    finished_indices = []
    for name in files.list(directory):
        index = snapshot_index(name)
        if index is None:
            continue
        path = f"{directory}/{name}"
        with closing(files.open(path)) as file:
            header = _read_header(file, index, identity)
        if header is None:
            files.remove(path)
        else:
            finished_indices.append(index)
    snapshots = Snapshots(files, directory, identity, finished_indices)
    if len(finished_indices) > RETAINED_SNAPSHOTS:
        files.fsync_directory(directory)  # The newest snapshot's name may not be durable yet.
        snapshots.drop_old()
    return snapshots
