"""Tests for writing snapshots and starting from them."""

import errno
import shutil
from collections.abc import Callable

import pytest
import trio
from attrs import define, field

from chaos.doubles.fault_injection import FaultyFiles
from dledger_py.actors import fail_stop_in
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.persistence import snapshotter
from dledger_py.runtime.host import RealHost
from dledger_py.storage import Corrupt, Log
from tests.ledger.proposals import commands, commit_all
from tests.ledger.snapshot_recorder import CapturedState, SnapshotRecorder, failed_start

pytestmark = pytest.mark.usefixtures("frequent_checks")


@define(eq=False)
class ObservedState(CapturedState):
    """Records how much of the log was on disk when the snapshot was written."""

    note: Callable[[], None] = field(kw_only=True)

    def sync(self):
        self.note()
        super().sync()


@define(eq=False)
class ObservingRecorder(SnapshotRecorder):
    """A `SnapshotRecorder` that has access to its log."""

    log: Log | None = None
    noted: list[tuple[int, int]] = field(factory=list)
    """For each snapshot, its last index and the last index that was on disk at that time."""

    def capture(self, place):
        def note():
            if self.log is not None:
                self.noted.append((place.index, self.log.durable_index))

        written = super().capture(place)
        return ObservedState(written.body, written.calls, note=note)


def non_restoring_machine():
    return SnapshotRecorder(willing=False)


def snapshots_of(folder):
    return sorted(path.name for path in (folder / "snapshots").iterdir())


async def test_shutdown_writes_a_snapshot_and_startup_applies_only_later_entries(
    open_group, tmp_path
):
    async with open_group(3, machine=SnapshotRecorder) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(10))
        name = group.follower().name
        await group.wait_applied(10)
        stopped = group.members[name].machine
        await group.stop(name)
        await commit_all(leader, commands(5, first=10))
        await group.start(name)
        await group.wait_applied(15, name)
        member = group.members[name]

        assert ["prepare", "prepare", "sync", "chunks", "release", "end"] == stopped.calls
        assert 10 == member.machine.restored
        assert 5 == len(member.machine.performed)
        assert commands(15) == member.machine.commands
        assert leader.machine.positions == member.machine.positions
        assert 1 == len(snapshots_of(tmp_path / name))


async def test_whole_group_restarts_from_its_snapshots(open_group):
    async with open_group(3, machine=SnapshotRecorder) as group:
        for life in range(3):
            await group.start()
            leader = await group.wait_leader()
            await commit_all(leader, commands(10, first=10 * life))
            await group.wait_applied(10 * (life + 1))
            restored = {member.machine.restored for member in group.members.values()}
            assert {10 * life} == restored
            for member in group.members.values():
                assert commands(10 * (life + 1)) == member.machine.commands
            for name in group.names:
                await group.stop(name)


@pytest.mark.parametrize("applied", ["when committed", "in a replay"])
async def test_time_spent_on_applying_makes_a_snapshot_due(
    open_group, tmp_path, monkeypatch, applied
):
    now_s = 0.0

    class SlowRecorder(SnapshotRecorder):
        def apply(self, committed):
            nonlocal now_s
            now_s += 0.4
            return super().apply(committed)

    monkeypatch.setattr(RealHost, "monotonic_s", staticmethod(lambda: now_s))
    async with open_group(1, machine=SlowRecorder) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(2))
        if applied == "in a replay":
            await group.stop("n0")
            shutil.rmtree(tmp_path / "n0" / "snapshots")
            await group.start()
            leader = await group.wait_leader()
        taker = leader.ledger.parts.snapshotter
        now_s += 5  # Idle time does not count.
        assert (0, False) == (taker.taken, taker._is_snapshot_due())

        monkeypatch.setattr(snapshotter, "STATE_BYTES_PER_INTERVAL", 1)
        await leader.ledger.commit(b"third")
        await group.wait_until(lambda: taker.taken)

        assert not taker._is_snapshot_due()

        await commit_all(leader, commands(3))  # A large state is saved less often.
        assert (1, False) == (taker.taken, taker._is_snapshot_due())


async def test_growing_log_is_snapshotted_repeatedly_and_snapshots_survive_a_kill(
    open_group, tmp_path
):
    async with open_group(1, machine=SnapshotRecorder, snapshot_every_bytes=2000) as group:
        await group.start()
        leader = await group.wait_leader()
        for number in range(200):
            await leader.ledger.commit(b"%0100d" % number)
        calls = leader.machine.calls
        while calls.count("end") < 3 or calls.count("prepare") > 2 * calls.count("end"):
            await trio.lowlevel.checkpoint()  # No file may be added or removed during the copy.
        shutil.copytree(tmp_path / "n0", tmp_path / "killed")
        await group.stop("n0")
        shutil.rmtree(tmp_path / "n0")
        (tmp_path / "killed").rename(tmp_path / "n0")
        await group.start()
        leader = await group.wait_leader()

        assert 0 < leader.machine.restored <= 200
        assert [b"%0100d" % number for number in range(200)] == leader.machine.commands
        await group.stop("n0")

        assert 2 == len(snapshots_of(tmp_path / "n0"))  # Older snapshots were deleted.


