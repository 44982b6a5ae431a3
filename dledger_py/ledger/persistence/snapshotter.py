"""Takes periodic snapshots of the state machine, so that startup replays only the end of the log.

Invariants:
- A snapshot is captured between two applied entries, and includes only entries that are committed
  and stored locally. A worker thread writes it while the member keeps running.
- A snapshot records the index, term and CRC of its last entry. At startup, the log must contain
  exactly that entry. If the log ends earlier, committed entries have been lost, and the member must
  not start.
- A failed snapshot write raises FailStop, like any other failed write.
- The log is trimmed only after the command that requested the trim is included in a snapshot.
  Startup therefore never needs to replay deleted entries, and the restored state never refers to
  them.
"""

from functools import partial
from typing import Never

import structlog
import trio
from attrs import frozen

from dledger_py.actors import FailStop, Inbox
from dledger_py.ledger.config import LedgerConfig, identity_of
from dledger_py.ledger.consensus.applier import Applier
from dledger_py.ledger.consensus.driver import Driver
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.machine import (
    AppliedPoint,
    Machine,
    Snapshot,
    SnapshottingMachine,
)
from dledger_py.ledger.persistence.log_commands import commands_between
from dledger_py.ledger.repair.snapshot_repairer import log_contains
from dledger_py.runtime.host import Host
from dledger_py.runtime.reactor import poll_until
from dledger_py.storage import (
    Corrupt,
    FileSystem,
    Identity,
    Log,
    Snapshots,
    StoredSnapshot,
    WrongIdentity,
    open_snapshots,
)
from dledger_py.storage.formats import End, entry_crc

log = structlog.get_logger()

SNAPSHOTS_DIRECTORY = "snapshots"
CHECK_INTERVAL_S = 0.25
"""How often to poll the log's size and durable index."""

APPLY_INTERVAL_S = 1.0
"""How much time the member may spend on applying entries before a snapshot is due.

A replay repeats that work, and the size of the entries says little about it. A crash just before a
snapshot is saved replays two intervals: the one that made it due, and the one in which it is taken.
"""

STATE_BYTES_PER_INTERVAL = 16 << 20
"""A larger state lengthens that interval in proportion. Otherwise, each entry's share of the cost
of snapshots would grow with the state.
"""

SLICE_S = 0.002
"""How long snapshot preparation may run on the event loop at a time."""

PAUSE_FACTOR = 30
"""The maximum pause after a time slice, as a multiple of the slice's duration.

With this factor, a snapshot of thousands of queues uses 3% of the event loop's time.
"""

PAUSE_S_MAX = 0.1
"""A cap on the pause, so that one stalled slice does not delay the snapshot or shutdown."""


@frozen(kw_only=True)
class MachineSnapshots:
    """A state machine, its snapshot store, and the last entry of the restored snapshot."""

    machine: SnapshottingMachine
    snapshots: Snapshots
    start: AppliedPoint | None


async def restore_machine(
    config: LedgerConfig, files: FileSystem, machine: Machine, raft_log: Log, host: Host
) -> MachineSnapshots | None:
    """Restore the state machine from the latest snapshot, if there is one.

    Return None if the state machine does not support snapshots. `snapshot_repairer` has ensured
    that no entries are missing between the snapshot and the start of the log.

    **Raises** FailStop if the snapshot is corrupt or does not match the log.
    """
    if not isinstance(machine, SnapshottingMachine):
        return None
    identity = identity_of(config)
    try:
        snapshots, stored_snapshot = await host.run_in_thread(
            load_latest_snapshot, files, config.data_dir, identity, raft_log
        )
    except (Corrupt, WrongIdentity, OSError) as error:
        raise FailStop(f"cannot load the snapshots of {config.node}: {error}") from error
    start = None
    if stored_snapshot is not None and await _restore(machine, stored_snapshot, raft_log, host):
        point = stored_snapshot.place
        start = AppliedPoint(index=point.index, term=point.term, position=point.position)
        log.info("snapshot.restored", index=start.index, size_bytes=len(stored_snapshot.body))
    return MachineSnapshots(machine=machine, snapshots=snapshots, start=start)


