"""Ensures that a member has a snapshot from which it can start.

A snapshot is derived from committed entries, so its loss does not affect what the member has voted
for or acknowledged. The repair nevertheless runs before Raft is started, because a member without
its state cannot apply entries. It uses the first of these sources that is available:

1. An older snapshot that the log continues, or the log alone if it has never been trimmed.
2. Another member's snapshot whose last entry is in the local log. The log stays unchanged.
3. A copy of another member's log and snapshot. This is needed if that snapshot's last entry is not
   in the local log. The entry is committed, so the local log either ends before it or has an
   uncommitted entry in its place. A copy that reaches the entry therefore contains every local
   entry that can ever be committed (see `dledger_py.raft.far_behind`).

Invariants: No file is changed until a replacement has been verified.

See also: `storage.snapshots` for the files, `log_repairer` for the repair of the log, and
`snapshotter` for how the snapshot is restored afterwards.
"""

import structlog
import trio
from attrs import define
from crc32c import crc32c

from dledger_py.ledger.config import LedgerConfig, identity_of
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.repair.fetch_client import FetchFailed, FetchSources, snapshot_of
from dledger_py.ledger.repair.log_installer import DamagedLog
from dledger_py.ledger.repair.log_repairer import RETRY_DELAY_S, WARNING_INTERVAL_S, NeedsCopy
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt, FileSystem, Log, StoredSnapshot, open_snapshots
from dledger_py.storage.formats import End, entry_crc
from dledger_py.storage.log_replacement import SNAPSHOTS_NAME
from dledger_py.storage.snapshots import examine_snapshots, set_aside

log = structlog.get_logger()


@define(eq=False, kw_only=True)
class SnapshotRepairer:
    """Repairs the snapshots in one member's data directory, which the caller has opened."""

    config: LedgerConfig
    files: FileSystem
    host: Host
    local_log: Log

    async def repair_locally(self) -> Corrupt | None:
        """Fall back to intact local data if necessary. Return the damage if that is impossible.

        **Raises** Corrupt if a newer release wrote a snapshot, WrongIdentity if another member did,
        and OSError if a disk operation fails.
        """
        index, damaged = await self.host.run_in_thread(
            examine_snapshots, self.files, self._directory, identity_of(self.config)
        )
        for error in damaged:
            log.warning(
                "snapshot.damaged", node=self.config.node, file=error.file, reason=error.reason
            )
        if index < self.local_log.start.index:
            reason = (
                f"the log starts at entry {self.local_log.first_index}, but the latest intact "
                f"snapshot ends at entry {index}"
            )
            if not damaged:
                return Corrupt(self._directory, 0, reason)
            return Corrupt(damaged[0].file, damaged[0].offset, f"{damaged[0].reason}; {reason}")
        if damaged:
            await self.host.run_in_thread(set_aside, self.files, self._directory, damaged)
            log.warning("snapshot.repaired", node=self.config.node, index=index, peer=None)
        return None

    async def fetch(self, others: FetchSources) -> None:
        """Store another member's snapshot, waiting as long as necessary.

        **Durability**: the snapshot is on disk on return. **Raises** NeedsCopy if the log must be
        replaced too, Reopen if the log is corrupt, and OSError if a disk operation fails.
        """
        logged_at = trio.current_time()
        while True:
            reasons, needs_copy = [], None
            for peer in others.names:
                try:
                    snapshot = await self._fetch_from(others, peer)
                except FetchFailed as error:
                    reasons.append(f"{peer}: {error}")
                except NeedsCopy as error:
                    needs_copy = error
                else:
                    await self.host.run_in_thread(self._store, snapshot)
                    index = snapshot.place.index
                    log.warning("snapshot.repaired", node=self.config.node, index=index, peer=peer)
                    return
            if needs_copy is not None:
                raise needs_copy
            if trio.current_time() - logged_at >= WARNING_INTERVAL_S:
                logged_at = trio.current_time()
                log.warning("snapshot.repair_delayed", node=self.config.node, reasons=reasons)
            await trio.sleep(RETRY_DELAY_S)

    @property
    def _directory(self) -> str:
        return f"{self.config.data_dir}/{SNAPSHOTS_NAME}"

    async def _fetch_from(self, others: FetchSources, peer: str) -> StoredSnapshot:
        async with others.connect_to(peer, self.host) as fetch:
            remote = await fetch.describe()
            place = snapshot_of(remote).place
            if place.index < self.local_log.start.index:
                raise FetchFailed(
                    f"the peer's latest snapshot (index {place.index}) is older than the start of "
                    "the local log"
                )
            if not await self.host.run_in_thread(log_contains, self.local_log, place):
                raise NeedsCopy(others, DamagedLog(end_position=place.position))
            body = bytearray()
            while len(body) < remote.snapshot_bytes:
                body += await fetch.read_snapshot(place.index, len(body))
        if crc32c(body) != remote.snapshot_crc:
            raise FetchFailed(f"CRC mismatch in the body of snapshot {place.index}")
        return StoredSnapshot(place=place, body=bytes(body))

    def _store(self, snapshot: StoredSnapshot) -> None:
        identity = identity_of(self.config)
        _index, damaged = examine_snapshots(self.files, self._directory, identity)
        set_aside(self.files, self._directory, damaged)
        snapshots = open_snapshots(self.files, self._directory, identity)
        snapshots.write(snapshot.place, [snapshot.body])


def log_contains(raft_log: Log, point: End) -> bool:
    """Check whether a snapshot's last entry is in the log or directly precedes it.

    **Blocks** for one read. **Raises** Reopen if the entry is corrupt, because that repairs it.
    """
    start = raft_log.start
    if not start.index < point.index <= raft_log.last_index:
        return (point.index, point.term, point.crc) == (start.index, start.term, start.crc)
    try:
        (entry,) = raft_log.read(point.index, 1)
    except Corrupt as error:
        raise Reopen(
            f"the log entry at the end of the latest snapshot is corrupt: {error}"
        ) from error
    return (entry.term, entry_crc(entry.raw)) == (point.term, point.crc)
