"""Tests for trimming the part of the log that a snapshot covers."""

import pytest

from dledger_py.ledger.machine import Applied
from dledger_py.storage.formats import segment_start
from tests.ledger.proposals import commit_all
from tests.ledger.snapshot_recorder import SnapshotRecorder, failed_start
from tests.polling import wait_until

pytestmark = pytest.mark.usefixtures("frequent_checks")


SMALL = {"segment_size_bytes": 2000, "snapshot_every_bytes": 1 << 30}


class TrimmingRecorder(SnapshotRecorder):
    """A `SnapshotRecorder` with a command that specifies which entries can be trimmed."""

    def apply(self, committed):
        applied = super().apply(committed)
        text = bytes(committed.payload)
        if text.startswith(b"trim "):
            return Applied(reply=applied.reply, effects=(("trim", int(text[5:])),))
        return applied


def enable_trimming(group):
    """Make each member trim its log when it performs a trim effect."""
    for member in group.members.values():
        performed = member.machine.performed
        if not isinstance(performed, EffectList):
            member.machine.performed = EffectList(member.ledger)


class EffectList(list):
    def __init__(self, ledger):
        super().__init__()
        self._ledger = ledger

    def extend(self, effects):
        for effect in effects:
            if effect[0] == "trim":
                self._ledger.trim(effect[1])


def long_commands(count, first=0):
    return [b"%0200d" % number for number in range(first, first + count)]


def segments(folder):
    return sorted(
        start for path in folder.iterdir() if (start := segment_start(path.name)) is not None
    )


async def wait_first_index(group, first, *names):
    await wait_until(
        lambda: not any(group.members[name].ledger.log.first_index < first for name in names)
    )


@pytest.fixture
def trimming_group(open_group):
    return lambda size, **settings: open_group(
        size, machine=TrimmingRecorder, **{**SMALL, **settings}
    )


async def test_all_members_trim_the_same_entries_and_keep_working(trimming_group, tmp_path):
    async with trimming_group(3) as group:
        await group.start()
        enable_trimming(group)
        leader = await group.wait_leader()
        await commit_all(leader, long_commands(60))
        boundary = leader.ledger.log.boundaries[-2]
        await leader.ledger.commit(b"trim %d" % boundary.index)
        await wait_first_index(group, boundary.index + 1, *group.names)
        await commit_all(leader, long_commands(20, first=60))
        await group.wait_applied(81)
        for name in group.names:
            log = group.members[name].ledger.log
            assert boundary == log.start
            assert boundary.position == group.members[name].ledger.first_position
            with pytest.raises(LookupError):
                log.read(1, 1)
            assert boundary.position == segments(tmp_path / name)[0]
        for name in group.names:
            await group.stop(name)
        await group.start()
        enable_trimming(group)
        leader = await group.wait_leader()

        assert 82 == await leader.ledger.commit(b"once more")
        assert {*group.names} == {*leader.ledger.members.voters}
        for name in group.names:
            assert boundary == group.members[name].ledger.log.start


async def test_entries_are_not_trimmed_until_a_snapshot_covers_them(trimming_group, tmp_path):
    async with trimming_group(1) as group:
        await group.start()
        enable_trimming(group)
        leader = await group.wait_leader()
        await commit_all(leader, long_commands(60))
        boundary = leader.ledger.log.boundaries[-1]
        written = []
        snapshots = leader.ledger.parts.snapshots
        drop = leader.ledger.parts.writer.trim
        leader.ledger.parts.writer.trim = lambda job: (
            written.append(snapshots.newest_index),
            drop(job),
        )
        trim_index = 1 + leader.ledger.applied_index
        await leader.ledger.commit(b"trim %d" % boundary.index)
        await wait_first_index(group, boundary.index + 1, "n0")

        assert [True] == [index >= trim_index for index in written]


async def test_trimmed_log_without_a_snapshot_stops_the_member(trimming_group, tmp_path):
    async with trimming_group(1) as group:
        await group.start()
        enable_trimming(group)
        leader = await group.wait_leader()
        await commit_all(leader, long_commands(60))
        boundary = leader.ledger.log.boundaries[-1]
        await leader.ledger.commit(b"trim %d" % boundary.index)
        await wait_first_index(group, boundary.index + 1, "n0")
        await group.stop("n0")
        for path in (tmp_path / "n0" / "snapshots").iterdir():
            path.unlink()
        message = str(await failed_start(group))

    assert "latest intact snapshot ends at entry 0" in message
    assert "replaceMember -m n0" in message


async def test_membership_changes_survive_trimming(trimming_group):
    async with trimming_group(4) as group:
        initial_members = {name: group.peers[name] for name in ("n0", "n1", "n2")}
        await group.start("n0", "n1", "n2", peers=initial_members)
        await group.start("n3", join=True, peers=group.peers)
        enable_trimming(group)
        leader = await group.wait_leader()
        await leader.ledger.add_member("n3", group.peers["n3"])
        await wait_until(
            lambda: all(
                "n3" in m.ledger.members.voters and (not m.ledger.members.changing)
                for m in group.members.values()
            )
        )
        await commit_all(leader, long_commands(60))
        boundary = leader.ledger.log.boundaries[-1]
        await leader.ledger.commit(b"trim %d" % boundary.index)
        await wait_first_index(group, boundary.index + 1, *group.names)
        for name in group.names:
            await group.stop(name)
        await group.start("n0", "n1", "n2", peers=initial_members)
        leader = await group.wait_leader()

        assert {*group.names} == {*leader.ledger.members.voters}
        assert leader.ledger.members.addresses_of("n3") == (group.peers["n3"],)
