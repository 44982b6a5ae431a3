"""Saves the machine's state from time to time, so that a start applies only the end of the log.

Invariants:

- A snapshot is taken between two applied entries, of what is committed and on this disk. A worker
  thread writes it while the member goes on.
- It names its last entry, with that entry's CRC. At a start the log must have exactly this entry: a
  log that ends before it has lost committed entries, and the member must not start.
- A failed write is a FailStop, like any other.
- The log is trimmed only behind a snapshot that was taken after the machine was told: no start
  applies entries that are gone, or finds them in the state that it restores.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Never

import structlog
import trio
from attrs import frozen

from dledger_py.actors import FailStop, Inbox
from dledger_py.ledger.applier import Applier
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.driver import Driver
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.log_commands import commands_between
from dledger_py.ledger.machine import (
    Machine,
    Snapshot,
    SnapshottingMachine,
    StatePlace,
)
from dledger_py.runtime.host import Host
from dledger_py.storage import (
    Corrupt,
    FileSystem,
    Identity,
    Log,
    SnapshotPlace,
    Snapshots,
    StoredEntry,
    StoredSnapshot,
    WrongIdentity,
    open_snapshots,
)
from dledger_py.storage.formats import entry_crc

log = structlog.get_logger()

FOLDER = "snapshots"
LOOK_S = 0.2
"""How often the log's growth is checked, and whether it is on the disk."""

SLICE_S = 0.002
"""How long a snapshot is prepared on the event loop at a time."""

PAUSE_FACTOR = 30
"""After a slice of preparing, the snapshotter pauses up to so many times as long: a snapshot of
thousands of queues then takes 3 % of the event loop's time."""

PAUSE_S_MAX = 0.1
"""A slice in which the process stalled must not delay the snapshot, or a stop, for long."""

PACED_INTERVALS = 4
"""Pauses shrink as the log grows behind the snapshot, and end at so many `snapshot_every_bytes`: a
start after a crash applies all of that again."""


@frozen(kw_only=True)
class MachineSnapshots:
    """A machine with snapshots, and the place of the one that it was restored from."""

    machine: SnapshottingMachine
    snapshots: Snapshots
    start: StatePlace | None


async def restore_machine(
    config: LedgerConfig, files: FileSystem, machine: Machine, of: Log, host: Host
) -> MachineSnapshots | None:
    """Restore the machine from the newest snapshot, if it supports snapshots.

    **Raises** FailStop if a snapshot is damaged, or does not fit the log.
    """
    if not isinstance(machine, SnapshottingMachine):
        return None
    identity = Identity(cluster=config.cluster, group=config.group, member=config.node)
    try:
        snapshots, stored = await host.run_in_thread(
            open_folder, files, config.data_dir, identity, of
        )
    except (Corrupt, WrongIdentity, OSError) as error:
        raise FailStop(f"the snapshots of {config.node} cannot be used: {error}") from error
    start = None
    _check_reach(config, of, stored)
    if stored is not None and await _restore(machine, stored, of, host):
        place = stored.place
        start = StatePlace(index=place.index, term=place.term, position=place.position)
        log.info("snapshot.restored", index=start.index, size_bytes=len(stored.body))
    return MachineSnapshots(machine=machine, snapshots=snapshots, start=start)


def _check_reach(config: LedgerConfig, of: Log, stored: StoredSnapshot | None) -> None:
    """**Raises** FailStop if entries are missing between the snapshot and the log."""
    reached = stored.place.index if stored is not None else 0
    if reached < of.first_index - 1:
        raise FailStop(
            f"the log of {config.node} begins with entry {of.first_index}, but its newest snapshot"
            f" is of entry {reached}: put the folder {FOLDER} back, or have the member replaced"
            f" (dledger admin replaceMember -m {config.node})"
        )


async def _restore(
    machine: SnapshottingMachine, stored: StoredSnapshot, of: Log, host: Host
) -> bool:
    """False if the whole log has to be applied instead, which is complete then."""
    if machine.restore(stored.body):
        return True
    if of.first_index == 1:
        return False
    log.warning("snapshot.rebuilding", index=stored.place.index, first_index=of.first_index)
    commands = partial(commands_between, of, of.first_index, stored.place.index)
    await host.run_in_thread(machine.rebuild, stored.body, commands)
    return True


def open_folder(
    files: FileSystem, data_dir: str, identity: Identity, of: Log
) -> tuple[Snapshots, StoredSnapshot | None]:
    """The member's snapshots and the newest of them, checked against the log. **Blocks.**

    **Raises** Corrupt, WrongIdentity, OSError; Reopen for corruption in the log, which the next
    opening repairs.
    """
    snapshots = open_snapshots(files, f"{data_dir}/{FOLDER}", identity)
    if not snapshots.newest_index:
        return snapshots, None
    stored = snapshots.read(snapshots.newest_index)
    place = stored.place
    if place.index > of.last_index:
        raise Corrupt(
            data_dir,
            of.end_position,
            f"the log ends with entry {of.last_index}, but the state of entry {place.index} was"
            " written down: committed entries are missing",
        )
    if place.index < of.start.index:
        return snapshots, stored  # entries are missing, which `restore_machine` reports
    if place.index == of.start.index:
        found = (of.start.term, of.start.crc)
    else:
        try:
            (entry,) = of.read(place.index, 1)
        except Corrupt as error:
            raise Reopen(f"the last entry of the newest snapshot: {error}") from error
        found = (entry.term, entry_crc(entry.raw))
    if found != (place.term, place.crc):
        raise Corrupt(
            data_dir,
            place.position,
            f"entry {place.index} is not the last entry of the snapshot with its index",
        )
    return snapshots, stored