async def _restore(
    machine: SnapshottingMachine, stored_snapshot: StoredSnapshot, raft_log: Log, host: Host
) -> bool:
    """Load the snapshot into the state machine.

    Return False if the entire log must be replayed instead. This happens only if the log has never
    been trimmed. **Raises** Reopen if the log is corrupt.
    """
    if machine.restore(stored_snapshot.body):
        return True
    if raft_log.first_index == 1:
        return False
    log.warning(
        "snapshot.rebuilding", index=stored_snapshot.place.index, first_index=raft_log.first_index
    )
    commands = partial(
        commands_between, raft_log, raft_log.first_index, stored_snapshot.place.index
    )
    try:
        await host.run_in_thread(machine.rebuild, stored_snapshot.body, commands)
    except Corrupt as error:
        raise Reopen(f"the log is damaged: {error}") from error
    return True


def load_latest_snapshot(
    files: FileSystem, data_dir: str, identity: Identity, raft_log: Log
) -> tuple[Snapshots, StoredSnapshot | None]:
    """Return the opened snapshot store and its latest snapshot, checked against the log.

    This function blocks, so call it in a worker thread.

    **Raises** Corrupt if the snapshot is damaged or does not match the log, WrongIdentity if it
    belongs to another member, and OSError if a read fails. The function raises Reopen if the log is
    corrupt, because reopening repairs the log.
    """
    snapshots = open_snapshots(files, f"{data_dir}/{SNAPSHOTS_DIRECTORY}", identity)
    if not snapshots.newest_index:
        return snapshots, None
    stored_snapshot = snapshots.read(snapshots.newest_index)
    point = stored_snapshot.place
    if point.index > raft_log.last_index:
        raise Corrupt(
            data_dir,
            raft_log.end_position,
            f"the log ends at entry {raft_log.last_index}, but the latest snapshot includes "
            f"entry {point.index}, so committed entries are missing",
        )
    if not log_contains(raft_log, point):
        raise Corrupt(
            data_dir,
            point.position,
            f"log entry {point.index} does not match the snapshot's last entry",
        )
    return snapshots, stored_snapshot


@frozen
class _Trim:
    """A request to trim the log up to `index`, made by the command at index `requested_at`."""

    index: int
    requested_at: int


@frozen
class _Mark:
    """The applier's position in the log and its `busy_s` at one moment."""

    position: int
    busy_s: float


