"""An export includes the messages that the old site has moved to its archive."""

from contextlib import asynccontextmanager

import pytest

from chaos.doubles.memory_store import MemoryStore
from dledger_py.broker.environment import Environment
from dledger_py.broker.sites import archive_export
from dledger_py.remoting.commands.send import RecallMessage
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.commands.transactions import COMMIT, ROLLBACK
from tests.polling import wait_until
from tests.sites.exports import HALF, end, exported, only_at, put
from tests.sites.site_archives import SMALL_LOG, trim_log
from tests.sites.two_sites import TOPIC, two_sites

FOREVER = "+reserve.mode=forever"
IN_AN_HOUR = {"TIMER_DELAY_SEC": "3600"}


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr("dledger_py.broker.retention.retention.LAGGING_MEMBER_BYTES_MAX", 0)
    monkeypatch.setattr(archive_export, "READS_PER_PAGE", 1)


@asynccontextmanager
async def archiving_sites(folder, bucket=None, filler=FOREVER):
    async with two_sites(folder, set_up=False, **SMALL_LOG) as sites:
        sites.group.environments = {name: Environment(bucket=bucket) for name in ("n0", "n1")}
        await sites.set_up()
        await sites.admin.update_topic(TOPIC, attributes=FOREVER)
        await sites.admin.update_topic("filler", attributes=filler)
        yield sites


def bodies(file):
    return [message.body for message in exported(file) if message.topic != "filler"]


@pytest.mark.parametrize("has_bucket", [False, True], ids=["folder", "bucket"])
@pytest.mark.parametrize("both_trim", [False, True], ids=["old site trims", "both trim"])
async def test_archived_messages_are_exported_in_order(tmp_path, run, file, has_bucket, both_trim):
    bucket = MemoryStore() if has_bucket else None
    orders = [b"order %d" % number for number in range(20)]
    async with archiving_sites(tmp_path, bucket) as sites:
        await sites.admin.update_topic("kv", attributes="+cleanup.policy=COMPACTION")
        async with only_at(sites) as old:
            for number, body in enumerate(orders):
                await put(old, body, {}, queue_id=number % 2)
            await put(old, b"replaced", {"KEYS": "a"}, "kv")
            await put(old, b"value", {"KEYS": "a"}, "kv")
            await trim_log(sites)
            (chunk, *_) = sites.context("n0").state.archive.of_topic(TOPIC)
            assert chunk.in_bucket == has_bucket
            await put(old, b"in the log", {})
        if both_trim:
            await trim_log(sites)
        await run(sites, "export", "main", file)
        assert [body for body in bodies(file) if body != b"replaced"] == [
            *orders,
            b"value",
            b"in the log",
        ]
        await run(sites, "resend", file)
        assert await sites.read("n1") == [b"shared", *orders[::2], b"in the log"]
        assert (await sites.read("n1", topic="kv"))[-1] == b"value"
        await trim_log(sites)
        assert (await run(sites, "resend", file))[0]["sent"] == 0


async def test_archived_timers_and_transactions_are_exported_once(tmp_path, run, file):
    async with archiving_sites(tmp_path) as sites:
        async with sites.dial("n0") as old:
            await put(old, b"shared timer", IN_AN_HOUR)
        broker = sites.context("n0")
        async with only_at(sites) as old:
            await put(old, b"fired", {"TIMER_DELAY_MS": "20"})
            await wait_until(lambda: broker.queues.next_offset(TOPIC, 0) == 2)
            before_ms = broker.now_ms()
            await put(old, b"timer", IN_AN_HOUR)
            await put(old, b"level", {"DELAY": "17"})
            after_ms = broker.now_ms()
            handle = (await put(old, b"recalled", IN_AN_HOUR)).recall_handle
            await old.call(RecallMessage(topic=TOPIC, recall_handle=handle))
            await end(old, await put(old, b"committed", HALF), COMMIT)
            await end(old, await put(old, b"rolled back", HALF), ROLLBACK)
            late = await put(old, b"committed late", HALF)
            await put(old, b"undecided", HALF)
            await put(old, b"fires late", {"TIMER_DELAY_MS": "1500"})
            await trim_log(sites)
            await wait_until(lambda: broker.queues.next_offset(TOPIC, 0) == 4)
            await end(old, late, COMMIT)
            await put(old, b"in the log", {"TIMER_DELAY_MS": "20"})
            await wait_until(lambda: broker.queues.next_offset(TOPIC, 0) == 6)
        await run(sites, "export", "main", file)
        delivered = [b"fired", b"committed", b"fires late", b"committed late", b"in the log"]
        assert sorted(bodies(file)) == sorted([*delivered, b"timer", b"level", b"undecided"])
        for message in exported(file)[1:3]:
            assert before_ms <= int(message.properties["TIMER_DELIVER_MS"]) - 3_600_000 <= after_ms
        assert not any("TIMER_DELAY_MS" in message.properties for message in exported(file))
        await run(sites, "resend", file)
        assert await sites.read("n1") == [b"shared", *delivered]


async def test_what_the_archive_lacks_is_reported(tmp_path, run, file):
    bucket = MemoryStore()
    async with archiving_sites(tmp_path, bucket) as sites:
        for topic in ("damaged", "deleted"):
            await sites.admin.update_topic(topic, attributes=FOREVER)
        await sites.send(b"shared", topic="plain")
        async with only_at(sites) as old:
            for topic in (TOPIC, "plain", "damaged", "deleted"):
                await sites.send(topic.encode(), b"more", topic=topic)
            await trim_log(sites)
            await old.call(DeleteTopic(topic="deleted"))
        for name in [name for name, data in bucket.objects.items() if b"damaged" in bytes(data)]:
            del bucket.objects[name]
        (result,), _ = await run(sites, "export", "main", file, code=1)
        assert bodies(file) == [b"orders", b"more"]
        unreadable, *counts = result["missing"]
        assert "'damaged' is missing or damaged" in unreadable
        assert [text.partition("lacks ")[2] for text in counts] == [
            f"up to 2 of their messages in the topic {topic!r}" for topic in ("damaged", "plain")
        ]
