"""Tests that a filling disk costs only abandoned backlogs, and otherwise refuses sends."""

from functools import partial
from unittest.mock import AsyncMock

import pytest

from dledger_py.admin import Admin
from dledger_py.broker.archive.archive import MemberArchive
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.retention.unread_losses import UnreadLosses
from dledger_py.broker.state import archive
from dledger_py.broker.state.commands.idle_groups import RecordGroupUse
from dledger_py.broker.state.commands.jobs import PurgeMessages
from dledger_py.broker.state.commands.losses import note_loss
from dledger_py.broker.state.commands.offsets import CommitOffsets, ResetOffsets, Unsubscribe
from dledger_py.broker.store.disk_monitor import DiskMonitor, Space
from dledger_py.client import ResponseError, connect
from dledger_py.embedded import open_cluster
from dledger_py.storage.files import RealFiles
from tests.broker.retention import backlogs
from tests.broker.retention.backlogs import (
    FLOOR_BYTES,
    JOB_BYTES,
    abandon_a_job,
    archive_jobs,
    check_only_on_request,
    push_out,
)
from tests.broker.running_brokers import send
from tests.monitoring.scraping import scrape
from tests.polling import wait_until

DAY_MS = 86_400_000
SHORT = 2 * FLOOR_BYTES - 100
FULL = FLOOR_BYTES - 100

open_session = partial(backlogs.open_session, abandoned_after_s=7 * 86_400)


@pytest.fixture(autouse=True)
def checks_on_request(monkeypatch):
    check_only_on_request(monkeypatch)


@pytest.fixture
def check_with(monkeypatch):
    """Return a function that sets the leader's free space, and applies the retention limits."""

    async def check(session, free_bytes):
        monkeypatch.setattr(RealFiles, "free_bytes", lambda *_args: free_bytes)
        disk = session.leader.broker.context.disk
        disk.check()
        await session.check()
        disk.holdings = await session.leader.broker.parts.retention.current.holders.measure()

    return check


async def leave_idle(session, group, days):
    """Record that a group's last consumer left this long ago."""
    broker = session.leader.broker.context
    since_ms = broker.now_ms() - int(days * DAY_MS)
    await broker.proposer.commit(RecordGroupUse(stamped_ms=since_ms, used=(group,)))
    await broker.proposer.commit(RecordGroupUse(stamped_ms=since_ms, idle=(group,)))


async def test_only_a_backlog_that_was_unused_for_a_week_loses_its_oldest_jobs(
    tmp_path, check_with
):
    async with open_session(tmp_path) as session:
        await archive_jobs(session, 3)
        for days, free_bytes in ((6.9, FULL), (7.1, 2 * FLOOR_BYTES)):
            await leave_idle(session, "workers", days)
            await check_with(session, free_bytes)
            assert session.losses() == []

        for _ in range(2):  # The file has not been deleted yet, which must not count again.
            await check_with(session, SHORT)

        left = await session.read("Jobs")
        assert left in ([1, 2, 3, 4, 5], [2, 3, 4, 5])
        (loss,) = session.losses()
        assert loss.startswith(f"retention deleted {left[0]} message")


async def test_a_small_abandoned_backlog_goes_before_a_large_one_in_use(tmp_path, check_with):
    async with open_session(tmp_path) as session:
        await session.put_topic("Old")
        for topic in ("Old", "Jobs"):
            await session.commit("gone", topic, 0)
        await session.send("Old", [0])
        await archive_jobs(session, 2)
        await leave_idle(session, "gone", 8)
        await check_with(session, SHORT)

        assert await session.read("Old") == []
        assert await session.read("Jobs") == [0, 1, 2, 3]


async def test_dead_letters_and_what_a_rule_keeps_are_never_given_up(tmp_path, check_with):
    async with open_session(tmp_path) as session:
        await session.put_topic("Jobs", "+reserve.time=9999,+reserve.mode=consumed")
        await session.put_topic("%DLQ%workers")
        await session.commit("workers", "%DLQ%workers", 0)
        await session.send("%DLQ%workers", range(5), JOB_BYTES)
        await archive_jobs(session, 1)
        await leave_idle(session, "workers", 8)
        await check_with(session, SHORT)

        assert await session.read("%DLQ%workers") == [0, 1, 2, 3, 4]
        assert await session.read("Jobs") == [0, 1]


