"""Tests that all members delete the same oldest messages and continue to serve the rest."""

from types import SimpleNamespace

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
from dledger_py.broker.retention.unread_losses import UnreadLosses
from dledger_py.broker.settings.config import LedgerSettings
from dledger_py.broker.state.archive import Archive
from dledger_py.broker.state.commands.log import TrimLog
from dledger_py.broker.state.feature_level import ARCHIVE, FeatureLevel
from dledger_py.broker.state.groups import Groups
from dledger_py.broker.state.lite_topics import LiteTopics
from dledger_py.broker.state.offsets import Offsets
from dledger_py.broker.state.subscribers import Subscribers
from dledger_py.broker.store.entry_times import first_message
from dledger_py.ledger.errors import NotLeader, Reopen
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.gaps import NO_GAPS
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
    """Fakes for the dependencies of `Retention`, at the last feature level without an archive."""

    proposed: list[TrimLog] = field(factory=list)
    behind: tuple[str, int] = ("n1", 99)
    refuse: bool = False
    log: FakeLog = field(factory=FakeLog)
    held: int | None = None
    queues: tuple[tuple[str, int], ...] = (("a", 0), ("a", 1), ("b", 0))

    def make(self, limits):
        config = SimpleNamespace(
            retention_hours=limits.age_ms / HOUR_MS, retention_bytes=limits.bytes
        )
        queues = SimpleNamespace(
            all=lambda: self.queues,
            gaps=lambda topic, queue_id: NO_GAPS,
            min_offset=lambda topic, queue_id: 3,
            first_at=lambda topic, queue_id, position: position // 1000 if topic == "a" else 3,
        )
        broker = SimpleNamespace(
            config=config,
            keeps_unfinished=False,
            disk=SimpleNamespace(own_space=lambda: None),
            settings=SimpleNamespace(limit=lambda name: getattr(config, name)),
            ledger=SimpleNamespace(
                log=self.log, furthest_behind=lambda: self.behind, applied_index=99
            ),
            proposer=SimpleNamespace(commit=self._commit),
            leadership=SimpleNamespace(leads=True),
            state=SimpleNamespace(
                queues=queues,
                feature_level=FeatureLevel(ARCHIVE - 1),
                offsets=Offsets(),
                archive=Archive(),
                subscribers=Subscribers(),
                groups=Groups(),
                lite_topics=LiteTopics(),
                transactions=SimpleNamespace(lowest_position=lambda: None),
            ),
            queues=queues,
            run_in_thread=trio.to_thread.run_sync,
            now_ms=lambda: 1,
            clock=SimpleNamespace(age_limit_ms=lambda age_ms: age_ms),
            client_table=SimpleNamespace(consumer_groups=tuple),
        )
        needs = SimpleNamespace(first_needed_position=lambda: self.held)
        return Retention(broker, needs, needs, UnreadLosses(broker, None))

    async def _commit(self, command):
        if self.refuse:
            raise NotLeader("n1")
        self.proposed.append(command)


async def test_the_trim_command_lists_the_queues_whose_first_offset_changes():
    fakes = FakeDependencies(log=FakeLog(boundaries=(End(10, 1, 7000, 0),), end_position=9000))
    await fakes.make(RetentionLimits(age_ms=0, bytes=1000)).check()

    assert fakes.proposed == [
        TrimLog(stamped_ms=1, index=10, position=7000, queues=(("a", 0, 7), ("a", 1, 7)))
    ]


async def test_many_queues_need_several_commands_and_only_the_last_trims_entries(monkeypatch):
    monkeypatch.setattr(retention, "QUEUES_MAX", 2)
    fakes = FakeDependencies(
        log=FakeLog(boundaries=(End(10, 1, 7000, 0),), end_position=9000),
        queues=tuple(("a", number) for number in range(5)),
    )
    await fakes.make(RetentionLimits(age_ms=0, bytes=1000)).check()

    assert [(0, 2), (0, 2), (10, 1)] == [
        (command.index, len(command.queues)) for command in fakes.proposed
    ]


async def test_a_lagging_member_is_waited_for_and_eventually_ignored(monkeypatch, capsys):
    fakes = FakeDependencies(behind=("n2", 12))
    await fakes.make(RetentionLimits(age_ms=0, bytes=100)).check()
    assert [10] == [command.index for command in fakes.proposed]
    assert "retention.waits_for_a_member" in capsys.readouterr().out

    monkeypatch.setattr(retention, "LAGGING_MEMBER_BYTES_MAX", 2999)
    await fakes.make(RetentionLimits(age_ms=0, bytes=100)).check()
    assert [10, 30] == [command.index for command in fakes.proposed]
    assert "retention.passed_a_member" in capsys.readouterr().out


@pytest.mark.parametrize("held, trimmed", [(999, []), (1000, [10]), (2500, [20]), (3500, [30])])
async def test_messages_that_are_not_yet_due_are_retained(held, trimmed, capsys):
    fakes = FakeDependencies(held=held)
    await fakes.make(RetentionLimits(age_ms=0, bytes=100)).check()

    assert trimmed == [command.index for command in fakes.proposed]
    assert (trimmed != [30]) == ("retention.waits_for_messages" in capsys.readouterr().out)


async def test_a_deposed_leader_postpones_trimming(capsys):
    await FakeDependencies(refuse=True).make(RetentionLimits(age_ms=0, bytes=100)).check()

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
