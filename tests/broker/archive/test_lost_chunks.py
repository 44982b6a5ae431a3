"""Tests that real brokers report, repair and give up the chunks that they cannot read."""

import json
import os
import threading
from contextlib import asynccontextmanager
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import structlog
import trio
from attrs import define, evolve

from chaos.doubles.memory_store import Fault, MemoryStore
from dledger_py.admin import Admin
from dledger_py.admin.messages import queue_browser
from dledger_py.archive.chunk_format import BLOCK_BYTES
from dledger_py.broker.archive import archive, bucket, copying, membership, repair
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.archive.open_chunks import file_name
from dledger_py.broker.archive.rewriter import Rewriter
from dledger_py.broker.environment import Environment
from dledger_py.broker.retention import retention
from dledger_py.broker.retention.retention import Retention
from dledger_py.broker.state.commands.offsets import CommitOffsets
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.names import HALF_TOPIC, SCHEDULE_TOPIC
from dledger_py.cli.main import main
from dledger_py.client.errors import ResponseError
from dledger_py.client.transport.connection import Connection
from dledger_py.ledger.machine import LOSS_COMMAND
from dledger_py.ledger.persistence import snapshotter
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.lost_chunks import (
    ChunkList,
    ChunkLoss,
    GetUnreadableChunks,
    GiveUpChunk,
)
from dledger_py.remoting.commands.operations import GetBrokerRuntime
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo
from dledger_py.remoting.commands.statistics import KeyValueTable
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import decode_records
from tests.broker.running_brokers import BrokerGroup, Member, brokers, dial, pull, send
from tests.broker.transaction.transaction_requests import half_send, verdict

MESSAGES = 12
BODY_BYTES = 5000  # Three records fit in a block.


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    for name in ("CHECK_INTERVAL_S", "RETRY_INTERVAL_MAX_S", "BUCKET_PAUSE_S"):
        monkeypatch.setattr(repair, name, 0.05)
    monkeypatch.setattr(membership, "RETRY_INTERVAL_S", 0.05)
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(retention, "CHECK_INTERVAL_S", 1e9)
    monkeypatch.setattr(Retention, "watch_size", lambda self: None)
    monkeypatch.setattr(Rewriter, "run", AsyncMock(return_value=False))


@define
class Session:
    group: BrokerGroup
    leader: Member
    client: Connection

    @property
    def context(self):
        return self.leader.broker.context

    async def archive(self, topic="orders"):
        """Trim all messages from the log, and return a topic's newest chunk."""
        for _ in range(12):
            await send(self.client, "clicks", bytes(20_000))
        await self.leader.broker.parts.retention.current.check()
        await self.group.wait_all_applied()
        chunk = self.context.state.archive.of_topic(topic)[-1]
        running = [member for member in self.group.members.values() if not member.ended.is_set()]
        archives = [member.broker.context.archive for member in running]
        await self.group.wait_until(lambda: all(file_name(chunk) in a.held for a in archives))
        return chunk

    async def archive_orders(self, topic="orders"):
        queues = {"read_queue_nums": 1, "write_queue_nums": 1}
        rule = "+reserve.mode=forever"
        await self.client.call(CreateTopic(topic=topic, perm=6, attributes=rule, **queues))
        for number in range(MESSAGES):
            await send(self.client, topic, b"%0*d" % (BODY_BYTES, number))
        return await self.archive(topic)

    def path(self, chunk, node=None):
        return self.group.folder / (node or self.leader.node) / "archive" / file_name(chunk)

    def damage(self, chunk, at, node=None):
        with self.path(chunk, node).open("r+b") as file:
            file.seek(at, 0 if at >= 0 else 2)
            file.write(b"damage")

    async def read(self, offset=0, topic="orders"):
        numbers = []
        while offset < self.context.state.queues.next_offset(topic, 0):
            reply = await pull(self.client, topic, offset)
            numbers += [int(record.body[-4:]) for record in decode_records(reply.body)]
            offset = reply.header.next_begin_offset
        return numbers

    async def listed(self):
        return decode_body(ChunkList, (await self.client.call(GetUnreadableChunks())).body).chunks

    async def examine(self, chunk):
        reply = await self.client.call(GetUnreadableChunks(chunk=str(chunk.id)))
        return decode_body(ChunkLoss, reply.body)

    async def give_up(self, chunk, accepted=1000, client=None):
        request = GiveUpChunk(chunk=str(chunk.id), lost_messages_max=accepted)
        return decode_body(ChunkLoss, (await (client or self.client).call(request)).body)

    def serve_routes(self, monkeypatch):
        """Let `Admin` find the leader without asking a name server."""
        address = "{}:{}".format(*self.leader.address)
        group = BrokerData(cluster="c", broker_name="broker-a", broker_addrs={0: address})
        routes = ClusterInfo(broker_addr_table={"broker-a": group})
        monkeypatch.setattr(Admin, "cluster_routes", AsyncMock(return_value=routes))

    def losses(self):
        events = self.leader.broker.monitor.events.all()
        return [event.text for event in events if event.key == "retention.deleted_unread"]