@pytest.mark.parametrize(
    ("free_bytes", "settings"), [(FLOOR_BYTES * 3 // 2, {}), (SHORT, {"abandoned_after_s": 0})]
)
async def test_nothing_is_given_up_in_vain_or_against_the_setting(
    tmp_path, check_with, free_bytes, settings
):
    async with open_session(tmp_path, **settings) as session:
        await archive_jobs(session, 1)
        await leave_idle(session, "workers", 8)
        await check_with(session, free_bytes)

        assert await session.read("Jobs") == [0, 1]


async def test_what_a_failing_archive_could_not_take_stays(tmp_path, check_with, monkeypatch):
    async with open_session(tmp_path) as session:
        monkeypatch.setattr(MemberArchive, "store_all", AsyncMock(side_effect=StoreFailed("down")))
        await session.send("Jobs", range(20), JOB_BYTES)
        await leave_idle(session, "workers", 8)
        await check_with(session, FULL)

        assert await session.read("Jobs") == list(range(20))
        with pytest.raises(ResponseError, match=r"nearly full.* of Jobs for workers"):
            await session.send("Jobs", [20])


@pytest.mark.parametrize(
    "command",
    [
        CommitOffsets(stamped_ms=1, commits=(("workers", "Jobs", 0, 4),)),
        PurgeMessages(
            stamped_ms=1, group="workers", topic="Jobs", scheduled=False, pull_retries=True
        ),
        Unsubscribe(stamped_ms=1, group="workers", topic="Jobs"),
    ],
    ids=["consume", "purge", "unsubscribe"],
)
async def test_a_full_disk_in_a_group_of_two_refuses_sends_until_the_backlog_is_finished(
    tmp_path, monkeypatch, command
):
    async with open_session(tmp_path, 2) as session:
        await archive_jobs(session, 2)
        broker = session.leader.broker
        (follower,) = broker.context.other_members()
        capacity_bytes = session.state.archive.disk_bytes - 100

        def space(disk):
            used_bytes = session.state.archive.disk_bytes
            is_follower = disk.settings.config.node == follower
            return Space(2 * (capacity_bytes - used_bytes) if is_follower else 1 << 40, used_bytes)

        async def check():
            await session.check()
            await broker.parts.settings_survey.current._query_members()
            broker.context.disk.holdings = await broker.parts.retention.current.holders.measure()
            broker.context.disk.check()
            broker.monitor.archive.check()

        monkeypatch.setattr(DiskMonitor, "own_space", space)
        await check()
        with pytest.raises(ResponseError, match=r"nearly full.* of Jobs for workers"):
            await session.send("Jobs", [4])
        (warning,) = (event.text for event in broker.monitor.events.all() if "room" in event.key)
        assert f"the disk of {follower} is 100% full" in warning
        at_risk = (await scrape(broker.monitor)).values(
            "dledger_unfinished_at_risk_bytes", topic="Jobs", consumer_group="workers"
        )
        assert at_risk[0] > 4 * JOB_BYTES

        await broker.context.proposer.commit(command)
        await check()

        await session.send("Jobs", [4])
        assert session.losses() == []
        assert broker.monitor.events.counts["retention.room_recovered"] == 1


@pytest.mark.parametrize(
    "command",
    [
        CommitOffsets(stamped_ms=1, commits=(("workers", "Jobs", 0, 0),)),
        ResetOffsets(stamped_ms=1, group="others", topic="Jobs", queues=((0, 0),)),
    ],
    ids=["return", "rewind"],
)
async def test_a_new_need_stops_a_planned_deletion(tmp_path, check_with, monkeypatch, command):
    async with open_session(tmp_path) as session:
        await archive_jobs(session, 1)
        await session.commit("others", "Jobs", 2)
        await leave_idle(session, "workers", 8)
        replies = []

        async def commit_after_planning(losses):
            replies.append(await losses.broker.proposer.commit(command))
            return {}

        monkeypatch.setattr(UnreadLosses, "find_readers", commit_after_planning)
        await check_with(session, SHORT)

        assert replies
        assert await session.read("Jobs") == [0, 1]


async def test_the_week_starts_anew_after_a_pop_and_after_a_restore(tmp_path):
    async with open_session(tmp_path) as session:
        await session.send("Jobs", [0])
        await leave_idle(session, "workers", 8)
        await session.pop("Jobs")
        assert session.state.idle_groups.rows() == []

        await leave_idle(session, "workers", 8)
        note_loss(session.state)
        assert session.state.idle_groups.rows() == []


async def test_a_consumer_that_finds_nothing_between_two_checks_counts_as_use():
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        await abandon_a_job(cluster, mq)
        await mq.create_topic("Empty")
        broker = (await cluster.group.wait_leader()).broker
        idle = broker.context.state.idle_groups.since_ms
        await wait_until(lambda: not broker.context.client_table.consumer_group("workers"))
        await broker.parts.retention.current.check()
        since_ms = idle["workers"]
        await cluster.clock.advance(days=1)
        assert idle == {"workers": since_ms}

        async with mq.pop_consumer("workers", "Empty"):
            await wait_until(lambda: not idle)
            await broker.parts.retention.current.check()
            assert not idle


async def test_health_names_the_backlogs_that_fill_the_archive_table(monkeypatch):
    async with open_cluster() as cluster, connect(cluster.address) as mq:
        await abandon_a_job(cluster, mq)
        broker = (await cluster.group.wait_leader()).broker
        await cluster.clock.advance(days=4)
        monkeypatch.setattr(archive.Archive, "used_share", 0.8)
        broker.context.disk.holdings = await broker.parts.retention.current.holders.measure()

        findings = (await Admin(cluster.address).health()).findings

    (finding,) = (finding for finding in findings if "of Jobs for workers" in finding.text)
    assert finding.severity.name == "DEGRADED"


async def test_only_an_abandoned_backlog_makes_room_in_the_archive_table(tmp_path, monkeypatch):
    async with open_session(tmp_path) as session:
        for number in range(3):
            await session.send("Jobs", [number])
            await push_out(session)
        monkeypatch.setattr(archive, "ROWS_MAX", 6)
        await session.check()
        assert await session.read("Jobs") == [0, 1, 2]

        await leave_idle(session, "workers", 8)
        await session.check()
        assert await session.read("Jobs") == [1, 2]


async def test_a_burst_is_refused_without_waiting_for_the_periodic_check(tmp_path, monkeypatch):
    async with open_session(tmp_path) as session:
        session.leader.broker.context.disk.check()
        monkeypatch.setattr(DiskMonitor, "check", lambda _disk: None)
        monkeypatch.setattr(RealFiles, "free_bytes", lambda *_args: FULL)

        with pytest.raises(ResponseError, match="nearly full"):
            await session.flood(FLOOR_BYTES // 4)


async def test_consumers_stop_writing_before_the_group_loses_its_leader(tmp_path, check_with):
    async with open_session(tmp_path) as session:
        broker = session.leader.broker
        await session.send("Jobs", range(3))
        await send(session.client, "Jobs", b"3", properties="DELAY\x0118\x02")
        schedulers = broker.parts.redelivery.current, broker.parts.deliveries.current
        for percent, may_copy in ((70, True), (60, False)):
            await check_with(session, FLOOR_BYTES * percent // 100)
            await session.pop("Jobs")
            assert [scheduler.may_start() for scheduler in schedulers] == [may_copy, may_copy]

        await check_with(session, FLOOR_BYTES * 55 // 100)
        with pytest.raises(ResponseError, match="too full to record a pop"):
            await session.pop("Jobs")
        assert broker.context.disk.electable


async def test_chunks_are_merged_only_if_a_second_copy_fits(tmp_path, check_with):
    async with open_session(tmp_path) as session:
        await archive_jobs(session, 8)
        chunks, rewriter = (
            set(session.state.archive.chunks),
            Rewriter(session.leader.broker.context),
        )
        for free_bytes, is_merged in ((2 * FLOOR_BYTES + JOB_BYTES, False), (1 << 40, True)):
            await check_with(session, free_bytes)
            await rewriter._step("Jobs")
            assert (set(session.state.archive.chunks) != chunks) is is_merged
