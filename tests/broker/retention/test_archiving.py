"""Tests that real brokers keep what rules and pending work need while the log is trimmed."""

from contextlib import asynccontextmanager
from unittest.mock import AsyncMock

import pytest

from dledger_py.broker.archive.archive import MemberArchive
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.retention import archiver, copier, retention, sizes
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.state.names import HALF_TOPIC, retry_topic_name
from dledger_py.client.errors import ClientError
from dledger_py.embedded import open_cluster
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.topic_storage import TopicStorage
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.wire import properties
from tests.broker.retention.sessions import LIMIT_BYTES, SEGMENT_BYTES, Session
from tests.broker.running_brokers import Member, brokers, dial, first_position, send

FOREVER = "+reserve.mode=forever"
UNTIL_CONSUMED = "+reserve.mode=consumed,+reserve.time=24"


@asynccontextmanager
async def open_group(folder, size=1):
    async with brokers(folder, size, retention_bytes=LIMIT_BYTES, keep_unfinished=False) as group:
        group.ledger_settings["segment_size_bytes"] = SEGMENT_BYTES
        await group.start()
        leader = await group.wait_upgraded()
        async with dial(leader) as client:
            yield group, Session(leader, client)


@pytest.fixture(autouse=True)
def no_periodic_checks(monkeypatch):
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 1e9)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.01)


@pytest.fixture
async def session(tmp_path, monkeypatch):
    """A single broker that checks its limits only on request, and does not merge chunks."""
    monkeypatch.setattr(Retention, "watch_size", lambda self: None)
    monkeypatch.setattr(Rewriter, "run", AsyncMock(return_value=False))
    async with open_group(tmp_path) as (_group, session):
        yield session


def while_storing(monkeypatch, action):
    """Run `action` once, between the planning of a trim and its command."""
    store_all = MemberArchive.store_all

    async def store_and_act(self, chunks, **options):
        monkeypatch.setattr(MemberArchive, "store_all", store_all)
        writers = await store_all(self, chunks, **options)
        await action()
        return writers

    monkeypatch.setattr(MemberArchive, "store_all", store_and_act)


def log_bytes(member, folder):
    """Return the distance from the first segment file on disk to the end of the log."""
    return member.broker.context.ledger.log.end_position - first_position(folder)


async def test_a_busy_topic_does_not_push_out_unread_orders(tmp_path):
    async with open_group(tmp_path, 3) as (group, session):
        await session.put_topic("Orders", UNTIL_CONSUMED)
        await session.send("Orders", range(20))
        await session.commit("billing", "Orders", 0)
        await session.flood(5 * LIMIT_BYTES)
        await group.wait_until(lambda: session.state.queues.min_offset("Clicks", 0) > 10)
        assert 20 == session.state.queues.min_offset("Orders", 0)
        assert [] == session.losses()

        await group.wait_all_applied()
        for member in group.members.values():
            chunks = member.broker.context.state.archive.chunks
            await group.wait_until(
                lambda m=member, c=chunks: len(m.broker.context.archive.held) >= len(c)
            )
            async with dial(member) as client:
                assert list(range(20)) == await Session(member, client).read("Orders")


async def test_a_reminder_for_tomorrow_does_not_hold_the_log(tmp_path):
    async with open_group(tmp_path) as (group, session):
        tomorrow = properties.encode({"TIMER_DELAY_SEC": "86400", "UNIQ_KEY": "U1"})
        await send(session.client, "Reminders", b"1", properties=tomorrow)
        await session.flood(12 * LIMIT_BYTES)

        await group.wait_until(
            lambda: log_bytes(session.leader, tmp_path / "n0") <= LIMIT_BYTES + 2 * SEGMENT_BYTES
        )
        (chunk,) = session.state.archive.chunks.values()
        assert (1, True, False) == (chunk.messages, chunk.pending_only, chunk.in_bucket)