@asynccontextmanager
async def running(folder, size=1, bucket=None, founders=()):
    async with brokers(folder, size, retention_bytes=100_000, keep_unfinished=False) as group:
        group.ledger_settings |= {"segment_size_bytes": 100_000, "scrub_max_bytes_per_s": 0}
        group.environments = {name: Environment(bucket=bucket) for name in group.names}
        await group.start(*founders, **(group.settings_of(*founders) if founders else {}))
        leader = await group.wait_upgraded()
        async with dial(leader) as client:
            yield Session(group, leader, client)


def ranges(loss):
    return [(lost.first_offset, lost.last_offset, lost.messages) for lost in loss.lost]


@pytest.mark.parametrize("new_store", [None, MemoryStore], ids=["local", "bucket"])
async def test_giving_up_a_chunk_loses_only_its_damaged_messages(tmp_path, new_store):
    store = new_store and new_store()
    async with running(tmp_path, bucket=store) as session:
        chunk, context = await session.archive_orders(), session.context
        label, health = str(chunk.id), context.archive.health
        await context.proposer.commit(EnsureGroups(stamped_ms=1, groups=(GroupConfig(name="g"),)))
        await context.proposer.commit(CommitOffsets(stamped_ms=1, commits=(("g", "orders", 0, 5),)))
        with pytest.raises(ResponseError, match="has an intact copy"):
            await session.give_up(chunk)
        if store:
            store.damage(object_name(chunk.writer, chunk.id), BLOCK_BYTES + 1)
        else:
            session.damage(chunk, BLOCK_BYTES + 1)

        with pytest.raises(ResponseError, match=f"chunk {label} of .*admin unreadableChunks"):
            await session.read()
        await session.group.wait_until(lambda: health.damaged_chunks)
        (listed,) = await session.listed()
        assert (label, "orders", ["n0"]) == (listed.chunk, listed.topic, [*listed.problems])
        loss = await session.examine(chunk)
        assert ([(3, 6, 4)], 8, {"g": 2}) == (ranges(loss), loss.intact_messages, loss.unread)
        with pytest.raises(ResponseError, match="would lose 4 messages, but only 3"):
            await session.give_up(chunk, 3)
        assert loss == await session.give_up(chunk, 4)

        assert [0, 1, 2, 7, 8, 9, 10, 11] == await session.read()
        assert ((), 0, {}) == (await session.listed(), health.damaged_chunks, health.missing)
        text = f"giving up chunk {label} deleted 2 messages of orders that g had not consumed"
        assert [text] == session.losses()
        assert 2 == context.rates.expired_unread_by_group.of(("orders", "g")).total
        for name in (label, "x", "1-" + "9" * 5000):
            with pytest.raises(ResponseError, match=r"has no chunk|invalid chunk"):
                await session.client.call(GiveUpChunk(chunk=name, lost_messages_max=9))


