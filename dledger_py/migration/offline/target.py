"""Writes the data directories of the new members.

The directories are built in a staging directory inside the destination. After the verification,
they receive their hard state and are moved to their final names.

Invariants:

- A member cannot start from a staged directory before the verification, because it has no hard
  state.
- Only the staging directory is ever removed. An interrupted import starts again from the beginning,
  unless it had already been verified. In that case, the next import only completes the moves.
- Each member has its own writer thread, so that syncs overlap with reading and with each other.
"""

import shutil
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from secrets import randbits
from typing import Final

from attrs import define, field

from dledger_py.backup.backup import NotEmpty, check_empty
from dledger_py.broker.state.effects import IndexLiteMessages, IndexMessages
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.snapshot import encode_snapshot
from dledger_py.broker.store.consume_queues import ConsumeQueues
from dledger_py.broker.store.queue_checksums import checkpoint_name
from dledger_py.broker.store.queue_files import DIRECTORY_NAME, OPEN_FILES_MAX, QueueFiles
from dledger_py.ledger.machine import Applied, AppliedPoint, Committed
from dledger_py.migration.errors import MigrationRefused
from dledger_py.raft.membership import Configuration, encode
from dledger_py.raft.types import Entry, NodeId
from dledger_py.storage import DirectoryInUse, Identity, RealFiles, batch, open_snapshots
from dledger_py.storage.directory_id import DIRECTORY_ID_BITS
from dledger_py.storage.files import replace_file
from dledger_py.storage.formats import ENTRY_HEADER_BYTES, KIND_COMMAND, End
from dledger_py.storage.log_replacement import SNAPSHOTS_NAME
from dledger_py.storage.new_log import NewLog

STAGING_NAME: Final = ".dledger-import"
VERIFIED_NAME: Final = "verified"
LOCK_NAME: Final = "lock"

WRITE_BYTES: Final = 1 << 20
"""The size of one write. It is large enough to amortise the handover to the writer threads."""

WRITES_IN_FLIGHT_MAX: Final = 32
"""How many writes may wait for the disk. Reading continues for this long during a sync."""


def check_outside(into: Path, stores: Sequence[Path]) -> None:
    """Raise MigrationRefused if writing to `into` would change one of the source directories."""
    if into.exists() and not into.is_dir():
        raise MigrationRefused(f"{into} is not a directory")
    for store in stores:
        if into.resolve().is_relative_to(store.resolve()):
            raise MigrationRefused(f"{into} is inside the store {store}; choose another directory")


def check_destination(into: Path, members: Sequence[str]) -> None:
    """Raise MigrationRefused unless the members' directories can be created in `into`."""
    for directory in (into / member for member in members):
        if directory.is_symlink() or directory.is_mount():
            raise MigrationRefused(
                f"{directory} is a link or a mount point, so it cannot be replaced; import into "
                "another directory, and copy the result"
            )
        try:
            check_empty(RealFiles(), str(directory))
        except NotEmpty as error:
            raise MigrationRefused(f"{error}; an import never overwrites data") from error


def free_bytes(into: Path) -> int:
    """Return the free space at the destination, which may not exist yet."""
    absolute = into.absolute()
    existing = next(path for path in (absolute, *absolute.parents) if path.exists())
    return RealFiles().free_bytes(str(existing))


@contextmanager
def open_staging(into: Path) -> Iterator[Path]:
    """Lock and empty the staging directory, and remove it at the end of the `with` block.

    **Raises** MigrationRefused if another import is running, or if an earlier one had finished.
    """
    files, staging = RealFiles(), into / STAGING_NAME
    files.make_directory(str(staging))
    try:
        lock = files.lock(str(staging / LOCK_NAME))
    except DirectoryInUse as error:
        raise MigrationRefused(f"another import into {into} is running") from error
    try:
        if (staging / VERIFIED_NAME).exists():
            publish(staging)
            raise MigrationRefused(
                f"an earlier import into {into} was interrupted after its verification and has "
                "been completed; use its directories, or remove them to import again"
            )
        for directory in _directories(staging):
            shutil.rmtree(directory)
        yield staging
    finally:
        if not ((staging / VERIFIED_NAME).exists() and _directories(staging)):
            shutil.rmtree(staging, ignore_errors=True)
        lock.release()


def publish(staging: Path) -> None:
    """Durably move the verified directories to their final names."""
    files = RealFiles()
    replace_file(files, str(staging), VERIFIED_NAME, b"")
    for directory in _directories(staging):
        directory.rename(staging.parent / directory.name)
    files.fsync_directory(str(staging.parent))