@asynccontextmanager
async def open_embedded():
    async with open_cluster() as cluster:
        broker = (await cluster.group.wait_leader()).broker
        leader = Member(broker)
        async with dial(leader) as client:
            yield cluster.clock, Session(leader, client)


async def test_an_age_limit_applies_in_the_log_and_in_the_archive():
    async with open_embedded() as (clock, session):
        for topic, hours in (("Short", 2), ("Long", 200)):
            await session.put_topic(topic, f"+reserve.time={hours}")
            await session.send(topic, range(3))
        await session.commit("audit", "Long", 1)
        await clock.advance(minutes=90)
        for topic in ("Short", "Long"):
            await session.send(topic, range(3, 5))
        await clock.advance(minutes=60)
        assert [3, 4] == await session.read("Short")

        await clock.advance(hours=190)
        assert 5 == session.state.queues.min_offset("Long", 0)
        assert ([], [0, 1, 2, 3, 4]) == (await session.read("Short"), await session.read("Long"))
        assert [] == session.losses()
        await clock.advance(hours=8)
        assert [3, 4] == await session.read("Long")
        assert [
            "retention deleted 2 messages of Long that audit had not consumed"
        ] == session.losses()
        await clock.advance(hours=2)
        assert not session.state.archive.chunks


async def test_a_size_limit_keeps_the_newest_bytes_and_matches_its_preview(session, monkeypatch):
    monkeypatch.setattr(sizes, "BLOCK_UNITS", 4)
    await session.put_topic("Orders", FOREVER)
    for first in (0, 10):
        await session.send("Orders", range(first, first + 10), 1000)
        await session.push_out()
    await session.send("Orders", range(20, 30), 1000)
    await session.commit("billing", "Orders", 4)
    stored = await session.storage("Orders")
    size = stored.log_bytes // 10
    assert stored == TopicStorage(
        log_messages=10,
        log_bytes=10 * size,
        archive_messages=20,
        archive_bytes=20 * size,
    )

    for kept, deleted, unread in ((20, 10, 6), (5, 15, 15)):
        rule = f"+reserve.mode=limits,+reserve.bytes={kept * size}"
        preview = await session.storage("Orders", rule)
        assert (deleted, deleted * size) == (preview.deleted_messages, preview.deleted_bytes)
        assert {"billing": unread} == preview.deleted_unread
        await session.put_topic("Orders", rule)
        await session.check()
        assert list(range(30 - kept, 30)) == await session.read("Orders")
        assert f"deleted {unread} messages of Orders" in session.losses()[-1]
    with pytest.raises(ClientError, match="cannot be combined"):
        await session.storage("Orders", FOREVER)


async def test_messages_and_retries_stay_until_every_group_has_consumed_them(session):
    await session.put_topic("Orders", UNTIL_CONSUMED)
    retries = retry_topic_name("slow")
    await session.send("Orders", range(10))
    await session.commit("fast", "Orders", 8)
    await session.commit("slow", "Orders", 3)
    await session.put_topic(retries)
    await session.send(retries, range(3))
    await session.commit("slow", retries, 1)
    await session.push_out()
    assert (list(range(3, 10)), [1, 2]) == (
        await session.read("Orders"),
        await session.read(retries),
    )

    await session.commit("slow", "Orders", 10)
    await session.commit("slow", retries, 3)
    await session.check()
    assert ([8, 9], []) == (await session.read("Orders"), await session.read(retries))
    assert [] == session.losses()


async def test_only_the_pending_messages_of_a_topic_without_a_rule_are_kept(session):
    await session.commit("workers", "Jobs", -1)
    pending = []
    for first in (0, 4):
        await session.send("Jobs", range(first, first + 4))
        acks = await session.pop("Jobs", 4)
        pending.append(acks.pop(1))
        for ack in acks:
            await session.client.call(ack)
        await session.push_out()
    assert [1, 5] == await session.read("Jobs")

    await session.client.call(pending[1])
    await session.check()
    assert ([1], 1) == (await session.read("Jobs"), len(session.state.archive.chunks))
    await session.client.call(pending[0])
    await session.check()
    assert ({}, []) == (session.state.archive.chunks, session.losses())