async def test_snapshot_is_not_written_before_its_entries_are_on_disk(open_group, tmp_path):
    disks = {}

    def files(name):
        return disks.setdefault(name, FaultyFiles(seed=name))

    settings = {
        "machine": ObservingRecorder,
        "flush": "async",
        "async_flush_ms": 600_000,
        "files": files,
    }
    async with open_group(1, **settings, snapshot_every_bytes=1) as group:
        await group.start()
        leader = await group.wait_leader()
        leader.machine.log = leader.ledger.log
        await commit_all(leader, commands(5))
        while not leader.machine.calls:
            await trio.lowlevel.checkpoint()
        for number in range(50):  # Keep the writer busy, so that it writes no watermark.
            await leader.ledger.commit(b"more %d" % number)
        await group.stop("n0")

    assert leader.machine.noted
    assert [] == [indices for indices in leader.machine.noted if indices[0] > indices[1]]
    assert "end" in leader.machine.calls


async def test_whole_log_is_replayed_if_the_state_machine_cannot_restore_the_snapshot(open_group):
    async with open_group(1, machine=non_restoring_machine) as group:
        await group.start()
        await commit_all(await group.wait_leader(), commands(5))
        await group.stop("n0")
        await group.start()
        leader = await group.wait_leader()

        assert commands(5) == leader.machine.commands
        assert 5 == len(leader.machine.performed)


async def test_member_whose_log_ends_before_its_snapshot_does_not_start(open_group, tmp_path):
    async with open_group(1, machine=SnapshotRecorder) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(5))
        shutil.copytree(tmp_path / "n0", tmp_path / "older")
        await commit_all(leader, commands(5, first=5))
        await group.stop("n0")
        shutil.copytree(tmp_path / "n0/snapshots", tmp_path / "older/snapshots", dirs_exist_ok=True)
        shutil.rmtree(tmp_path / "n0")
        (tmp_path / "older").rename(tmp_path / "n0")
        message = str(await failed_start(group))

    assert "committed entries are missing" in message


async def test_corrupt_last_entry_of_the_snapshot_is_repaired_on_reopening(open_group, monkeypatch):
    read = Log.read

    def corrupt_read(log, first_index, max_bytes):
        if max_bytes == 1:  # This is the read of the snapshot's last entry.
            raise Corrupt("a file", 7, "crc does not match")
        return read(log, first_index, max_bytes)

    async with open_group(1, machine=SnapshotRecorder) as group:
        await group.start()
        await commit_all(await group.wait_leader(), commands(5))
        await group.stop("n0")
        monkeypatch.setattr(Log, "read", corrupt_read)
        stop = await failed_start(group)

    assert isinstance(stop, Reopen)
    assert "entry at the end of the latest snapshot" in str(stop)


@pytest.mark.parametrize(("at", "harmless"), [(100, True), (-1, False)])
async def test_an_untrimmed_log_makes_up_for_a_damaged_snapshot(open_group, tmp_path, at, harmless):
    async with open_group(1, machine=SnapshotRecorder) as group:
        await group.start()
        await commit_all(await group.wait_leader(), commands(5))
        await group.stop("n0")
        (name,) = snapshots_of(tmp_path / "n0")
        path = tmp_path / "n0/snapshots" / name
        content = bytearray(path.read_bytes())
        content[at] ^= 1  # Corrupt the body or one of the two headers.
        path.write_bytes(content)
        await group.start()
        leader = await group.wait_leader()

        assert commands(5) == leader.machine.commands
        assert (5 if harmless else 0) == leader.machine.restored
        assert harmless or content == path.with_name(f"{name}.damaged").read_bytes()


async def test_disk_failure_while_writing_a_snapshot_stops_the_member(open_group):
    disk = FaultyFiles(seed=1)
    async with open_group(1, machine=SnapshotRecorder, files=lambda name: disk) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(5))
        disk.fail("create", errno.ENOSPC)
        await group.stop("n0")
        failure = fail_stop_in(leader.error)

    assert failure is not None
    assert "the snapshot at" in str(failure)
    assert "No space left" in str(failure)


async def test_a_failed_sync_stops_a_member_whose_snapshot_waits_for_it(open_group):
    disk = FaultyFiles(seed=1)
    settings = {"flush": "async", "snapshot_every_bytes": 1}
    async with open_group(
        1, machine=SnapshotRecorder, files=lambda name: disk, **settings
    ) as group:
        await group.start()
        leader = await group.wait_leader()
        disk.fail("fdatasync", errno.EIO)
        await commit_all(leader, commands(5))
        await leader.ended.wait()

    assert "Input/output error" in str(fail_stop_in(leader.error))


@pytest.mark.parametrize(
    "slice_s, intervals, pause_s",
    [(0.001, 0, 0.03), (0.001, 0.5, 0.015), (0.001, 1, 0), (0.001, 9, 0), (5, 0, 0.1)],
)
def test_pauses_between_slices_shrink_as_the_log_grows(slice_s, intervals, pause_s):
    assert pytest.approx(pause_s) == snapshotter.pause_s(slice_s, intervals=intervals)


async def test_shutdown_snapshot_is_written_without_pauses(open_group, monkeypatch):
    pauses = []
    monkeypatch.setattr(snapshotter, "SLICE_S", 0)
    monkeypatch.setattr(snapshotter, "pause_s", lambda slice_s, **_: pauses.append(slice_s) or 0)
    async with open_group(1, machine=SnapshotRecorder) as group:
        await group.start()
        leader = await group.wait_leader()
        await commit_all(leader, commands(1))
        await group.stop("n0")

    assert (2, []) == (leader.machine.calls.count("prepare"), pauses)