def _directories(staging: Path) -> list[Path]:
    return sorted(path for path in staging.iterdir() if path.is_dir())


@define(eq=False, kw_only=True)
class _Member:
    identity: Identity
    directory: Path
    log: NewLog
    queues: ConsumeQueues
    writer: ThreadPoolExecutor


@define(eq=False)
class GroupWriter:
    """Applies commands to the state, and appends them to the logs of all members."""

    state: ReplicatedState
    end: End
    """The last entry that was passed to the writer threads."""
    _members: Sequence[_Member]
    _entries: list[Entry] = field(factory=list, init=False)
    _entries_bytes: int = field(default=0, init=False)
    _writes: deque[Future[None]] = field(factory=deque, init=False)

    def append(self, payload: bytes) -> Applied:
        """Append one command. **Blocks** if the disk falls behind."""
        index, term = self.end.index + len(self._entries) + 1, self.end.term
        position = self.end.position + self._entries_bytes + ENTRY_HEADER_BYTES
        applied = self.state.apply(Committed(index, term, position, memoryview(payload)))
        indexed = [effect for effect in applied.effects if type(effect) is IndexMessages]
        if applied.effects and type(last := applied.effects[-1]) is IndexLiteMessages:
            indexed.append(IndexMessages(LITE_INDEX, 0, last.first_offset, last.units))
        for member in self._members:
            member.queues.index_all(indexed)
        self._entries.append(Entry(index=index, term=term, kind=KIND_COMMAND, payload=payload))
        self._entries_bytes += ENTRY_HEADER_BYTES + len(payload)
        if self._entries_bytes >= WRITE_BYTES:
            self.flush()
        return applied

    def flush(self) -> End:
        """Pass all entries to the writer threads, and return the last one."""
        if self._entries:
            encoded = batch.encode(self.end, self._entries)
            self.end, self._entries, self._entries_bytes = encoded.end, [], 0
            self._writes += (one.writer.submit(one.log.append, encoded) for one in self._members)
            while len(self._writes) > WRITES_IN_FLIGHT_MAX * len(self._members):
                self._writes.popleft().result()
        return self.end

    def sync(self) -> None:
        """Make the logs and the consume queues durable, and store a snapshot of the state."""
        end = self.flush()
        point = AppliedPoint(index=end.index, term=end.term, position=end.position)
        snapshot = encode_snapshot(self.state, point)
        self._writes += (one.writer.submit(_sync, one, end, snapshot) for one in self._members)
        while self._writes:
            self._writes.popleft().result()

    def activate(self) -> None:
        """Allow members to start from the directories."""
        for member in self._members:
            member.log.activate(1 + randbits(DIRECTORY_ID_BITS))


def _sync(member: _Member, end: End, snapshot: bytes) -> None:
    member.log.sync()
    checkpoint = member.queues.checkpoint(checkpoint_name(end.index, end.term))
    while checkpoint.write_some():
        pass
    checkpoint.sync()
    directory = str(member.directory / SNAPSHOTS_NAME)
    open_snapshots(RealFiles(), directory, member.identity).write(end, (snapshot,))


@contextmanager
def open_group_writer(
    staging: Path, identities: Sequence[Identity], state: ReplicatedState, start: End
) -> Iterator[GroupWriter]:
    """Create a directory for each member, with a log that continues after `start`."""
    voters = tuple(sorted(NodeId(identity.member) for identity in identities))
    configuration = encode(Configuration(voters=voters))
    with ExitStack() as cleanup:
        members = []
        for identity in identities:
            directory = staging / identity.member
            log = NewLog(RealFiles(), str(directory), identity, start, configuration)
            cleanup.callback(_close, log)
            open_files_max = OPEN_FILES_MAX // len(identities)
            queues = ConsumeQueues(QueueFiles(directory / DIRECTORY_NAME, open_files_max))
            cleanup.callback(queues.close)
            writer = ThreadPoolExecutor(1, thread_name_prefix=f"writer of {identity.member}")
            cleanup.callback(writer.shutdown, cancel_futures=True)
            members.append(
                _Member(
                    identity=identity, directory=directory, log=log, queues=queues, writer=writer
                )
            )
        yield GroupWriter(state, start, members)


def _close(log: NewLog) -> None:
    with suppress(OSError):  # Either the log is synced, or another error is being reported.
        log.close()
