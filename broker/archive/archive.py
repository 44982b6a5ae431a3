"""A member's access to chunks: `BrokerContext.archive`.

    async with broker.archive.writing:
        built = builder.finish(broker.archive.next_id())
        writer = await broker.archive.store(built, local=not broker.archive.has_bucket)
        ...  # Commit the command that records the chunk.

    with broker.archive.open(chunk, nowait=True) as reader:
        records = reader.read(queue_id, offset, count, nowait=True)

Invariants:
- `store` returns only when the chunk is in the bucket, or is durable and verified on a majority of
  the voters.
- Only the leader of a term uses the ids of that term, and it uses each of them once.
- The archive's threads do not count towards the process's limit, so a slow bucket cannot delay the
  log. They are abandoned at shutdown.

See also: `copying` transfers files, `repair` fetches missing ones, `garbage` deletes unused ones,
and `membership` keeps them on a majority when the voters change.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import trio
from attrs import frozen

from dledger_py.archive.chunk_format import (
    BuiltChunk,
    CorruptChunk,
    chunk_name,
    index_name,
    parse_name,
)
from dledger_py.archive.chunks import ChunkReader, Extent, Source
from dledger_py.archive.folder import ArchiveFolder
from dledger_py.archive.object_store import ObjectNotFound, ObjectStore, ObjectStoreError
from dledger_py.archive.s3_store import open_bucket
from dledger_py.broker.archive.bucket import Bucket, object_name
from dledger_py.broker.archive.claims import Claims
from dledger_py.broker.archive.copying import distribute
from dledger_py.broker.archive.errors import NoRoom, StoreFailed
from dledger_py.broker.archive.health import ArchiveHealth
from dledger_py.broker.archive.open_chunks import OpenChunks, file_name
from dledger_py.broker.archive.read_ahead import ReadAhead
from dledger_py.broker.errors import ArchiveUnavailable
from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.broker.state.effects import ChunksChanged
from dledger_py.broker.store.cold_reads import THREADS, ColdReads
from dledger_py.broker.store.disk_monitor import COPIES_SHARE
from dledger_py.runtime.host import Host

if TYPE_CHECKING:
    from dledger_py.broker.context import BrokerContext


READER_THREADS: Final = 2 * THREADS  # The reads of an object that hangs can take only half of them.

BUCKET_THREADS: Final = 24
"""The limit on threads that may wait for the bucket: reads, read-ahead, uploads and repairs."""

UPLOADS_MAX: Final = 4  # Concurrent uploads hide the latency when there are many small chunks.


HANG_S: Final = 1.0
"""An object is hanging if a read takes this long to fail. Only `repair` then waits for it."""

DAMAGE_PAUSE_S: Final = 5.0
"""How long a range that was damaged or missing is not requested again."""


class MemberArchive:
    """The chunks of one member. Only `open` may be called outside the event loop."""

    def __init__(self, broker: BrokerContext) -> None:
        self._broker = broker
        host = broker.environment.host
        self._threads = trio.CapacityLimiter(BUCKET_THREADS)
        self.health = ArchiveHealth(host)
        self.folder = ArchiveFolder.of(broker.environment.files, str(broker.config.data_dir))
        self.bucket = Bucket(self._open_bucket, self.health, host)
        self.claims = Claims(broker)
        self.read_ahead = ReadAhead(self.bucket, host, self._threads)
        self.open_chunks = OpenChunks(self.folder, self.read_ahead)
        self.cold_reads = ColdReads(
            broker.flush, host, broker.limits, "bucket_reads", self._threads, READER_THREADS
        )
        """Runs the reads that may wait for the bucket."""
        self.writing = trio.Lock()
        """Hold this from `next_id` until the chunk is recorded, so that ids are recorded in order.
        A chunk that has not been recorded when the lock is released becomes garbage.
        """
        self.last_id = ChunkId(0, 0)
        """The last id that `next_id` returned."""
        self.unrecorded: dict[ChunkId, str] = {}
        """The local chunks that `store` has accepted, and that may yet be recorded."""
        self.held: set[str] = set()
        """The names of the durable files in the folder. It is complete after `load`."""
        self.copying: list[Sequence[str]] = []
        """The names of the files of each copy that the leader has requested."""
        self.reads_served = Counter[str]()
        """For each other member, the number of responses with pieces of files."""
        self.unchecked: dict[ChunkId, None] = {}
        """The recorded chunks that have not been looked for in the folder."""
        self.suspects: dict[ChunkId, None] = {}
        """The chunks that a reader could not read."""
        self.dropped_s: dict[ChunkId, float] = {}
        """When each recently dropped chunk was dropped."""
        self.changed = trio.Event()
        """The event that is set, and replaced, when chunks are written, recorded or dropped."""
        self._load_lock = trio.Lock()
        self._is_loaded = False

    @property
    def has_bucket(self) -> bool:
        return self._broker.environment.bucket is not None or bool(
            self._broker.config.archive.bucket
        )

    @contextmanager
    def open(self, chunk: Chunk, *, nowait: bool = False) -> Iterator[ChunkReader]:
        """Lend a reader for a recorded chunk. Its `index` never reads from the bucket.

        **Blocks**, unless `nowait` is set, which only the event loop may do. **Raises**
        BlockingIOError instead of blocking, and ArchiveUnavailable if the chunk is missing, damaged
        or unreachable. This also applies to the reads in the `with` block. Damage starts a repair.
        """
        host = self._broker.environment.host
        started_s = host.monotonic_s()
        try:
            with self.open_chunks.open(chunk, nowait=nowait) as reader:
                if chunk.in_bucket and self.has_failed(chunk):
                    source = FailingObject(reader.source, chunk.id, self.health, host)
                    yield ChunkReader(reader.index, source)
                else:
                    yield reader
        except BlockingIOError:
            raise
        except (CorruptChunk, OSError) as error:
            self.health.failed_reads.setdefault(chunk.id, {})
            name = f"chunk {chunk.id} of topic {chunk.topic!r}"
            if isinstance(error, ObjectStoreError) and not isinstance(error, ObjectNotFound):
                if host.monotonic_s() - started_s >= HANG_S:
                    self.health.hanging_objects[chunk.id] = None
                raise ArchiveUnavailable(f"the object store is failing for {name}") from error
            if file_name(chunk) in self.held:  # Otherwise it is already being fetched.
                self.suspects[chunk.id] = None
            reason = f"{name} is missing or damaged (see 'dledger admin unreadableChunks')"
            raise ArchiveUnavailable(reason) from error

    def has_failed(self, chunk: Chunk) -> bool:
        """Check whether a read of the chunk has failed since the chunk was last repaired."""
        return chunk.id in self.health.failed_reads

    async def run_read[*Ts, T](self, read: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run a function that may wait for the bucket in a worker thread."""
        return await self._broker.environment.host.run_in_thread(
            read, *args, abandon_on_cancel=True, limiter=self._threads
        )

    async def run_on_disk[*Ts, T](self, work: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run a function that uses only the folder in a worker thread."""
        return await self._broker.run_in_thread(work, *args, abandon_on_cancel=True)

    async def probe_bucket(self) -> None:
        """Look up the newest object, or else list the bucket. **Raises** ObjectStoreError."""
        stored = (chunk for chunk in self._broker.state.archive.chunks.values() if chunk.in_bucket)
        if newest := max(stored, key=lambda chunk: chunk.id, default=None):
            await self.run_read(self.bucket.size, object_name(newest.writer, newest.id))
        else:
            await self.run_read(self.bucket.list)

    def next_id(self) -> ChunkId:
        """Return an unused id. **Raises** StoreFailed if this member is not the leader."""
        view = self._broker.ledger.view
        if view.role != "leader":
            raise StoreFailed("this member is not the leader")
        previous = max(self.last_id, self._broker.state.archive.highest_id)
        sequence = previous.sequence + 1 if previous.term == view.term else 1
        self.last_id = ChunkId(view.term, sequence)
        self._notify()
        return self.last_id

    async def store(self, chunk: BuiltChunk, *, local: bool) -> int:
        """Store a chunk on the members or in the bucket, and return its `Chunk.writer`.

        **Durability**: on return, the chunk may be recorded. **Raises** StoreFailed otherwise.
        """
        (writer,) = await self.store_all([(chunk, local)])
        assert not isinstance(writer, StoreFailed)
        return writer

    async def store_all(
        self, chunks: Sequence[tuple[BuiltChunk, bool]], *, reserve_share: float = COPIES_SHARE
    ) -> list[int | StoreFailed]:
        """Like `store`, for pairs of a chunk and whether it is local. This is faster for many.

        `reserve_share` is the share of the floor that must stay free. Return each chunk's writer or
        failure. **Raises** StoreFailed if no chunk has been stored.
        """
        if not chunks:
            return []
        files = {
            (chunk_name if local else index_name)(chunk.summary.chunk_id): (
                chunk.parts if local else [chunk.index]
            )
            for chunk, local in chunks
        }
        local_ids = [ChunkId(*chunk.summary.chunk_id) for chunk, local in chunks if local]
        size_bytes = sum(sum(map(len, parts)) for parts in files.values())
        try:
            await self.load()
            # The disk comes first, because its failure would waste all uploads.
            await self.run_on_disk(self._write, files, size_bytes, reserve_share)
        except OSError as error:
            self.health.failed("store", str(error))
            kind = NoRoom if error.errno == errno.ENOSPC else StoreFailed
            raise kind(f"cannot store a chunk: {error}") from error
        self.held.update(files)
        writer, failures = await self._upload([chunk for chunk, local in chunks if not local])
        names = [name for name in files if parse_name(name) not in failures]
        failure = await distribute(self._broker, names, size_bytes) if names else None
        if failure is not None and local_ids:  # Members can get an index from the bucket.
            self.health.failed("store", failure)
            failures |= dict.fromkeys(local_ids, failure)
        else:
            self.health.succeeded("store")
            self.unrecorded.update((chunk_id, chunk_name(chunk_id)) for chunk_id in local_ids)
        errors = {key: StoreFailed(f"cannot store a chunk: {why}") for key, why in failures.items()}
        if len(errors) == len(chunks):
            raise next(iter(errors.values()))
        return [
            errors.get(chunk.summary.chunk_id, 0 if local else writer) for chunk, local in chunks
        ]

    async def load(self) -> None:
        """List the folder, unless that has been done. **Raises** OSError if it cannot be read."""
        async with self._load_lock:
            if not self._is_loaded:
                self.held.update(await self._broker.run_in_thread(self.folder.recover))
                self._is_loaded = True

    async def find_deleted_files(self) -> None:
        """Count the recorded chunks whose file has disappeared as missing. **Raises** OSError."""
        if not (expected := self.held.copy()):
            return
        absent = expected.difference(await self.run_on_disk(self.folder.names))
        for name in absent & self.held:
            chunk_id = parse_name(name)
            chunk = self._broker.state.archive.get(ChunkId(*chunk_id)) if chunk_id else None
            if chunk is not None and file_name(chunk) == name:
                self.held.remove(name)
                self.health.missing[chunk.id] = None

    def files_copied(self, names: Sequence[str]) -> None:
        """Start to use files that are now durable in the folder."""
        self.held.update(names)
        self.health.copied_files += len(names)
        for chunk_id in filter(None, map(parse_name, names)):
            key = ChunkId(*chunk_id)
            self.open_chunks.evict(key)
            self.health.missing.pop(key, None)
            self.health.damaged_files.pop(key, None)
            self.health.failed_reads.pop(key, None)

    def chunks_changed(self, effect: ChunksChanged) -> None:
        """Start to fetch the chunks that were recorded, and to delete those that were dropped."""
        now_s = self._broker.environment.host.monotonic_s()
        self.unchecked.update(dict.fromkeys(effect.recorded))
        for chunk_id in effect.dropped:
            self.dropped_s[chunk_id] = now_s
            self.health.forget(chunk_id)
        highest_id = self._broker.state.archive.highest_id
        self.unrecorded = {key: name for key, name in self.unrecorded.items() if key > highest_id}
        self._notify()

    async def wait_used(self) -> None:
        """Wait until the broker group has tried to store a chunk. Until then, there is no work."""
        await self._broker.ledger.wait_replayed()
        while not any(max(self.last_id, self._broker.state.archive.highest_id)):
            await self.changed.wait()

    def _notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    async def _upload(self, chunks: Sequence[BuiltChunk]) -> tuple[int, dict[ChunkId, str]]:
        """Return the writer, and the reason for each chunk that has not been uploaded."""
        waiting, failures = list(chunks), dict[ChunkId, str]()
        try:
            writer = await self.claims.writer() if chunks else 0
        except (OSError, StoreFailed) as error:
            return 0, {chunk.summary.chunk_id: str(error) for chunk in chunks}

        async def upload_waiting() -> None:
            while waiting:
                chunk = waiting.pop()
                name = object_name(writer, chunk.summary.chunk_id)
                try:
                    await self.run_read(self.bucket.put, name, chunk.parts)
                except ObjectStoreError as error:
                    failures[chunk.summary.chunk_id] = str(error)
                    return  # Each task gives up, so that an outage costs only one timeout.

        async with trio.open_nursery() as nursery:
            for _ in chunks[:UPLOADS_MAX]:
                nursery.start_soon(upload_waiting)
        for chunk in waiting:
            failures[chunk.summary.chunk_id] = next(iter(failures.values()))
        return writer, failures

    def _write(self, files: dict[str, list[bytes]], size_bytes: int, reserve_share: float) -> None:
        self.folder.create(size_bytes, int(self._broker.disk.floor_bytes * reserve_share))
        for name, parts in files.items():
            self.folder.write(name, parts)

    def _open_bucket(self) -> ObjectStore:
        config = self._broker.config
        try:
            bucket = self._broker.environment.bucket or open_bucket(
                config.archive, cluster=config.cluster_id, group=config.broker_name
            )
        except ValueError as error:
            raise ObjectStoreError(str(error)) from error
        if bucket is None:
            raise ObjectStoreError("a chunk is in a bucket, but this member has no bucket settings")
        return bucket


@frozen(eq=False)
class FailingObject:
    """The `Source` of a chunk in the bucket that a reader has failed to read.

    Its reads fail immediately if they would only repeat a recent failure.

    Consumers retry all the time. Without this, each retry would occupy one of the bucket's threads,
    and a pop would wait for it before it turned to the topic's other queues.

    See also: `repair` finds out when a hanging object responds again.
    """

    _source: Source
    _chunk_id: ChunkId
    _health: ArchiveHealth
    _host: Host

    @property
    def name(self) -> str:
        return self._source.name

    def size(self) -> int:
        return self._source.size()

    def read(
        self, start: int, size: int, *, nowait: bool = False, extent: Extent | None = None
    ) -> bytes | bytearray:
        if self._chunk_id in self._health.hanging_objects:
            raise ObjectStoreError(f"{self.name} is not responding")
        if self._host.monotonic_s() < self._paused_ranges().get((start, size), float("-inf")):
            raise CorruptChunk(self.name, f"the {size} bytes at {start} were just unreadable")
        try:
            return self._source.read(start, size, nowait=nowait, extent=extent)
        except ObjectNotFound:
            self._pause(start, size)
            raise

    def forget(self, start: int, size: int) -> None:
        self._pause(start, size)
        self._source.forget(start, size)

    def _paused_ranges(self) -> dict[tuple[int, int], float]:
        return self._health.failed_reads.get(self._chunk_id, {})

    def _pause(self, start: int, size: int) -> None:
        now_s, ranges = self._host.monotonic_s(), self._paused_ranges().copy()
        paused = {key: until_s for key, until_s in ranges.items() if until_s > now_s}
        self._health.failed_reads[self._chunk_id] = paused | {(start, size): now_s + DAMAGE_PAUSE_S}