@pytest.mark.parametrize("fault", ["index page", "trailer", "empty", "missing"])
async def test_a_chunk_without_an_index_is_described_by_the_replicated_state(tmp_path, fault):
    async with running(tmp_path) as session:
        chunk = await session.archive_orders()
        await send(session.client, "orders", b"12")
        if fault == "missing":
            session.path(chunk).unlink()
        elif fault == "empty":
            session.path(chunk).write_bytes(b"")
        else:
            session.damage(chunk, -6 if fault == "trailer" else -chunk.index_bytes)
            session.damage(chunk, 300)

        loss = await session.give_up(chunk)

        assert [(0, 11, 12)] == ranges(loss)
        assert (chunk.oldest_ms, chunk.newest_ms) == (
            loss.lost[0].oldest_ms,
            loss.lost[0].newest_ms,
        )
        assert [12] == await session.read()


async def test_no_message_is_lost_if_only_the_index_is_damaged(tmp_path):
    async with running(tmp_path) as session:
        session.context.now_ms = count(session.context.now_ms()).__next__  # No two reads agree.
        await send(session.client, "clicks", properties="TAGS\x01t\x02DELAY\x0118\x02")
        await send(session.client, "clicks", properties="TIMER_DELAY_MS\x01900000\x02")
        await session.client.call(half_send("clicks"), b"half")
        await session.archive_orders()
        chunks = list(session.context.state.archive.chunks.values())

        for chunk, at in zip(chunks, (-6, -6, -6, -chunks[3].index_bytes), strict=True):
            session.damage(chunk, at)
            loss = await session.give_up(chunk, 0)
            assert chunk.messages == loss.intact_messages

        assert ([*range(MESSAGES)], []) == (await session.read(), session.losses())


async def test_a_chunk_is_lost_only_where_the_copies_of_all_members_are_damaged(tmp_path):
    async with running(tmp_path, 3) as session:
        chunk = await session.archive_orders()
        first, second = await session.group.wait_followers()
        session.path(chunk).unlink()
        for at in (20, BLOCK_BYTES + 1, -6):
            session.damage(chunk, at, first.node)
        with pytest.raises(ResponseError, match=f"{second.node} has an intact copy"):
            await session.give_up(chunk)
        for at in (BLOCK_BYTES + 1, 2 * BLOCK_BYTES + 1):
            session.damage(chunk, at, second.node)

        async with dial(first) as follower:
            loss = await session.give_up(chunk, client=follower)

        states = {session.leader.node: "missing", first.node: "damaged", second.node: "damaged"}
        assert (states, [(3, 6, 4)]) == (loss.copies, ranges(loss))
        assert [0, 1, 2, 7, 8, 9, 10, 11] == await session.read()
        await session.group.wait_all_applied()
        assert chunk.id not in second.broker.context.state.archive


async def test_a_chunk_is_not_given_up_while_the_bucket_fails(tmp_path, monkeypatch):
    async with running(tmp_path, bucket=(store := MemoryStore())) as session:
        chunk = await session.archive_orders()
        monkeypatch.setattr(bucket, "READ_PAUSE_S", 1e-9)
        store.outage = Fault.UNREACHABLE
        with pytest.raises(ResponseError, match="the bucket is failing"):
            await session.give_up(chunk)
        store.outage = None
        store.objects.clear()

        loss = await session.give_up(chunk)

        assert ({"the bucket": "missing"}, [(0, 11, 12)]) == (loss.copies, ranges(loss))


async def test_the_unread_messages_of_a_chunk_with_a_gap_are_counted_exactly(tmp_path):
    async with running(tmp_path, bucket=(store := MemoryStore())) as session:
        context, rule = session.context, "+reserve.mode=forever"
        queues = {"read_queue_nums": 1, "write_queue_nums": 1}
        await session.client.call(CreateTopic(topic="orders", perm=6, attributes=rule, **queues))
        for number in range(6):
            if number == 3:
                await context.ledger.commit(LOSS_COMMAND)
            await send(session.client, "orders", b"x")
        await context.proposer.commit(EnsureGroups(stamped_ms=1, groups=(GroupConfig(name="g"),)))
        await context.proposer.commit(CommitOffsets(stamped_ms=1, commits=(("g", "orders", 0, 2),)))
        chunk = await session.archive()
        del store.objects[object_name(chunk.writer, chunk.id)]

        assert (6, {"g": 4}) == (chunk.messages, (await session.examine(chunk)).unread)


