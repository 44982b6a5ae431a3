"""Runs broker groups that share a bucket, and lets a test decide when time passes for them."""

from contextlib import asynccontextmanager
from pathlib import Path

import trio
from attrs import define, field

from chaos.doubles.memory_store import MemoryStore
from dledger_py.archive.chunk_format import UNIT, ChunkBuilder, Run
from dledger_py.archive.settings import ArchiveSettings
from dledger_py.broker.archive import claims
from dledger_py.broker.archive.bucket import object_name, parse_object_name
from dledger_py.broker.archive.claim_format import parse_claim_name
from dledger_py.broker.environment import Environment
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.commands.archive import DropChunks, RecordChunk
from dledger_py.client.transport.connection import open_connection
from dledger_py.storage import RealFiles
from tests.broker.running_brokers import BrokerGroup, brokers, send

TOPIC = "orders"
SETTINGS = ArchiveSettings(bucket="bucket", endpoint="http://127.0.0.1:1")
"""The groups use a `MemoryStore`, so nothing connects to this endpoint."""
DAY_MS = 86_400_000


class DiskImage(RealFiles):
    """A disk on which a copy has the same inode numbers as the original."""

    def inode(self, path):
        return 1


@define(eq=False)
class World:
    """A bucket, and the days that have passed for all groups that use it."""

    bucket: MemoryStore = field(factory=MemoryStore)
    files: RealFiles = field(factory=RealFiles)
    days: float = 0

    @asynccontextmanager
    async def running(self, folder: Path, size=1, **settings):
        await trio.Path(folder).mkdir(exist_ok=True)
        async with brokers(folder, size, **{"archive": SETTINGS} | settings) as group:
            environment = {"files": self.files, "bucket": self.bucket}
            group.environments = {name: Environment(**environment) for name in group.names}
            await group.start()
            assert not any(member.error for member in group.members.values())
            await group.wait_leader()
            if size > 1:
                await group.wait_initialised()
            yield Incarnation(group, self)

    def chunks(self) -> set[str]:
        return set(filter(parse_object_name, list(self.bucket.objects)))

    def claims(self) -> set[str]:
        return set(filter(parse_claim_name, list(self.bucket.objects)))

    async def pass_days(self, days, *incarnations):
        """Let the groups collect garbage before and after some time has passed."""
        for step in (0, 0, days, 0):
            self.days += step
            for incarnation in incarnations:
                await incarnation.collect()


def open_world(monkeypatch) -> World:
    world, find_unused = World(), claims._find_unused

    def find_later(listing, own, writers, now_ms, keep_ms):
        return find_unused(listing, own, writers, now_ms + int(world.days * DAY_MS), keep_ms)

    monkeypatch.setattr(claims, "_find_unused", find_later)
    return world


@define(eq=False)
class Incarnation:
    """A running broker group."""

    group: BrokerGroup
    world: World

    async def leader(self):
        return (await self.group.wait_leader()).broker

    async def context(self):
        return (await self.leader()).context

    async def archive(self, content: bytes, *, local=False) -> Chunk:
        """Record a chunk whose only record is `content`."""
        context, builder = await self.context(), ChunkBuilder(TOPIC)
        async with open_connection(*context.server.addresses[0]) as connection:
            await send(connection, TOPIC)
        offset = context.state.queues.next_offset(TOPIC, 0) - 1
        units = UNIT.pack(context.ledger.committed_position, len(content))
        builder.add(
            Run(queue_id=0, first_offset=offset, units=units, records=content, stored_ms=[1])
        )
        async with context.archive.writing:
            built = builder.finish(context.archive.next_id())
            chunk = Chunk.of(built.summary, await context.archive.store(built, local=local))
            await context.proposer.commit(RecordChunk(stamped_ms=context.now_ms(), chunk=chunk))
        assert chunk.id in context.state.archive
        return chunk

    async def drop(self, *chunks: Chunk) -> None:
        context = await self.context()
        version, ids = context.state.archive.rules_version, tuple(chunk.id for chunk in chunks)
        await context.proposer.commit(DropChunks(stamped_ms=1, rules_version=version, chunks=ids))

    async def collect(self) -> None:
        await (await self.leader()).parts.archive_garbage.current._collect_objects()

    async def read(self, chunk: Chunk) -> bytes | None:
        try:
            with (await self.context()).archive.open(chunk) as reader:
                return bytes(reader.read(0, chunk.spans[0].first_offset, 1))
        except ArchiveUnavailable:
            return None


def names(*chunks: Chunk) -> set[str]:
    return {object_name(chunk.writer, chunk.id) for chunk in chunks}