@frozen
class _Trim:
    """Entries up to `index` are not needed; the machine was told so by entry `told_at`."""

    index: int
    told_at: int


class Snapshotter:
    """Takes a snapshot once the log has grown enough, before it is trimmed, and at a stop."""

    def __init__(
        self,
        memory: MachineSnapshots,
        applier: Applier,
        of: Log,
        driver: Driver,
        config: LedgerConfig,
        host: Host,
    ) -> None:
        self._driver = driver
        self._trim: _Trim | None = None
        self._snapshots = memory.snapshots
        self._machine = memory.machine
        self._applier = applier
        self._log = of
        self._every_bytes = config.snapshot_every_bytes
        self._run_in_thread = host.run_in_thread
        self._last_position = applier.applied_position
        self._stopping = False
        self.taken = 0

    def trim(self, index: int) -> None:
        """Trim the log up to `index` once there is a snapshot of what is being applied at the
        moment."""
        before = self._trim.index if self._trim is not None else 0
        self._trim = _Trim(max(index, before), self._applier.applied_index + 1)

    async def run(self, inbox: Inbox[Never]) -> None:
        """**Raises** FailStop."""
        self._stopping = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._take_from_time_to_time)
            inbox.ready()
            try:
                await inbox.wait_closed()
            finally:
                self._stopping = True
            nursery.cancel_scope.cancel()
        if self._applier.applied_position > self._last_position:
            await self._take()

    async def _take_from_time_to_time(self) -> None:
        while True:
            await trio.sleep(LOOK_S)
            grown_bytes = self._applier.applied_position - self._last_position
            trim = self._trim
            due = trim is not None and self._applier.applied_index >= trim.told_at
            if due or grown_bytes >= self._every_bytes:
                with trio.CancelScope(shield=True):  # a stop waits for it, and ends its pauses
                    await self._take()
            if due and trim is not None and self._snapshots.newest_index >= trim.told_at:
                self._driver.trim_before(trim.index + 1)
                if self._trim is trim:
                    self._trim = None

    async def _take(self) -> None:
        applier = self._applier
        place = StatePlace(
            index=applier.applied_index,
            term=applier.applied_term,
            position=applier.applied_position,
        )
        if place.index <= self._snapshots.newest_index:
            return  # the log is being applied again, up to the newest snapshot
        snapshot = self._machine.capture(place)
        try:
            await self._prepare(place, snapshot)
            # Asynchronous flush lags behind, in a thread that tells the loop of no sync of its own.
            while self._log.durable_index < place.index:  # noqa: ASYNC110
                await trio.sleep(LOOK_S)
            size = await self._run_in_thread(self._write, place, snapshot)
        except OSError as error:
            raise FailStop(f"the snapshot at {place.index} cannot be written: {error}") from error
        finally:
            snapshot.end()
        self._last_position = place.position
        self.taken += 1
        log.info("snapshot.taken", index=place.index, term=place.term, size_bytes=size)

    async def _prepare(self, place: StatePlace, snapshot: Snapshot) -> None:
        await trio.lowlevel.checkpoint()  # capturing was a slice, too
        began_s = trio.current_time()
        while step := snapshot.prepare():
            if callable(step):
                await self._run_in_thread(step)
            if (slice_s := trio.current_time() - began_s) < SLICE_S:
                continue
            intervals = (self._applier.applied_position - place.position) / self._every_bytes
            await trio.sleep(0 if self._stopping else pause_s(slice_s, intervals=intervals))
            began_s = trio.current_time()

    def _write(self, place: StatePlace, snapshot: Snapshot) -> int:
        entry: StoredEntry
        (entry,) = self._log.read(place.index, 1)
        size = 0

        def counted() -> Iterator[bytes]:
            nonlocal size
            for chunk in snapshot.chunks():
                size += len(chunk)
                yield chunk

        snapshot.sync()
        self._snapshots.write(
            SnapshotPlace(
                index=place.index,
                term=place.term,
                position=place.position,
                crc=entry_crc(entry.raw),
            ),
            counted(),
        )
        snapshot.release()
        return size


def pause_s(slice_s: float, *, intervals: float) -> float:
    """The pause after a slice, when the log has grown by so many `snapshot_every_bytes` since the
    snapshot began."""
    return min(slice_s * PAUSE_FACTOR, PAUSE_S_MAX) * max(0.0, 1 - intervals / PACED_INTERVALS)