async def test_lost_pending_messages_are_reported_and_the_intact_ones_stay_pending(tmp_path):
    async with running(tmp_path) as session:
        halves, state = [], session.context.state
        for number in range(5):
            await send(session.client, "orders", bytes(BODY_BYTES), properties="DELAY\x0118\x02")
            request = half_send(UNIQ_KEY=f"U{number}")
            halves.append((await session.client.call(request, bytes(BODY_BYTES))).header)
        delayed = await session.archive(SCHEDULE_TOPIC)
        (half,) = state.archive.of_topic(HALF_TOPIC)
        for chunk in (delayed, half):
            session.damage(chunk, 20)

        delayed_loss, half_loss = await session.give_up(delayed), await session.give_up(half)

        assert ("delayed", "half") == (delayed_loss.chunk.kind, half_loss.chunk.kind)
        assert 4 == delayed_loss.lost[0].pending == half_loss.lost[0].pending
        assert delayed.oldest_ms + 7_200_000 == delayed_loss.lost[0].first_due_ms
        assert ["4 messages" in text for text in session.losses()] == [True, True]
        assert [4] == list(state.transactions.offsets())
        assert 4 == state.first_readable_offset(SCHEDULE_TOPIC, 17)
        await session.client.call(verdict(halves[4]))
        assert 1 == state.queues.next_offset("orders", 1)


async def test_the_commands_give_up_a_chunk_only_after_a_confirmation(
    tmp_path, monkeypatch, capsys
):
    async def dledger(*arguments):
        def run():
            with pytest.raises(SystemExit) as end:
                main(["admin", *arguments, "-n", "127.0.0.1:1"])
            return end.value.code or 0, *capsys.readouterr()

        return await trio.to_thread.run_sync(run)

    async with running(tmp_path) as session:
        chunk = await session.archive_orders()
        session.serve_routes(monkeypatch)
        label, health = str(chunk.id), session.context.archive.health
        target = ("-b", "broker-a", "--chunk", label)
        with structlog.testing.capture_logs():
            assert "n0 has an intact copy" in (await dledger("giveUpChunk", *target, "--force"))[2]
            session.damage(chunk, BLOCK_BYTES + 1)
            session.context.archive.suspects[chunk.id] = None
            await session.group.wait_until(lambda: health.damaged_chunks)
            runtime = await session.client.call(GetBrokerRuntime())

            listed = json.loads((await dledger("unreadableChunks", "--json"))[1])
            code, preview, error = await dledger("giveUpChunk", *target)
            assert chunk.id in session.context.state.archive
            result = json.loads((await dledger("giveUpChunk", *target, "--force", "--json"))[1])

        assert label == decode_body(KeyValueTable, runtime.body).table["archiveUnreadableChunks"]
        assert [(label, "orders")] == [(row["chunk"], row["topic"]) for row in listed]
        assert (1, True, True) == (code, "4 lost, 8 intact" in preview, "--force" in error)
        assert (4, 3) == (result["lostMessages"], result["lost"][0]["firstOffset"])
        assert chunk.id not in session.context.state.archive


async def test_the_newest_messages_of_a_topic_omit_a_queue_without_an_index(tmp_path, monkeypatch):
    async with running(tmp_path) as session:
        session.path(await session.archive_orders()).unlink()
        await session.client.call(
            CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=2, perm=6)
        )
        await send(session.client, "orders", b"new", queue_id=1)
        session.serve_routes(monkeypatch)
        queues = [
            SimpleNamespace(
                broker_name="broker-a",
                queue_id=number,
                min_offset=0,
                max_offset=end,
                last_update_ms=0,
                gaps=(),
            )
            for number, end in enumerate((MESSAGES, 1))
        ]

        (entry,) = await queue_browser.newest(Admin("127.0.0.1:1"), "orders", queues, 5)

        assert b"new" == entry.message.body


