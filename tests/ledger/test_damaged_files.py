"""A member repairs any damaged file, or else changes nothing and says what to do."""

import os
from contextlib import asynccontextmanager

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.actors import fail_stop_in
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.persistence import snapshotter
from dledger_py.ledger.repair import log_installer, log_repairer, snapshot_repairer
from dledger_py.storage import Corrupt
from tests.ledger.proposals import commands, commit_all, wait_directory_ids_recorded
from tests.ledger.snapshot_recorder import SnapshotRecorder, failed_start

COUNT = 40


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    for module in (log_installer, log_repairer, snapshot_repairer):
        monkeypatch.setattr(module, "RETRY_DELAY_S", 0.01)
        monkeypatch.setattr(module, "WARNING_INTERVAL_S", 0.0)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.005)


@pytest.fixture
def trimmed_group(open_group):
    """Provide a group with trimmed logs, and the directory of a member that has stopped."""

    @asynccontextmanager
    async def opened(size=3):
        async with open_group(size, machine=SnapshotRecorder, segment_size_bytes=400) as group:
            await group.start()
            leader = await group.wait_leader()
            if size > 1:
                await wait_directory_ids_recorded(group, *group.names)
            await commit_all(leader, commands(COUNT - 1))
            await group.wait_applied(COUNT - 1)
            ledgers = [member.ledger for member in group.members.values()]
            for ledger in ledgers:
                ledger.trim(15)
            await commit_all(leader, commands(1, first=COUNT - 1))
            await group.wait_until(lambda: all(ledger.log.first_index > 1 for ledger in ledgers))
            name = group.follower().name if size > 1 else leader.name
            await group.stop(name)
            yield group, group.folder / name

    return opened


def flip(path, at=-1):
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


DAMAGES = {
    "flipped": flip,
    "truncated": lambda path: os.truncate(path, path.stat().st_size - 1),
    "emptied": lambda path: os.truncate(path, 0),
    "removed": lambda path: path.unlink(),
}


def newest(directory, pattern):
    return max(directory.glob(pattern))


def contents(directory, pattern="**/*"):
    return {path: path.read_bytes() for path in directory.glob(pattern) if path.is_file()}


def events(logs, event):
    return [entry for entry in logs if entry["event"] == event]


def start_in_background(group, name):
    member = group.make(name)
    group.nursery.start_soon(member.run, trio.TASK_STATUS_IGNORED)
    return member


async def check_can_lead(group, name, count=COUNT):
    await group.wait_applied(count)
    await (await group.wait_leader()).ledger.transfer_leadership(name)
    await commit_all(await group.wait_leader(), commands(1, first=count))

    assert commands(count + 1) == group.members[name].machine.commands


@pytest.mark.parametrize("how", DAMAGES)
async def test_a_snapshot_is_fetched_from_a_peer_without_copying_the_log(trimmed_group, how):
    async with trimmed_group() as (group, directory):
        DAMAGES[how](newest(directory, "snapshots/*"))
        with capture_logs() as logs:
            await group.start(directory.name)
        await check_can_lead(group, directory.name)

    assert events(logs, "snapshot.repaired")[0]["peer"] in group.names
    assert not events(logs, "log.install_began")


async def test_an_older_snapshot_replaces_a_damaged_one_even_without_peers(trimmed_group):
    async with trimmed_group(1) as (group, directory):
        await group.start()
        await commit_all(await group.wait_leader(), commands(5, first=COUNT))
        await group.stop("n0")
        flip(newest(directory, "snapshots/*"))
        await group.start()
        machine = (await group.wait_leader()).machine
        assert list(directory.glob("snapshots/*.damaged"))

    assert (COUNT, commands(COUNT + 5)) == (machine.restored, machine.commands)
    assert not list(directory.glob("snapshots/*.damaged"))  # A newer snapshot has been written.


async def test_the_log_is_copied_if_the_peers_snapshots_are_beyond_its_end(trimmed_group):
    async with trimmed_group() as (group, directory):
        flip(newest(directory, "snapshots/*"))
        await commit_all(await group.wait_leader(), commands(5, first=COUNT))
        await group.wait_applied(COUNT + 5)
        others = [name for name in group.names if name != directory.name]
        for name in others:
            await group.stop(name)  # Stopping takes a snapshot.
        await group.start(*others)
        with capture_logs() as logs:
            await group.start(directory.name)
        await check_can_lead(group, directory.name, COUNT + 5)

    assert events(logs, "log.installed")


