"""Chunks are stored on a majority, repaired, collected and backed up, by real brokers."""

import shutil
import threading
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio
from attrs import define, evolve

from chaos.doubles.memory_store import Fault, MemoryStore
from dledger_py.archive.chunk_format import UNIT, ChunkBuilder, Run, chunk_name, index_name
from dledger_py.archive.settings import ArchiveSettings
from dledger_py.backup.backup import back_up
from dledger_py.broker.archive import channel, copying, garbage, membership, repair
from dledger_py.broker.archive.bucket import object_name, parse_object_name
from dledger_py.broker.archive.channel import Kind, PeerRequest, open_peer
from dledger_py.broker.archive.errors import StoreFailed
from dledger_py.broker.environment import Environment
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.monitoring import checks
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.commands.archive import DropChunks, RecordChunk
from dledger_py.ledger.errors import ChangeRefused
from dledger_py.ledger.peers.peer_frames import PeerFrameError
from dledger_py.ledger.repair.fetch_client import FetchFailed
from dledger_py.ledger.repair.group_recovery import members_of, restore_member
from dledger_py.storage import RealFiles
from tests.broker.running_brokers import brokers, dial, send

TOPIC = "orders"
WINDOW_BYTES = 1 << 20


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    for module, name in (
        (garbage, "CHECK_INTERVAL_S"),
        (garbage, "FILE_GRACE_S"),
        (repair, "CHECK_INTERVAL_S"),
        (repair, "RETRY_INTERVAL_MAX_S"),
        (repair, "OBJECT_CHECK_INTERVAL_S"),
        (membership, "RETRY_INTERVAL_S"),
        (membership, "REMOVAL_WAIT_S"),
        (checks, "CHECK_INTERVAL_S"),
    ):
        monkeypatch.setattr(module, name, 0.05)


@define(eq=False)
class Disk(RealFiles):
    """A disk whose archive folder can be full while the log still has room."""

    is_full: bool = False

    def free_bytes(self, directory):
        return 0 if self.is_full and directory.endswith("archive") else 1 << 40


@asynccontextmanager
async def running(folder, size, bucket=None, founders=(), **settings):
    async with brokers(folder, size, **settings) as group:
        group.environments = {
            name: Environment(files=Disk(), bucket=bucket) for name in group.names
        }
        await group.start(*founders, **(group.settings_of(*founders) if founders else {}))
        leader = await group.wait_upgraded()
        yield group, leader


def content(size):
    return Random(size).randbytes(size)


async def build(leader, size):
    """Send a message, and return a chunk that has `content(size)` at the message's offset."""
    context = leader.broker.context
    async with dial(leader) as connection:
        await send(connection, TOPIC)
    builder = ChunkBuilder(TOPIC)
    offset = context.state.queues.next_offset(TOPIC, 0) - 1
    units = UNIT.pack(context.ledger.committed_position, size)
    builder.add(
        Run(queue_id=0, first_offset=offset, units=units, records=content(size), stored_ms=[1])
    )
    return builder.finish(context.archive.next_id())


async def record(leader, *sizes, local=True):
    context = leader.broker.context
    async with context.archive.writing:
        built = [await build(leader, size) for size in sizes]
        writers = await context.archive.store_all([(chunk, local) for chunk in built])
        chunks = [Chunk.of(b.summary, writer) for b, writer in zip(built, writers, strict=True)]
        for chunk in chunks:
            await context.proposer.commit(RecordChunk(stamped_ms=context.now_ms(), chunk=chunk))
            assert chunk.id in context.state.archive
    return chunks


async def drop(leader, *chunks):
    context = leader.broker.context
    version, ids = context.state.archive.rules_version, tuple(chunk.id for chunk in chunks)
    await context.proposer.commit(DropChunks(stamped_ms=1, rules_version=version, chunks=ids))


def read(member, chunk):
    """Return the chunk's only record, or None if the chunk is unavailable."""
    try:
        with member.broker.context.archive.open(chunk) as reader:
            return reader.read(0, chunk.spans[0].first_offset, 1)
    except ArchiveUnavailable:
        return None


def files(group, name):
    return sorted(path.name for path in (group.folder / name / "archive").glob("0*"))


def damage(path, at=20):
    stored = bytearray(path.read_bytes())
    stored[at] ^= 1
    path.write_bytes(stored)


