"""Builds a copy of another member's log in a subdirectory of the data directory.

    incoming = open_incoming(...) or begin_incoming(..., start, configurations)
    while …: incoming.append_bytes(committed bytes from incoming.next_position on)
    while …: incoming.append_body(chunks of the snapshot from incoming.body_bytes() on)
    incoming.finish_body(...); incoming.finish()

The copy is a complete data directory, with a hard state that is never used. Recovery can therefore
open it, and copying resumes after a crash. The configuration file is written last when the
directory is created. If that file is missing after a crash, copying starts from scratch.

All functions block, and only one thread at a time may call them.

See also: `ledger.repair.log_installer` chooses the source member and ensures that the bytes are
committed, and `log_replacement` replaces the member's log with the copy.
"""

from collections.abc import Iterator
from contextlib import closing
from typing import Final

from attrs import define, field
from crc32c import crc32c

from dledger_py.storage.appender import create_segment
from dledger_py.storage.batch import BadBatch
from dledger_py.storage.files import FileSystem
from dledger_py.storage.formats import (
    Corrupt,
    End,
    Identity,
    Watermark,
    entry_crc,
    segment_starts,
    walk,
)
from dledger_py.storage.hard_state import create_hard_state
from dledger_py.storage.install_format import Marker, Phase
from dledger_py.storage.log_replacement import (
    INCOMING_NAME,
    INSTALL_NAME,
    SNAPSHOTS_NAME,
    begin_switch,
    drop_installation,
    finish_switch,
)
from dledger_py.storage.recovery import RecoveryResult, recover
from dledger_py.storage.retention import mark_start
from dledger_py.storage.snapshot_format import snapshot_name
from dledger_py.storage.snapshots import SnapshotSummary, open_snapshots
from dledger_py.storage.start_configuration import (
    configuration_index,
    configuration_name,
    write_start_configuration,
)

BODY_NAME: Final = "body"  # The file with the part of the snapshot body received so far.
SYNC_INTERVAL_BYTES: Final = 8 << 20  # The sync interval in bytes. A crash can lose this much.
READ_BYTES: Final = 1 << 20


class BadSnapshot(Exception):
    """A fetched snapshot was refused because it does not match its metadata or the log."""


@define(eq=False)
class IncomingLog:
    """A log copy in progress, created by `begin_incoming` or `open_incoming`."""

    _files: FileSystem
    _directory: str
    _identity: Identity
    _recovered: RecoveryResult
    _partial: bytes = field(init=False, default=b"")
    _unsynced: int = field(init=False, default=0)
    _closed: bool = field(init=False, default=False)

    @property
    def start(self) -> End:
        """The last entry before the start of the copy."""
        return self._recovered.log.start

    @property
    def last_index(self) -> int:
        return self._recovered.log.last_index

    @property
    def last_term(self) -> int:
        return self._recovered.log.last_term

    @property
    def next_position(self) -> int:
        """The position of the next log byte to fetch."""
        return self._recovered.log.end_position + len(self._partial)

    def append_bytes(self, raw: bytes) -> None:
        """Append log bytes that start at `next_position`.

        **Durability**: the copy is synced after every `SYNC_INTERVAL_BYTES` and by `finish`.
        **Raises** BadBatch if the bytes do not continue the copy, in which case `next_position`
        moves back to the end of the last complete entry. **Raises** OSError if I/O fails.
        """
        log = self._recovered.log
        content = self._partial + raw
        walk_result = walk(content, log.end)
        self._partial = b""
        if walk_result.bad is not None and not walk_result.bad.needed_bytes:
            raise BadBatch(walk_result.bad)
        self._partial = content[walk_result.at :]
        if not walk_result.at:
            return
        self._unsynced += walk_result.at
        sync = self._unsynced >= SYNC_INTERVAL_BYTES
        log.write([log.accept_encoded(content[: walk_result.at])], sync=sync)
        if sync:
            self._unsynced = 0

    def body_bytes(self) -> int:
        """Return the number of bytes of the snapshot body that have been received."""
        if BODY_NAME not in self._files.list(self._directory):
            return 0
        with closing(self._files.open(f"{self._directory}/{BODY_NAME}")) as file:
            return file.size()

    def append_body(self, offset: int, chunk: bytes) -> None:
        """Store a chunk of the snapshot body. No sync is needed, as the body is verified later."""
        path = f"{self._directory}/{BODY_NAME}"
        exists = BODY_NAME in self._files.list(self._directory)
        file = self._files.open(path, write=True) if exists else self._files.create(path)
        with closing(file):
            file.pwrite(chunk, offset)

    def drop_body(self) -> None:
        """Remove the body, because it is corrupt or belongs to another snapshot."""
        if BODY_NAME in self._files.list(self._directory):
            self._files.remove(f"{self._directory}/{BODY_NAME}")

    def finish_body(self, expected: SnapshotSummary) -> None:
        """Verify the complete body and store it as a snapshot.

        **Durability**: the snapshot is on disk on return. **Raises** BadSnapshot if it does not
        match `expected` or the log, and OSError if I/O fails.
        """
        place = expected.place
        if self._end_at(place.index) != place:
            self.drop_body()
            raise BadSnapshot(f"log entry {place.index} differs from the snapshot's last entry")
        crc = 0
        for chunk in self._body(expected.body_bytes):
            crc = crc32c(chunk, crc)
        if crc != expected.body_crc:
            self.drop_body()
            raise BadSnapshot(f"CRC mismatch in the body of snapshot {place.index}")
        snapshots = open_snapshots(self._files, self._snapshots, self._identity)
        if place.index in snapshots.indices:
            return  # The snapshot was already stored before a crash.
        for index in snapshots.indices:
            self._files.remove(f"{self._snapshots}/{snapshot_name(index)}")
        snapshots = open_snapshots(self._files, self._snapshots, self._identity)
        snapshots.write(place, self._body(expected.body_bytes))

    def finish(self, snapshot_index: int) -> None:
        """Replace the member's log with the copy.

        **Durability**: the change is on disk on return.
        """
        log = self._recovered.log
        configuration = _configuration_of(self._files, self._directory)
        assert configuration is not None
        marker = Marker(
            phase=Phase.SWITCHING,
            last_index=log.last_index,
            last_term=log.last_term,
            snapshot_index=snapshot_index,
            configuration_index=configuration,
            starts=tuple(segment_starts(self._files.list(self._directory))),
        )
        self.close()  # Closing syncs the copy.
        data_directory = self._directory.removesuffix(f"/{INCOMING_NAME}")
        begin_switch(self._files, data_directory, marker)
        finish_switch(self._files, data_directory)
        _wipe(self._files, self._directory)

    def discard(self) -> None:
        """Close the copy and durably remove it."""
        self.close()
        _wipe(self._files, self._directory)

    def close(self) -> None:
        """Close the copy. `open_incoming` can resume it."""
        if not self._closed:
            self._closed = True
            self._recovered.close()

    @property
    def _snapshots(self) -> str:
        return f"{self._directory}/{SNAPSHOTS_NAME}"

    def _end_at(self, index: int) -> End | None:
        """Return the `End` for this entry, or None if the entry is not in the log."""
        log = self._recovered.log
        if index == log.start.index:
            return log.start
        if not log.first_index <= index <= log.last_index:
            return None
        (entry,) = log.read(index, 1)
        return End(index, entry.term, entry.position + len(entry.raw), entry_crc(entry.raw))

    def _body(self, size: int) -> Iterator[bytes]:
        if not size:
            return
        with closing(self._files.open(f"{self._directory}/{BODY_NAME}")) as file:
            for at in range(0, size, READ_BYTES):
                yield file.pread(min(READ_BYTES, size - at), at)


