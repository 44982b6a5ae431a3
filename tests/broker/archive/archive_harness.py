"""A broker harness whose messages can be moved into chunks that are kept in memory."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

from attrs import define, field

from dledger_py.archive.chunk_format import ChunkBuilder
from dledger_py.archive.chunks import BytesSource, ChunkIndex, ChunkReader
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.formats import UNIT_LOCATION
from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.archive import RecordChunk
from dledger_py.broker.state.commands.log import TrimLog
from dledger_py.broker.state.replies import Done
from dledger_py.broker.store.chunk_runs import run_of
from tests.broker.harness import Entry, FakeColdReads
from tests.broker.pop.ordering_harness import OrderingHarness


@define(eq=False)
class BucketThreads(FakeColdReads):
    def run(self) -> None:
        jobs, self.jobs = self.jobs, []
        for read, on_result, on_error in jobs:
            try:
                result = read()
            except ArchiveUnavailable as error:
                on_error(error)
            else:
                on_result(result)


@define(eq=False)
class MemoryChunks:
    """Imitates an archive whose indexes are local, and whose records are never cached."""

    contents: dict[ChunkId, bytes] = field(factory=dict)
    cold_reads: BucketThreads = field(factory=BucketThreads)
    has_indexes: bool = True
    is_reachable: bool = True
    damaged: set[ChunkId] = field(factory=set)
    """The chunks whose records cannot be read."""
    failed_reads: list[ChunkId] = field(factory=list)

    def chunks_changed(self, effect: object) -> None:
        """Do nothing, because there is nothing to copy or delete."""

    def has_failed(self, chunk: Chunk) -> bool:
        return chunk.id in self.failed_reads

    @contextmanager
    def open(self, chunk: Chunk, *, nowait: bool = False) -> Iterator[ChunkReader]:
        if not self.has_indexes or chunk.id not in self.contents:
            self.failed_reads.append(chunk.id)
            raise ArchiveUnavailable("the chunk is missing")
        source = BytesSource("chunk", self.contents[chunk.id])
        data: Any = _RemoteSource(self, source, chunk.id)
        yield ChunkReader(ChunkIndex.open(source), data)


@define
class _RemoteSource:
    chunks: MemoryChunks
    source: BytesSource
    chunk_id: ChunkId

    def read(
        self, start: int, size: int, *, nowait: bool = False, extent: object = None
    ) -> bytes | bytearray:
        if nowait:
            raise BlockingIOError
        if not self.chunks.is_reachable:
            raise ArchiveUnavailable("the bucket is unreachable")
        if self.chunk_id in self.chunks.damaged:
            self.chunks.failed_reads.append(self.chunk_id)
            raise ArchiveUnavailable("the chunk is damaged")
        return self.source.read(start, size)


@define(eq=False, slots=False)
class ArchiveHarness(OrderingHarness):
    chunks: MemoryChunks = field(factory=MemoryChunks)
    runs_bucket_reads: bool = True

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        store: Any = self.chunks
        self.context.archive = store
        self.queues.archive.store = store

    def end_iteration(self) -> None:
        super().end_iteration()
        while self.runs_bucket_reads and self.chunks.cold_reads.jobs:
            self.chunks.cold_reads.run()
            self.run_paused()
            super().end_iteration()

    def record(
        self,
        offsets: Collection[int],
        topic: str = "orders",
        queue_id: int = 0,
        replaces: tuple[ChunkId, ...] = (),
    ) -> ChunkId:
        """Record a chunk with these messages of the log or the archive."""
        builder = ChunkBuilder(topic)
        for offset in offsets:
            unit = self.queues.range(topic, queue_id, offset, 1)
            body = self.context.reader.read(unit, (0,)).body
            builder.add(run_of(queue_id, offset, unit.data, body))
        chunk_id = ChunkId(7, self.machine.archive.highest_id[1] + 1)
        built = builder.finish(chunk_id)
        self.chunks.contents[chunk_id] = b"".join(built.parts)
        chunk = Chunk.of(built.summary, writer=1)
        command = RecordChunk(stamped_ms=self.now_ms, chunk=chunk, replaces=replaces)
        assert Done(changed=True) == self.apply(command)
        return chunk_id

    def archive(
        self, *chunks: Collection[int], log_offset: int, topic: str = "orders", queue_id: int = 0
    ) -> list[ChunkId]:
        """Record chunks, trim the queue, and erase the trimmed records from the log."""
        ids = [self.record(offsets, topic, queue_id) for offsets in chunks]
        first = self.machine.queues.min_offset(topic, queue_id)
        units = self.queues.range(topic, queue_id, first, log_offset - first)
        starts = ((topic, queue_id, log_offset),)
        trim = TrimLog(stamped_ms=self.now_ms, index=0, position=0, queues=starts)
        self.ledger.perform(Entry(0, encode_command(trim)), trim.trim(self.machine))
        for position, size in UNIT_LOCATION.iter_unpack(units.data):
            self.ledger.data[position : position + size] = bytes(size)
        return ids