def health(member):
    return member.broker.context.archive.health


def events(member):
    return [event.key for event in member.broker.monitor.events.all()]


async def test_a_store_needs_a_majority_and_a_failed_one_leaves_no_files(tmp_path):
    async with running(tmp_path, 3) as (group, leader):
        first, second = await group.wait_followers()
        for follower in (first, second):
            group.environments[follower.node].files.is_full = True
        with pytest.raises(StoreFailed, match=r"majority.*no room"):
            await record(leader, 100)
        await group.wait_until(lambda: not files(group, leader.node))
        await group.wait_until(lambda: "archive.store_failed" in events(leader))

        group.environments[first.node].files.is_full = False
        sizes = (10, (copying.PIECES_PER_WRITE + 2) * channel.RESPONSE_BYTES, 20, 30)
        chunks = await record(leader, *sizes)
        assert [chunk_name(chunk.id) for chunk in chunks] == files(group, first.node)
        assert [content(size) for size in sizes] == [read(first, chunk) for chunk in chunks]
        await group.wait_until(lambda: len(health(second).missing) == len(chunks))
        assert read(second, chunks[0]) is None

        with pytest.raises(ChangeRefused, match=f"4 chunks.*copied to {second.node} "):
            await leader.broker.context.ledger.remove_member(first.node)
        group.environments[second.node].files.is_full = False
        await group.wait_until(lambda: not health(second).missing)
        await leader.broker.context.ledger.remove_member(first.node)

        await drop(leader, *chunks[1:])
        await group.wait_until(lambda: files(group, second.node) == [chunk_name(chunks[0].id)])


async def test_missing_and_damaged_chunks_are_fetched_from_a_member_with_an_intact_copy(tmp_path):
    async with running(tmp_path, 3) as (group, leader):
        first, second = await group.wait_followers()
        await group.stop(second.node)
        (chunk,) = await record(leader, 1000)
        name = chunk_name(chunk.id)
        damage(tmp_path / leader.node / "archive" / name)
        leftover = tmp_path / second.node / "archive" / f"{name}.1.new"
        leftover.parent.mkdir()
        leftover.write_bytes(b"torn")
        await group.start(second.node)
        second = group.members[second.node]
        await group.wait_until(lambda: files(group, second.node) == [name])
        assert content(1000) == read(second, chunk)

        await group.wait_until(lambda: read(leader, chunk) == content(1000))
        await group.wait_until(lambda: "archive.repaired" in events(leader))
        assert 1 == events(leader).count("archive.damage_found")

        with pytest.raises(FetchFailed, match="expected the names"):
            async with open_peer(first.broker.context.ledger, leader.node) as connection:
                await connection.call(PeerRequest(Kind.READ, ["../hard-state"]))


async def test_a_learner_becomes_a_voter_only_when_it_has_every_chunk(tmp_path):
    async with running(tmp_path, 2, founders=["n0"]) as (group, leader):
        (chunk,) = await record(leader, 1000)
        ledger, disk = leader.broker.context.ledger, group.environments["n1"].files
        disk.is_full = True
        await ledger.add_member("n1", group.peer("n1"))
        await group.start("n1", ledger=evolve(group.config("n1").ledger, join=True))
        guard = ledger._guard
        await group.wait_until(lambda: "n1" in guard._objections)
        assert ("n0",) == ledger.members.voters

        disk.is_full = False
        await group.wait_until(lambda: "n1" in ledger.members.voters)
        assert content(1000) == read(group.members["n1"], chunk)


async def test_the_scrubber_reports_damage_that_nobody_reads(tmp_path, monkeypatch):
    monkeypatch.setattr(repair, "SCRUB_INTERVAL_S", 0.05)
    async with running(tmp_path, 1) as (group, leader):
        (chunk,) = await record(leader, 1000)
        damage(tmp_path / "n0/archive" / chunk_name(chunk.id))
        await group.wait_until(lambda: health(leader).damaged_chunks)
        await drop(leader, chunk)
        assert (0, {}) == (health(leader).damaged_chunks, health(leader).missing)


