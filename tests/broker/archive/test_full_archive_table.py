"""Tests that merging frees rows of the archive's table, and that operators are warned in time."""

import pytest
from attrs import evolve

from dledger_py.archive.chunk_format import CHUNK_BYTES_TARGET
from dledger_py.broker.archive import merging
from dledger_py.broker.archive.merging import choose_merge, choose_policy
from dledger_py.broker.monitoring import checks
from dledger_py.broker.state import archive
from dledger_py.broker.state.archive import Archive, Chunk, ChunkId, Span
from dledger_py.broker.state.feature_level import FeatureLevel
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.client.errors import ResponseError
from dledger_py.remoting.wire import properties
from tests.broker.archive.bucket_broker import FOREVER, open_bucket_broker
from tests.broker.running_brokers import send


@pytest.fixture
async def broker(tmp_path, monkeypatch):
    monkeypatch.setattr(checks, "CHECK_INTERVAL_S", 0.02)
    async with open_bucket_broker(tmp_path, monkeypatch) as broker:
        yield broker


async def wait_trimmed(broker):
    """Let the broker's own tasks trim all earlier messages from the log."""
    end = broker.state.queues.next_offset("Clicks", 0)
    await broker.flood()
    broker.retention.check_soon()
    await broker.group.wait_until(lambda: broker.state.queues.min_offset("Clicks", 0) > end)


async def test_trimming_continues_after_the_table_has_filled_with_small_chunks(broker, monkeypatch):
    monkeypatch.setattr(archive, "ROWS_MAX", 900)
    topics = [f"Topic{number}" for number in range(10)]
    for topic in topics:
        await broker.put_topic(topic, FOREVER)
    for key in "abcdefg":
        for topic in topics:
            for queue_id in range(16):
                await broker.send(topic, key, queue_id)
        if key != "g":
            assert await broker.push_out()
    assert not await broker.push_out()
    assert "the archive table is full (900 rows)" == broker.context.archive.health.trimming_delay

    await wait_trimmed(broker)

    assert ["abcdefg"] * 10 == [await broker.read(topic, 15) for topic in topics]


async def test_a_waiting_trim_merges_chunks_of_very_different_sizes(broker, monkeypatch):
    monkeypatch.setattr(archive, "ROWS_MAX", 4)
    await broker.put_topic("Kept", FOREVER)
    await broker.send("Kept", "a", size=20_000)
    for key in "bcd":
        await wait_trimmed(broker)
        await broker.send("Kept", key)
    await wait_trimmed(broker)

    assert "abcd" == await broker.read("Kept")


async def test_chunks_of_pending_messages_are_merged_and_stay_local(broker, monkeypatch):
    monkeypatch.setattr(archive, "ROWS_MAX", 4)
    for number in range(4):
        tomorrow = properties.encode({"TIMER_DELAY_SEC": "86400", "UNIQ_KEY": f"U{number}"})
        await send(broker.client, "Reminders", properties=tomorrow)
        await wait_trimmed(broker)

    chunks = broker.state.archive.chunks.values()
    assert 4 == sum(chunk.messages for chunk in chunks if chunk.topic in DELAY_TOPICS)
    assert all(chunk.pending_only for chunk in chunks)
    assert not broker.bucket.uploads


async def test_a_filling_table_is_reported_until_expiry_has_freed_rows(broker, monkeypatch):
    monkeypatch.setattr(archive, "ROWS_MAX", 10)
    await broker.put_topic("Wide", FOREVER)
    for queue_id in range(6):
        await broker.send("Wide", "a", queue_id)
    assert await broker.push_out()
    await broker.group.wait_until(lambda: broker.events("archive.table"))
    assert ["archive.table_filling"] == broker.events("archive.")
    table = (await broker.runtime_table()).items()
    assert {("archiveTableUsedPercent", "70"), ("archiveTableIsFilling", "true")} <= table

    for queue_id in range(6):
        await broker.send("Wide", "b", queue_id)
    assert not await broker.push_out()
    await broker.put_topic("Wide", "reserve.mode=limits reserve.bytes=1")

    assert await broker.push_out()
    await broker.group.wait_until(lambda: broker.events("archive.table_recovered"))


def chunk(number, size_bytes):
    return Chunk(
        id=ChunkId(1, number + 1),
        topic="t",
        size_bytes=size_bytes,
        index_bytes=1,
        checksum=7,
        first_position=number,
        end_position=number + 1,
        oldest_ms=1,
        newest_ms=1,
        spans=(Span(0, number, number + 1, 1, size_bytes),),
    )


@pytest.mark.parametrize("step_mib", [1, 9, 20, 33])
def test_the_table_holds_half_a_full_chunk_per_chunk_as_the_sizing_page_states(
    monkeypatch, step_mib
):
    monkeypatch.setattr(archive, "ROWS_MAX", 40)
    table, number = Archive(), 0
    while True:
        while group := choose_merge(table, "t", choose_policy(table, 2)):
            for replaced in group:
                table.remove(replaced.id)
            span = group[0].spans[0]._replace(next_offset=group[-1].end_position)
            size_bytes = sum(replaced.size_bytes for replaced in group)
            end = span.next_offset
            table.add(evolve(group[0], size_bytes=size_bytes, end_position=end, spans=(span,)))
        if not table.has_room(2, FeatureLevel()):
            break
        table.add(chunk(number, step_mib << 20))
        number += 1

    assert table.size_bytes("t") >= (40 // 2 - 2) * CHUNK_BYTES_TARGET // 2


def test_two_chunks_are_merged_once_half_of_the_table_is_in_use(monkeypatch):
    table = Archive()
    for number in range(2):
        table.add(chunk(number, 100))
    assert not choose_merge(table, "t", choose_policy(table, 0))

    monkeypatch.setattr(archive, "ROWS_MAX", table.rows / merging.CROWDED_SHARE)
    assert 2 == len(choose_merge(table, "t", choose_policy(table, 0)))


async def test_only_the_topic_that_fills_the_table_is_refused(broker, monkeypatch):
    monkeypatch.setattr(archive, "ROWS_MAX", 40)
    for topic in ("Wide", "Narrow"):
        await broker.put_topic(topic, FOREVER)
    for key, queues in (("a", 16), ("b", 16), ("c", 5)):
        for queue_id in range(queues):
            await broker.send("Wide", key, queue_id)
        if key == "c":
            await broker.send("Narrow", key)
        assert await broker.push_out()

    with pytest.raises(ResponseError, match="'Wide' has used up its share of the archive"):
        await broker.send("Wide", "d")
    await broker.send("Narrow", "d")
    assert await broker.push_out()

    assert ("abc", "cd") == (await broker.read("Wide"), await broker.read("Narrow"))
    assert {"archive_rows": {"topic Wide": 1}} == broker.context.limits.counts
    await broker.group.wait_until(lambda: broker.events("limit.") == ["limit.reached"])