async def test_an_open_transaction_moves_to_the_archive(session):
    half = properties.encode({"TRAN_MSG": "true", "PGROUP": "pg", "UNIQ_KEY": "U1"})
    await send(session.client, "Orders", b"1", properties=half, sys_flag=4)
    await session.push_out()

    assert [1] == [chunk.messages for chunk in session.state.archive.of_topic(HALF_TOPIC)]


@pytest.mark.parametrize("change", ["rule", "pop", "offset", "deletion"])
async def test_a_change_during_the_copy_loses_nothing(session, monkeypatch, change):
    await session.put_topic("Kept", FOREVER)
    attributes = {"offset": UNTIL_CONSUMED, "deletion": FOREVER}.get(change, "")
    await session.put_topic("Orders", attributes)
    for topic in ("Kept", "Orders"):
        await session.send(topic, range(3))
    await session.commit("workers", "Orders", 3 if change == "offset" else 0)

    async def act():
        if change == "rule":
            await session.put_topic("Orders", FOREVER)
        elif change == "pop":
            await session.pop("Orders", 3)
        elif change == "offset":
            await session.commit("workers", "Orders", 0)
        else:
            await session.client.call(DeleteTopic(topic="Orders"))
            await session.put_topic("Orders", FOREVER)
            await session.send("Orders", [7])

    while_storing(monkeypatch, act)
    await session.push_out()

    assert ([7] if change == "deletion" else [0, 1, 2]) == await session.read("Orders")
    assert [0, 1, 2] == await session.read("Kept")


async def test_a_failing_store_delays_the_trim_and_loses_nothing(session, monkeypatch):
    async def fail():
        raise StoreFailed("the bucket is unreachable")

    health = session.leader.broker.context.archive.health
    await session.put_topic("Orders", FOREVER)
    await session.send("Orders", range(3))
    await session.flood()
    while_storing(monkeypatch, fail)

    assert await session.check() is None
    assert 0 == session.state.queues.min_offset("Orders", 0)
    assert "the bucket is unreachable" == health.trimming_delay
    await session.push_out()
    assert ([0, 1, 2], None) == (await session.read("Orders"), health.trimming_delay)


@pytest.mark.parametrize("limit", ["step", "chunk"])
async def test_a_long_range_is_copied_in_steps_windows_and_commands(session, monkeypatch, limit):
    if limit == "step":
        monkeypatch.setattr(archiver, "STEP_BYTES_MAX", 30_000)
    else:
        monkeypatch.setattr(copier, "CHUNK_BYTES_MAX", 30_000)
    monkeypatch.setattr(archiver, "QUEUES_MAX", 1)
    monkeypatch.setattr(copier, "WINDOW_BYTES_MAX", 12_000)
    monkeypatch.setattr(copier, "SLICE_BYTES", 2500)
    queues = [(topic, queue_id) for topic in "AB" for queue_id in (0, 1)]
    for topic in "AB":
        await session.put_topic(topic, FOREVER)
    for number in range(20):
        for topic, queue_id in queues:
            await session.send(topic, [number], 1000, queue_id)
    await session.push_out()

    assert len(session.state.archive.of_topic("A")) > 2
    for topic, queue_id in queues:
        assert 20 == session.state.queues.min_offset(topic, queue_id)
        assert list(range(20)) == await session.read(topic, queue_id)


def test_too_many_ranges_are_joined_across_the_smallest_gaps():
    ranges = [(0, 1), (2, 3), (10, 11), (13, 14), (30, 31)]

    assert ((0, 3), (10, 14), (30, 31)) == archiver._fewer_ranges(ranges, 3)