async def test_a_file_that_is_restored_is_used_without_a_restart(tmp_path, monkeypatch):
    async with running(tmp_path) as session:
        chunk, health = await session.archive_orders(), session.context.archive.health
        (backup := tmp_path / "backup").write_bytes(session.path(chunk).read_bytes())
        session.damage(chunk, 20)
        for _ in range(2):  # The second read leaves the damaged file open.
            with pytest.raises(ResponseError):
                await session.read()
            await session.group.wait_until(lambda: health.damaged_chunks)

        def open_unless_restored(path, flags, *arguments, **options):
            if flags & os.O_RDWR and path == str(
                session.path(chunk)
            ):  # Root ignores a file's mode.
                raise PermissionError("backups are often read-only")
            return real_open(path, flags, *arguments, **options)

        real_open = os.open
        monkeypatch.setattr(os, "open", open_unless_restored)
        backup.replace(session.path(chunk))

        await session.group.wait_until(lambda: not health.damaged_chunks)
        assert [*range(MESSAGES)] == await session.read()


async def test_unnoticed_damage_neither_blocks_a_promotion_nor_is_copied_forever(
    tmp_path, monkeypatch
):
    copy_from = AsyncMock(wraps=copying.copy_from)
    monkeypatch.setattr(copying, "copy_from", copy_from)
    async with running(tmp_path, 2, founders=["n0"]) as session:
        group, ledger = session.group, session.context.ledger
        session.damage(await session.archive_orders(), 20)
        await group.wait_until(lambda: ledger.log.first_index > 1)

        await ledger.add_member("n1", group.peer("n1"))
        joining = evolve(group.config("n1").ledger, join=True)
        await group.start("n1", ledger=joining)
        await group.members["n1"].ended.wait()  # It has to copy the log, which has been trimmed.
        await group.start("n1", ledger=joining)  # A broker process does this by itself.

        await group.wait_until(lambda: "n1" in ledger.members.voters)
        assert ["n0", "n1"] == sorted((await session.listed())[0].problems)
        monkeypatch.setattr(copying, "open_peer", open_peer := Counting(copying.open_peer))
        copies = copy_from.call_count
        await group.wait_until(lambda: open_peer.calls >= 6)
        assert copy_from.call_count <= copies + 1


@define
class Counting:
    function: object
    calls: int = 0

    def __call__(self, *args):
        self.calls += 1
        return self.function(*args)


async def test_readers_do_not_wait_for_an_object_that_has_been_hanging(tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "HANG_S", 0)
    monkeypatch.setattr(bucket, "READ_PAUSE_S", 0)
    async with running(tmp_path, bucket=(store := MemoryStore())) as session:
        await session.archive_orders()
        health, responds = session.context.archive.health, threading.Event()
        store.fail_next("read")
        # The store must hang before the first probe, which would otherwise clear the object.
        store.choose_fault = lambda *_: responds.wait() and None if health.hanging_objects else None

        try:
            for _ in range(2):
                with pytest.raises(ResponseError, match="the object store is failing for chunk"):
                    await session.read()
        finally:
            responds.set()

        await session.group.wait_until(lambda: not health.hanging_objects)
        assert [*range(MESSAGES)] == await session.read()


@pytest.mark.parametrize("fault", ["damaged", "missing"])
async def test_retries_do_not_download_a_damaged_range_again(tmp_path, fault):
    async with running(tmp_path, bucket=(store := MemoryStore())) as session:
        chunk, health = await session.archive_orders(), session.context.archive.health
        store.damage(object_name(chunk.writer, chunk.id), 20)
        if fault == "missing":
            store.objects.clear()

        for attempt in range(12):
            with pytest.raises(ResponseError, match="missing or damaged"):
                await session.read()
            if attempt == 1:
                await session.group.wait_until(lambda: health.damaged_chunks)
                requests = store.requests["read"]

        assert store.requests["read"] <= requests + 5  # The repair may verify the object again.
        assert fault == "missing" or [*range(4, MESSAGES)] == await session.read(4)


async def test_a_failing_object_does_not_prevent_the_download_of_other_indexes(tmp_path):
    async with running(tmp_path, bucket=(store := MemoryStore())) as session:
        bad, good = await session.archive_orders(), await session.archive_orders("bills")

        def choose_fault(_operation, name):
            return Fault.DENIED if name == object_name(bad.writer, bad.id) else None

        store.choose_fault = choose_fault
        for chunk in (bad, good):
            session.path(chunk).unlink()
            session.context.archive.suspects[chunk.id] = None

        await session.group.wait_until(session.path(good).exists)