async def test_failures_of_the_bucket_are_reported_and_its_orphans_are_deleted(tmp_path):
    bucket = MemoryStore()
    settings = ArchiveSettings(keep_unused_s=1)
    async with running(tmp_path, 1, bucket, archive=settings) as (group, leader):
        await leader.broker.context.archive.claims.writer()
        bucket.fail_next("put", Fault.RESPONSE_LOST)
        with pytest.raises(StoreFailed, match="injected"):
            await record(leader, 10, local=False)
        (orphan,) = filter(parse_object_name, bucket.objects)
        assert "injected" in health(leader).failure()
        await group.wait_until(lambda: orphan not in bucket.objects)

        (chunk,) = await record(leader, 1000, local=False)
        name = object_name(chunk.writer, chunk.id)
        assert [index_name(chunk.id)] == files(group, "n0")
        (tmp_path / "n0/archive" / index_name(chunk.id)).unlink()
        intact = bucket.objects[name]
        bucket.damage(name, 20)
        await group.wait_until(lambda: not read(leader, chunk) and health(leader).damaged_objects)
        assert [index_name(chunk.id)] == files(group, "n0")
        bucket.objects[name] = intact
        await group.wait_until(lambda: not health(leader).damaged_chunks)
        assert content(1000) == read(leader, chunk)


async def test_a_consumer_s_next_windows_are_fetched_once_and_in_advance(tmp_path):
    bucket = MemoryStore()
    async with running(tmp_path, 1, bucket) as (group, leader):
        (chunk,) = await record(leader, 3 * WINDOW_BYTES, local=False)

        def read_cached(start):
            with leader.broker.context.archive.open(chunk, nowait=True) as reader:
                try:
                    return reader.read_range(start, 10, nowait=True)
                except BlockingIOError:
                    return None

        with leader.broker.context.archive.open(chunk) as reader:
            reader.read_range(0, 10)
        assert 1 == bucket.requests["read"]
        assert read_cached(0)
        assert not read_cached(WINDOW_BYTES // 2)
        await group.wait_until(lambda: read_cached(WINDOW_BYTES))
        await group.wait_until(lambda: read_cached(2 * WINDOW_BYTES))
        assert content(3 * WINDOW_BYTES) == read(leader, chunk)
        assert 5 == bucket.requests["read"]  # The first block, and then each of four windows.


async def test_a_hanging_bucket_takes_no_common_thread_and_does_not_delay_a_shutdown(tmp_path):
    entered, released = threading.Event(), threading.Event()

    def hang(operation, name):
        entered.set()
        released.wait()

    bucket = MemoryStore(choose_fault=hang)
    try:
        async with running(tmp_path, 1, bucket) as (group, leader), trio.open_nursery() as nursery:
            archive = leader.broker.context.archive
            nursery.start_soon(lambda: record(leader, 10, local=False))
            await group.wait_until(entered.is_set)
            assert archive._threads.borrowed_tokens
            await group.stop("n0")
            nursery.cancel_scope.cancel()
    finally:
        released.set()


async def test_a_restored_group_has_the_archive(tmp_path):
    bucket = MemoryStore()
    original, restored, backup = tmp_path / "original", tmp_path / "restored", tmp_path / "backup"
    original.mkdir()
    async with running(original, 1, bucket) as (_group, leader):
        (local,) = await record(leader, 100)
        (remote,) = await record(leader, 200, local=False)
    back_up(RealFiles(), f"{original}/n0", str(backup), taken="", members_of=members_of, whole=True)
    shutil.rmtree(original)
    restore_member(
        RealFiles(),
        str(backup),
        f"{restored}/n0",
        member="n0",
        members=["n0"],
        cluster=None,
        group=None,
        random_bits=Random(1).getrandbits,
    )
    async with running(restored, 1, bucket) as (_group, leader):
        assert [content(100), content(200)] == [read(leader, local), read(leader, remote)]


@pytest.mark.parametrize(
    "body",
    [
        pytest.param("", id="no piece"),
        pytest.param("0000000000000005 00000000", id="no progress"),
        pytest.param("0000000000000001 00000002 6162", id="beyond the end"),
        pytest.param("0000000000000005 00000005 6162", id="truncated"),
        pytest.param("0000000000000001 00000001 61 00", id="trailing bytes"),
    ],
)
async def test_a_malformed_response_to_a_read_is_rejected(body):
    with pytest.raises(PeerFrameError):
        channel.decode_pieces(bytes.fromhex(body), PeerRequest(Kind.READ, [chunk_name((1, 1))]))