async def test_a_member_waits_and_keeps_its_files_while_no_peer_has_a_snapshot(trimmed_group):
    async with trimmed_group() as (group, directory):
        originals = contents(group.folder, "*/snapshots/*")
        for path in originals:
            flip(path)
        before = contents(directory, "snapshots/*")
        with capture_logs() as logs:
            member = start_in_background(group, directory.name)
            delayed, *_ = await group.wait_until(lambda: events(logs, "snapshot.repair_delayed"))

        assert ["CRC mismatch" in reason for reason in delayed["reasons"]] == [True, True]
        assert member.ledger.statistics() is None  # Raft is not running, so it cannot vote.
        assert before == contents(directory, "snapshots/*")
        path = next(path for path in originals if directory not in path.parents)
        path.write_bytes(originals[path])
        await check_can_lead(group, directory.name)


async def test_corruption_that_a_rebuild_finds_leads_to_a_repair(trimmed_group, monkeypatch):
    def rebuild(machine, body, commands):
        raise Corrupt("a segment", 7, "CRC mismatch")

    async with trimmed_group(1) as (group, _directory):
        monkeypatch.setattr(SnapshotRecorder, "restore", lambda machine, body: False)
        monkeypatch.setattr(SnapshotRecorder, "rebuild", rebuild)

        assert isinstance(await failed_start(group), Reopen)


@pytest.mark.parametrize("pattern", ["snapshots/*", "configuration-*"])
async def test_a_group_of_one_keeps_its_files_and_says_what_to_do(trimmed_group, pattern):
    async with trimmed_group(1) as (group, directory):
        flip(newest(directory, pattern))
        before = contents(directory, pattern), sorted(contents(directory))
        message = str(await failed_start(group))

    assert before == (contents(directory, pattern), sorted(contents(directory)))
    assert "restore a backup (dledger log restore)" in message


@pytest.mark.parametrize(
    "damage",
    [
        lambda directory: flip(newest(directory, "configuration-*")),
        lambda directory: min(directory.glob("*.log")).unlink(),
        lambda directory: flip(min(directory.glob("*.log")), 20),
        lambda directory: flip(newest(directory, "*.log"), 20),
    ],
    ids=["configuration", "first segment", "first header", "last header"],
)
async def test_a_log_whose_end_is_known_is_replaced_in_the_same_term(trimmed_group, damage):
    async with trimmed_group() as (group, directory):
        damage(directory)
        with capture_logs() as logs:
            await group.start(directory.name)
        await check_can_lead(group, directory.name)

    assert events(logs, "log.installed")


@pytest.mark.parametrize(
    "damage",
    [
        lambda directory: newest(directory, "*.log").unlink(),
        lambda directory: os.truncate(newest(directory, "*.log"), 0),
        lambda directory: [path.unlink() for path in directory.glob("*.log")],
        lambda directory: (directory / "install").write_bytes(b"damaged"),
    ],
    ids=["removed", "emptied", "all removed", "install file"],
)
async def test_a_log_whose_end_is_lost_is_replaced_only_in_a_later_term(trimmed_group, damage):
    async with trimmed_group() as (group, directory):
        damage(directory)
        before = contents(directory)
        with capture_logs() as logs:
            start_in_background(group, directory.name)
            delayed, *_ = await group.wait_until(lambda: events(logs, "log.install_delayed"))

        assert "dledger admin transferLeader" in delayed["reasons"][0]
        assert before == contents(directory)
        leader = await group.wait_leader()
        (other,) = set(group.names) - {leader.name, directory.name}
        await leader.ledger.transfer_leadership(other)
        await check_can_lead(group, directory.name)


@pytest.mark.parametrize(
    ("name", "how"), [("hard-state", "truncated"), ("hard-state", "removed"), ("birth", "emptied")]
)
async def test_a_member_without_its_vote_or_id_asks_to_be_replaced(trimmed_group, name, how):
    async with trimmed_group() as (group, directory):
        DAMAGES[how](directory / name)
        before = contents(directory)
        member = start_in_background(group, directory.name)
        await member.ended.wait()

    assert before == contents(directory)
    assert str(directory / name) in str(fail_stop_in(member.error))
    assert f"dledger admin replaceMember -m {directory.name}" in str(fail_stop_in(member.error))
