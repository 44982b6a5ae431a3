"""Tests for the scrubber, which finds corruption in entries that are not otherwise read.

The corruption is logged, and it is repaired when the data directory is reopened.
"""

import pytest
import trio
from structlog.testing import capture_logs

from dledger_py.actors import fail_stop_in
from dledger_py.ledger.errors import Reopen
from dledger_py.ledger.repair import scrubber
from dledger_py.storage import sparse_index
from dledger_py.storage.log import ScrubResult
from tests.ledger.faulty_disks import Disks, places
from tests.ledger.proposals import commands, commit_all
from tests.polling import wait_until

SETTINGS = {"segment_size_bytes": 700, "scrub_max_bytes_per_s": 1 << 40}


@pytest.fixture(autouse=True)
def continuous_scrubbing(monkeypatch):
    monkeypatch.setattr(scrubber, "PASS_INTERVAL_S", 0.0)
    monkeypatch.setattr(scrubber, "SLICE_BYTES", 300)
    monkeypatch.setattr(
        sparse_index, "INDEX_INTERVAL_BYTES", 100
    )  # Opening the log then reads less of each full segment.


async def corrupt_leader(group, disks, folder):
    """Commit some commands, and corrupt one of them on the leader."""
    await group.start()
    leader = await group.wait_leader()
    await commit_all(leader, commands(40))
    await group.wait_applied(40)
    raw = disks.log_bytes(folder, leader.name)
    disks.flip(folder, leader.name, places(raw)[20] + 45)
    return leader


async def test_leader_that_finds_corruption_steps_down_and_is_repaired_on_reopening(
    open_group, tmp_path
):
    disks = Disks()
    async with open_group(3, files=disks, **SETTINGS) as group:
        leader = await corrupt_leader(group, disks, tmp_path)
        await leader.ended.wait()
        stop = fail_stop_in(leader.error)
        assert isinstance(stop, Reopen)
        assert "the log is damaged" in str(stop)
        assert "leader" != leader.ledger.view.role
        with capture_logs() as logs:
            await group.start(leader.name)
        successor = await group.wait_leader()
        await commit_all(successor, commands(3, first=40))
        await group.wait_applied(43)

        assert "log.repaired" in [event["event"] for event in logs]
        assert [commands(43)] * 3 == [group.members[n].machine.commands for n in group.names]


async def test_corruption_found_while_applying_the_log_is_repaired_at_the_next_startup(
    open_group, tmp_path
):
    disks = Disks()
    # The scrubber would find the corruption much later.
    settings = SETTINGS | {"scrub_max_bytes_per_s": 1}
    async with open_group(3, files=disks, **settings) as group:
        name = (await corrupt_leader(group, disks, tmp_path)).name
        await group.stop(name)
        await group.start(name)
        stopped = group.members[name]
        await stopped.ended.wait()
        stop = fail_stop_in(stopped.error)
        assert isinstance(stop, Reopen)
        assert str(stop).startswith("the applier failed: Corrupt(")
        with capture_logs() as logs:
            await group.start(name)
        await group.wait_applied(40)

        assert "log.repaired" in [event["event"] for event in logs]
        assert [commands(40)] * 3 == [group.members[n].machine.commands for n in group.names]


async def test_single_member_keeps_running_after_finding_corruption(open_group, tmp_path):
    disks = Disks()
    async with open_group(1, files=disks, **SETTINGS) as group:
        with capture_logs() as logs:
            leader = await corrupt_leader(group, disks, tmp_path)
            await wait_until(lambda: any(event["event"] == "log.corrupted" for event in logs))

        assert 41 == await leader.ledger.commit(b"goes on")


async def test_intact_log_is_scrubbed_repeatedly_while_the_members_keep_working(
    open_group, monkeypatch
):
    disks = Disks()
    async with open_group(3, files=disks, **SETTINGS) as group:
        await group.start()
        leader = await group.wait_leader()
        passes = []
        scrub = leader.ledger.log.scrub
        monkeypatch.setattr(
            type(leader.ledger.log),
            "scrub",
            lambda of, position, size: (passes.append(position), scrub(position, size))[1],
        )
        await commit_all(leader, commands(40))
        begun = len(passes)
        await wait_until(lambda: passes[begun:].count(0) >= 10)
        await commit_all(leader, commands(5, first=40))
        await group.wait_applied(45)

        assert not any(member.ended.is_set() for member in group.members.values())


async def test_scrubbing_is_rate_limited(autojump_clock, monkeypatch):
    """At 5 MB/s, 20 slices of 256 KiB are read per second. The next pass starts an hour later."""
    monkeypatch.undo()
    monkeypatch.setattr(scrubber, "LOG_INTERVAL_S", 0.99)
    begins = []

    class Log:
        first_position, end_position = 0, 10 << 20

        def scrub(self, position, size):
            begins.append(trio.current_time())
            stop = position + size
            return ScrubResult(
                start_position=position, stop_position=stop, at_end=stop == 40 * size
            )

    class Host:
        async def run_in_thread(self, fn, *args, abandon_on_cancel):
            return fn(*args)

    task = scrubber.Scrubber(Log(), 5 << 20, members=None, driver=None, host=Host())
    began = trio.current_time()
    with trio.move_on_after(3601), capture_logs() as logs:
        await task.work()
    times = [at - began for at in begins]

    assert [0.05 * (n + 1) for n in range(40)] == pytest.approx(times[:40])
    assert 3600.05 == pytest.approx(times[40])
    assert 50 == next(event["percent"] for event in logs if event.get("what") == "scrubbing")
    assert (10 << 20, 2) in [(event.get("size_bytes"), event.get("took_s")) for event in logs]