class Snapshotter:
    """Takes a snapshot after each interval, before a trim, and at shutdown.

    An interval ends after `APPLY_INTERVAL_S` or `snapshot_every_bytes`, whichever comes first.
    """

    def __init__(
        self,
        restored: MachineSnapshots,
        applier: Applier,
        raft_log: Log,
        driver: Driver,
        config: LedgerConfig,
        host: Host,
    ) -> None:
        self._driver = driver
        self._trim: _Trim | None = None
        self._snapshots = restored.snapshots
        self._machine = restored.machine
        self._applier = applier
        self._log = raft_log
        self._every_bytes = config.snapshot_every_bytes
        self._run_in_thread = host.run_in_thread
        self._saved = self._mark()
        self._every_s = APPLY_INTERVAL_S
        self._stopping = False
        self.taken = 0

    def trim(self, index: int) -> None:
        """Trim the log up to `index` after the current entry has been included in a snapshot."""
        previous_index = self._trim.index if self._trim is not None else 0
        self._trim = _Trim(max(index, previous_index), self._applier.applied_index + 1)

    async def run(self, inbox: Inbox[Never]) -> None:
        """Take snapshots until the inbox is closed, and then take a final one if necessary.

        **Raises** FailStop if a snapshot cannot be written.
        """
        self._stopping = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._take_periodically)
            inbox.ready()
            try:
                await inbox.wait_closed()
            finally:
                self._stopping = True
            nursery.cancel_scope.cancel()
        if self._applier.applied_position > self._saved.position:
            await self._take_snapshot()

    def _mark(self) -> _Mark:
        return _Mark(self._applier.applied_position, self._applier.busy_s)

    def _intervals_since(self, mark: _Mark) -> float:
        return max(
            (self._applier.applied_position - mark.position) / self._every_bytes,
            (self._applier.busy_s - mark.busy_s) / self._every_s,
        )

    def _is_trim_due(self) -> bool:
        return self._trim is not None and self._applier.applied_index >= self._trim.requested_at

    def _is_snapshot_due(self) -> bool:
        return self._intervals_since(self._saved) >= 1 or self._is_trim_due()

    async def _take_periodically(self) -> None:
        while True:
            await poll_until(self._is_snapshot_due, CHECK_INTERVAL_S)
            trim = self._trim if self._is_trim_due() else None
            await self._take_snapshot(shield=True)  # Shutdown waits for the snapshot.
            if trim is not None and self._snapshots.newest_index >= trim.requested_at:
                self._driver.trim_before(trim.index + 1)
                if self._trim is trim:
                    self._trim = None

    async def _take_snapshot(self, *, shield: bool = False) -> None:
        applier = self._applier
        point = AppliedPoint(
            index=applier.applied_index,
            term=applier.applied_term,
            position=applier.applied_position,
        )
        if point.index <= self._snapshots.newest_index:
            return  # The replay has not yet advanced beyond the latest snapshot.
        snapshot, captured = self._machine.capture(point), self._mark()
        try:
            with trio.CancelScope(shield=shield):
                await self._prepare(snapshot, captured)
            # With asynchronous flush, the log may not be durable yet. The writer thread does not
            # notify the event loop of its background syncs, so poll. This wait is never shielded,
            # because it does not end if the sync fails.
            while self._log.durable_index < point.index:  # noqa: ASYNC110
                await trio.sleep(CHECK_INTERVAL_S)
            with trio.CancelScope(shield=shield):
                size = await self._run_in_thread(self._write, point, snapshot)
        except OSError as error:
            raise FailStop(f"cannot write the snapshot at index {point.index}: {error}") from error
        finally:
            snapshot.end()
        self._saved = captured
        self._every_s = APPLY_INTERVAL_S * max(1, size / STATE_BYTES_PER_INTERVAL)
        self.taken += 1
        log.info("snapshot.taken", index=point.index, term=point.term, size_bytes=size)

    async def _prepare(self, snapshot: Snapshot, captured: _Mark) -> None:
        # Yield, because capturing the state counts as a time slice.
        await trio.lowlevel.checkpoint()
        started_s = trio.current_time()
        while step := snapshot.prepare():
            if callable(step):
                await self._run_in_thread(step)
            if (slice_s := trio.current_time() - started_s) < SLICE_S:
                continue
            intervals = self._intervals_since(captured)
            await trio.sleep(0 if self._stopping else pause_s(slice_s, intervals=intervals))
            started_s = trio.current_time()

    def _write(self, point: AppliedPoint, snapshot: Snapshot) -> int:
        (entry,) = self._log.read(point.index, 1)
        snapshot.sync()
        place = End(point.index, point.term, point.position, entry_crc(entry.raw))
        size = self._snapshots.write(place, snapshot.chunks())
        snapshot.release()
        return size


def pause_s(slice_s: float, *, intervals: float) -> float:
    """Return the length of the pause after a time slice of `slice_s` seconds.

    `intervals` is how much has been applied since the snapshot was captured. A crash would force
    all of it to be replayed, so the pauses get shorter, and end when the next snapshot is due.
    """
    return min(slice_s * PAUSE_FACTOR, PAUSE_S_MAX) * max(0.0, 1 - intervals)
