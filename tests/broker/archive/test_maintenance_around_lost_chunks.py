"""Tests that merging, compaction, expiry and trimming continue while a chunk is unreadable."""

import threading

import pytest

from chaos.doubles.memory_store import Fault
from dledger_py.broker.archive import merging, rewriter
from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.errors import ArchiveUnavailable
from tests.broker.archive.bucket_broker import COMPACTED, FOREVER, open_bucket_broker
from tests.polling import PATIENCE_S


@pytest.fixture
async def broker(tmp_path, monkeypatch):
    monkeypatch.setattr(rewriter, "RETRY_INTERVAL_S", 0)
    async with open_bucket_broker(tmp_path, monkeypatch) as broker:
        yield broker


async def archive(broker, topic, attributes, *keys_by_chunk):
    """Archive one chunk for each string of keys, and return the topic's chunks."""
    await broker.put_topic(topic, attributes)
    for keys in keys_by_chunk:
        await broker.send(topic, keys)
        assert await broker.push_out()
    return broker.state.archive.of_topic(topic)


def sizes(broker, topic):
    return [chunk.messages for chunk in broker.state.archive.of_topic(topic)]


async def test_the_chunks_on_both_sides_of_a_lost_chunk_are_merged(broker):
    chunks = await archive(broker, "Kept", FOREVER, *"abcdefghXijklmnop")
    restore = broker.lose(chunks[merging.CHUNKS_MIN])

    await broker.rewrite()

    assert [8, 1, 8] == sizes(broker, "Kept")
    restore()
    assert "abcdefghXijklmnop" == await broker.read_when_repaired("Kept")


async def test_compaction_ignores_a_lost_chunk_and_catches_up_when_it_returns(broker):
    chunks = await archive(broker, "Table", COMPACTED, "abc", "ad", "bd", "ee")
    restore = broker.lose(chunks[1])

    await broker.rewrite()

    assert [2, 2, 3] == sizes(broker, "Table")
    restore()
    assert "ac" + "ad" + "bde" == await broker.read_when_repaired("Table")
    await broker.rewrite()
    assert "cabde" == await broker.read("Table")


async def test_compaction_continues_if_a_chunk_is_lost_after_its_keys_were_read(
    broker, monkeypatch
):
    (lost,) = await archive(broker, "Table", COMPACTED, "ab")
    await broker.rewrite()
    await archive(broker, "Table", COMPACTED, "acc")
    read_portion = Rewriter._read_portion

    def read_unless_lost(self, chunk, *arguments):
        if chunk == lost:  # Removing the object is not enough, because the broker has cached it.
            raise ArchiveUnavailable("the chunk is lost")
        return read_portion(self, chunk, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Rewriter, "_read_portion", read_unless_lost)
        await broker.rewrite()

    assert [2, 2] == sizes(broker, "Table")
    await broker.rewrite()
    assert "bac" == await broker.read("Table")


async def test_an_object_that_always_fails_does_not_hold_up_another_topic(broker):
    (failing,) = await archive(broker, "A", COMPACTED, "aa")
    await archive(broker, "B", COMPACTED, "bb")
    name = broker.name_of(failing)
    broker.bucket.choose_fault = lambda _operation, other: Fault.DENIED if other == name else None

    assert not await broker.retention.rewriter.run()
    broker.context.archive.health.succeeded("read")  # The pause after a failed read has ended.
    await broker.rewrite(rounds=1)

    assert ([2], [1]) == (sizes(broker, "A"), sizes(broker, "B"))


async def test_a_read_that_hangs_does_not_hold_up_trimming(broker):
    await archive(broker, "Table", COMPACTED, "aa")
    is_reading, may_continue = threading.Event(), threading.Event()

    def hang(operation, _name):
        if operation == "read":
            is_reading.set()
            may_continue.wait(2 * PATIENCE_S)

    broker.bucket.choose_fault = hang
    try:
        broker.retention.check_soon()
        await broker.group.wait_until(is_reading.is_set)
        await broker.send("Table", "b")
        await broker.flood()
        broker.retention.check_soon()
        await broker.group.wait_until(lambda: [2, 1] == sizes(broker, "Table"))
    finally:
        may_continue.set()


async def test_a_size_limit_expires_a_lost_chunk(broker):
    chunks = await archive(broker, "Kept", FOREVER, "a", "b", "c")
    broker.lose(chunks[0])
    await broker.put_topic("Kept", "reserve.mode=limits reserve.bytes=1")

    await broker.retention.check()

    assert "c" == await broker.read("Kept")


async def test_a_chunk_that_expires_during_a_merge_wastes_no_upload(broker, monkeypatch):
    chunks = await archive(broker, "Kept", FOREVER, *"abcdefghi")
    read, limit_bytes = Rewriter._read, 8 * chunks[0].spans[0].size_bytes

    async def read_and_expire(self, *arguments):
        result = await read(self, *arguments)
        await broker.put_topic("Kept", f"reserve.mode=limits reserve.bytes={limit_bytes}")
        await broker.retention.check()
        return result

    monkeypatch.setattr(Rewriter, "_read", read_and_expire)
    await broker.rewrite(rounds=1)

    assert ([8], {"Kept": 10}) == (sizes(broker, "Kept"), broker.bucket.uploads)


async def test_a_compacted_topic_without_repeated_keys_is_merged_while_it_grows(broker):
    for key in "abcdefgh":
        await archive(broker, "Table", COMPACTED, key)
        await broker.rewrite(rounds=1)

    assert [8] == sizes(broker, "Table")
