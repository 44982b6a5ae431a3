"""Tests that all members delete the same oldest messages and continue to serve the rest."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from attrs import define, evolve, field

from dledger_py.actors import FailStop
from dledger_py.broker.retention import retention
from dledger_py.broker.retention.retention import (
    Retention,
    RetentionLimits,
    choose_trim_point,
    last_safe_boundary,
)
from dledger_py.broker.settings.config import LedgerSettings
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.store.entry_times import first_message
from dledger_py.ledger.errors import NotLeader, Reopen
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.offsets import GetMinOffset
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.storage import Corrupt
from dledger_py.storage.formats import End
from tests.broker.running_brokers import bodies, brokers, dial, first_position, pull, send
from tests.polling import wait_until

HOUR_MS = 3_600_000
BOUNDARIES = tuple(End(index, 1, 100 * index, 0) for index in (10, 20, 30))
STAMPS = {10: 1 * HOUR_MS, 20: 2 * HOUR_MS, 30: 3 * HOUR_MS}


@pytest.mark.parametrize(
    "limits,index",
    [
        (RetentionLimits(age_ms=0, bytes=0), None),
        (RetentionLimits(age_ms=2 * HOUR_MS, bytes=0), 20),
        (RetentionLimits(age_ms=4 * HOUR_MS, bytes=0), None),
        (RetentionLimits(age_ms=0, bytes=500), 30),
        (RetentionLimits(age_ms=0, bytes=501), 20),
        (RetentionLimits(age_ms=0, bytes=10_000), None),
        (RetentionLimits(age_ms=3 * HOUR_MS, bytes=1000), 20),
    ],
)
def test_retention_selects_segments_over_the_age_or_size_limit(limits, index):
    chosen = choose_trim_point(BOUNDARIES, 3500, STAMPS, limits, 4 * HOUR_MS)

    assert index == (chosen and chosen.index)


def test_a_segment_without_a_known_timestamp_does_not_expire():
    chosen = choose_trim_point(
        BOUNDARIES, 3500, {10: 0}, RetentionLimits(age_ms=1, bytes=0), 4 * HOUR_MS
    )

    assert chosen == BOUNDARIES[0]


@pytest.mark.parametrize(
    "stamps_h,index",
    [
        pytest.param((3, -96, -96), None, id="stamps from the past after a young file"),
        pytest.param((1, 100, 3), 10, id="a stamp from the future before a young file"),
        pytest.param((100, 100, 1), 30, id="stamps from the future before an old file"),
    ],
)
def test_wrong_timestamps_neither_expire_new_files_nor_keep_old_ones(stamps_h, index):
    stamps = {10 * number: hours * HOUR_MS for number, hours in enumerate(stamps_h, 1)}
    limits = RetentionLimits(age_ms=2 * HOUR_MS, bytes=0)

    chosen = choose_trim_point(BOUNDARIES, 3500, stamps, limits, 4 * HOUR_MS)

    assert index == (chosen and chosen.index)


@pytest.mark.parametrize("needed,index", [(35, 20), (20, 20), (19, 10), (9, None)])
def test_a_lagging_member_delays_trimming(needed, index):
    kept = last_safe_boundary(BOUNDARIES, BOUNDARIES[1], needed)

    assert index == (kept and kept.index)


@define(eq=False)
class FakeLog:
    boundaries: tuple[End, ...] = BOUNDARIES
    start: End = End(0, 0, 0, 0)
    end_position: int = 3500

    def read(self, first_index, max_bytes):
        raise LookupError


@define(eq=False)
class FakeDependencies:
    """Fakes for the dependencies of `Retention`, which record the indexes of its trims."""

    trimmed: list[int] = field(factory=list)
    behind: tuple[str, int] = ("n1", 99)
    refuse: bool = False
    log: FakeLog = field(factory=FakeLog)
    held: int | None = None
    health: Mock = field(factory=lambda: Mock(trimming_delay=None))

    def make(self, limits):
        config = SimpleNamespace(
            retention_hours=limits.age_ms / HOUR_MS, retention_bytes=limits.bytes
        )
        broker = SimpleNamespace(
            config=config,
            archive=SimpleNamespace(health=self.health),
            disk=SimpleNamespace(own_space=lambda: None),
            settings=SimpleNamespace(limit=lambda name: getattr(config, name)),
            ledger=SimpleNamespace(
                log=self.log, furthest_behind=lambda: self.behind, applied_index=99
            ),
            leadership=SimpleNamespace(leads=True),
            state=ReplicatedState(),
            run_in_thread=trio.to_thread.run_sync,
            now_ms=lambda: 1,
            clock=SimpleNamespace(age_limit_ms=lambda age_ms: age_ms),
        )
        held = self.held

        class HeldRetention(Retention):
            def _first_popped_lite_position(self):
                return held

        task = HeldRetention(broker, None)
        task._archiver = SimpleNamespace(expire=AsyncMock(), trim=self._trim)
        task._unread_topics = SimpleNamespace(run_if_due=AsyncMock())
        return task

    async def _trim(self, trim_point):
        if self.refuse:
            raise NotLeader("n1")
        self.trimmed.append(trim_point.index)


@pytest.fixture
def fakes(monkeypatch):
    monkeypatch.setattr(retention, "record_all_use", AsyncMock())
    return FakeDependencies()


async def test_a_lagging_member_is_waited_for_and_eventually_ignored(fakes, monkeypatch, capsys):
    fakes.behind = ("n2", 12)
    await fakes.make(RetentionLimits(age_ms=0, bytes=100)).check()
    assert [10] == fakes.trimmed
    assert "retention.waits_for_a_member" in capsys.readouterr().out

    monkeypatch.setattr(retention, "LAGGING_MEMBER_BYTES_MAX", 2999)
    await fakes.make(RetentionLimits(age_ms=0, bytes=100)).check()
    assert [10, 30] == fakes.trimmed
    assert "retention.passed_a_member" in capsys.readouterr().out


@pytest.mark.parametrize("held, trimmed", [(999, []), (1000, [10]), (2500, [20]), (3500, [30])])
async def test_the_log_is_kept_from_the_first_message_that_holds_it(fakes, held, trimmed, capsys):
    fakes.held = held
    await fakes.make(RetentionLimits(age_ms=0, bytes=100)).check()

    assert trimmed == fakes.trimmed
    assert (trimmed != [30]) == ("retention.waits_for_messages" in capsys.readouterr().out)


async def test_a_deposed_leader_postpones_trimming(fakes, capsys):
    fakes.refuse = True
    await fakes.make(RetentionLimits(age_ms=0, bytes=100)).check()

    assert "retention.put_off" in capsys.readouterr().out


@pytest.mark.parametrize(
    "error,kind",
    [(Corrupt("a file", 5, "bad checksum"), Reopen), (OSError(5, "the disk is gone"), FailStop)],
)
async def test_an_unreadable_log_stops_the_member(error, kind):
    class Broken(FakeLog):
        def read(self, first_index, max_bytes):
            raise error

    fakes = FakeDependencies(log=Broken())
    with pytest.raises(FailStop, match="cannot read the log") as raised:
        await fakes.make(RetentionLimits(age_ms=1, bytes=0)).check()
    with pytest.raises(FailStop, match="cannot read the log") as asking:
        first_message(fakes.log, 1)

    assert [kind, kind] == [raised.type, asking.type]


def test_a_log_without_entries_has_no_first_message():
    assert first_message(FakeLog(), 1) is None


@pytest.fixture
def frequent_checks(monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.01)


def is_within_limit(log, wanted_bytes):
    """Check whether retention has finished, so that the log is within its size limit."""
    return log.end_position - log.boundaries[0].position < wanted_bytes


async def test_a_group_deletes_the_oldest_messages_and_serves_the_rest(tmp_path, frequent_checks):
    async with brokers(
        tmp_path, 3, retention_bytes=40_000, retention_hours=0, keep_unfinished=False
    ) as group:
        small = evolve(group.config("n0").ledger, segment_size_bytes=10_000)
        assert isinstance(small, LedgerSettings)
        await group.start(ledger=small)
        leader = await group.wait_leader()
        async with dial(leader) as client:
            for number in range(200):
                await send(client, "orders", b"%0500d" % number)
            members = list(group.members.values())
            await wait_until(
                lambda: all(is_within_limit(m.broker.context.ledger.log, 40000) for m in members)
            )
            await group.wait_all_applied()
            first = (await client.call(GetMinOffset(topic="orders", queue_id=0))).header.offset
            too_old = await pull(client, "orders", 0)
            oldest = await pull(client, "orders", first)
        assert 100 < first < 200
        assert (ResponseCode.PULL_OFFSET_MOVED, first) == (
            too_old.code,
            too_old.header.next_begin_offset,
        )
        assert b"%0500d" % first == bodies(oldest)[0]
        for member in members:
            assert first == member.broker.context.queues.min_offset("orders", 0)
            assert first == member.broker.context.state.queues.min_offset("orders", 0)
            assert 60_000 < first_position(tmp_path / member.node)
        for name in group.names:
            await group.stop(name)
        await group.start(ledger=small)
        again = await group.wait_leader()
        async with dial(again) as client:
            await send(client, "orders", b"after")
            # A trim between the next two requests would remove the message.
            await wait_until(lambda: is_within_limit(again.broker.context.ledger.log, 40000))
            offset = (await client.call(GetMinOffset(topic="orders", queue_id=0))).header.offset
            kept = await pull(client, "orders", offset)

    assert first <= offset
    assert b"%0500d" % offset == bodies(kept)[0]


async def test_a_new_task_clears_the_delay_that_its_predecessor_reported(fakes):
    fakes.health.trimming_delay = "the bucket is unreachable"

    await fakes.make(RetentionLimits(age_ms=0, bytes=100)).check()

    assert fakes.health.trimming_delay is None