def begin_incoming(
    files: FileSystem,
    directory: str,
    identity: Identity,
    start: End,
    configuration: tuple[int, bytes],
    segment_size_bytes: int,
) -> IncomingLog:
    """Start a copy whose first entry follows `start`, replacing any existing copy.

    `configuration` is an (index, payload) pair. It must be either the configuration in effect at
    `start` or a later committed one. `directory` is the member's data directory, which the caller
    has locked.

    **Raises** OSError if I/O fails.
    """
    copy_directory = f"{directory}/{INCOMING_NAME}"
    files.make_directory(copy_directory)
    _wipe(files, copy_directory)
    create_hard_state(files, copy_directory, identity)
    watermark = Watermark(0, start.position, start.index, start.term)
    file = create_segment(files, copy_directory, identity, start, watermark)
    path = file.path
    file.close()
    if start.index:
        mark_start(files, path, start)
    write_start_configuration(files, copy_directory, *configuration)
    incoming = open_incoming(files, directory, identity, segment_size_bytes)
    assert incoming is not None
    return incoming


def open_incoming(
    files: FileSystem, directory: str, identity: Identity, segment_size_bytes: int
) -> IncomingLog | None:
    """Resume an existing copy, or return None if there is none. **Raises** OSError if I/O fails."""
    copy_directory = f"{directory}/{INCOMING_NAME}"
    files.make_directory(copy_directory)
    if _configuration_of(files, copy_directory) is None:
        return None
    try:
        recovered = recover(files, copy_directory, identity, segment_size_bytes)
    except Corrupt:
        return None  # None of its entries was acknowledged, so the copy can start again.
    return IncomingLog(files, copy_directory, identity, recovered)


def is_copying(files: FileSystem, directory: str) -> bool:
    """Check whether a directory has a partial copy, or the mark that requests one."""
    names = files.list(directory)
    copy_directory = f"{directory}/{INCOMING_NAME}"
    return INSTALL_NAME in names or (
        INCOMING_NAME in names and _configuration_of(files, copy_directory) is not None
    )


def abandon_incoming(files: FileSystem, directory: str) -> None:
    """Durably remove a partial copy and the mark that requests one, from a recovered directory."""
    names = files.list(directory)
    if INSTALL_NAME in names:
        drop_installation(files, directory)
    if INCOMING_NAME in names:
        _wipe(files, f"{directory}/{INCOMING_NAME}")


def _configuration_of(files: FileSystem, directory: str) -> int | None:
    indices = (configuration_index(name) for name in files.list(directory))
    return next((index for index in indices if index is not None), None)


def _wipe(files: FileSystem, directory: str) -> None:
    """Durably remove a copy, starting with the file that marks it as usable."""
    while (index := _configuration_of(files, directory)) is not None:
        files.remove(f"{directory}/{configuration_name(index)}")
        files.fsync_directory(directory)
    snapshots = f"{directory}/{SNAPSHOTS_NAME}"
    files.make_directory(snapshots)
    for name in files.list(snapshots):
        files.remove(f"{snapshots}/{name}")
    for name in files.list(directory):
        if name != SNAPSHOTS_NAME:
            files.remove(f"{directory}/{name}")
    files.fsync_directory(directory)
