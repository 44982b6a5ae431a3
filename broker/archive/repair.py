"""Finds the files that this member lacks or that are damaged, and fetches them.

The same mechanism serves a member that missed a chunk, a new member, and a member whose log was
replaced. A file comes from any other member, and an index may also come from the bucket. A damaged
file stays in place until it is replaced, because most of its blocks can still be read.

Invariants: The repair of local chunks never waits for the bucket, and an object that fails does not
prevent the work on other objects.

See also: `copying` transfers the files, and `garbage` notices objects that have disappeared.
"""

from contextlib import closing, suppress
from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.archive.chunk_format import CorruptChunk
from dledger_py.archive.chunks import ChunkReader, ObjectSource
from dledger_py.archive.folder import MISSING_NAME, Piece
from dledger_py.archive.object_store import ObjectNotFound, ObjectStoreError
from dledger_py.broker.archive.bucket import object_name
from dledger_py.broker.archive.channel import NAMES_MAX
from dledger_py.broker.archive.copying import RESERVE_DIVISOR, copy_available, sources, write_pieces
from dledger_py.broker.archive.open_chunks import file_name
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state.archive import Chunk, ChunkId
from dledger_py.ledger.repair.fetch_client import FetchFailed

log = structlog.get_logger()

CHECK_INTERVAL_S: Final = 0.5
"""The interval at which readers' reports of damage are collected."""

LIST_INTERVAL_S: Final = 30.0
"""The interval at which the folder is listed, to notice deleted files without a read."""

RETRY_INTERVAL_MAX_S: Final = 10.0
"""The longest pause between attempts to fetch a file. The pause doubles after each failure."""

OBJECT_CHECK_INTERVAL_S: Final = 60.0
"""The interval at which suspect objects are verified, which downloads them."""

BUCKET_PAUSE_S: Final = 2.0  # The pause after a failed request.
PROBES_MAX: Final = 2  # With one, an object that hangs would delay the recovery of the others.

SCRUB_INTERVAL_S: Final = 3600.0  # Without a pause, a small archive would be reread constantly.
SCRUB_FILE_BYTES_MIN: Final = 64 << 10  # A small file costs about as much as this to read.


@define(eq=False)
class Repair(ChoreTask):
    """Keeps an intact local file for every recorded chunk. It also runs the read-ahead."""

    broker: BrokerContext
    _listed_missing: list[str] | None = field(default=None, init=False)
    _suspect_objects: list[Chunk] = field(factory=list, init=False)
    _wanted_indexes: dict[ChunkId, None] = field(factory=dict, init=False)
    """The indexes that no member could supply. The first one has waited the longest."""

    async def work(self) -> None:
        archive = self.broker.archive
        await archive.wait_used()
        archive.unchecked.update(dict.fromkeys(self.broker.state.archive.chunks))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(archive.read_ahead.run)
            nursery.start_soon(self._verify_suspect_objects)
            nursery.start_soon(self._download_indexes)
            nursery.start_soon(self._probe_hanging_objects)
            if bytes_per_s := self.broker.config.ledger.scrub_max_bytes_per_s:
                nursery.start_soon(self._scrub, bytes_per_s)
            await self._repair()

    async def _repair(self) -> None:
        archive, pause_s, retry_at = self.broker.archive, CHECK_INTERVAL_S, 0.0
        listed_at = trio.current_time()
        while True:
            changed = archive.changed
            try:
                await archive.load()
                if trio.current_time() >= listed_at + LIST_INTERVAL_S:
                    await archive.find_deleted_files()
                    listed_at = trio.current_time()
                if await self._find_missing():
                    pause_s, retry_at = CHECK_INTERVAL_S, 0.0
                await self._list_missing()
                if archive.health.missing and trio.current_time() >= retry_at:
                    await self._adopt_intact_files()
                    await self._fetch_missing()
                    await self._list_missing()
                    retry_at = trio.current_time() + pause_s
                    pause_s = min(2 * pause_s, RETRY_INTERVAL_MAX_S)
            except OSError as error:
                archive.health.failed("repair", str(error))
                await trio.sleep(RETRY_INTERVAL_MAX_S)
            else:
                archive.health.succeeded("repair")
            with trio.move_on_after(CHECK_INTERVAL_S):
                await changed.wait()

    async def _find_missing(self) -> bool:
        """Check new chunks and suspects, and return whether any more files must be fetched."""
        archive, table = self.broker.archive, self.broker.state.archive
        missing, has_found = archive.health.missing, False
        while archive.unchecked:
            for _ in range(min(NAMES_MAX, len(archive.unchecked))):
                chunk = table.get(archive.unchecked.popitem()[0])
                if chunk is not None and file_name(chunk) not in archive.held:
                    missing[chunk.id], has_found = None, True
            await trio.lowlevel.checkpoint()
        for chunk_id in list(archive.suspects):
            chunk = table.get(chunk_id)
            is_known = chunk_id in archive.health.damaged_objects
            if chunk is not None and file_name(chunk) in archive.held and not is_known:
                archive.open_chunks.evict(chunk_id)  # The open file may have been replaced.
                if not await self._verify_file(chunk):
                    has_found = True
                elif chunk.in_bucket and chunk not in self._suspect_objects:
                    self._suspect_objects.append(chunk)
            del archive.suspects[chunk_id]
        return has_found

    async def _verify_file(self, chunk: Chunk) -> bool:
        archive, name = self.broker.archive, file_name(chunk)
        try:
            await archive.run_on_disk(archive.folder.verify, name, chunk.checksum)
        except (CorruptChunk, OSError) as error:
            if chunk.id in self.broker.state.archive:
                archive.held.discard(name)
                archive.health.missing[chunk.id] = None
                archive.health.found_damaged_file(chunk.id, str(error))
            return False
        if chunk.id in archive.health.missing:
            with suppress(OSError):
                await archive.run_on_disk(self._sync, name)
                archive.files_copied([name])
        return True

    def _sync(self, name: str) -> None:
        folder = self.broker.archive.folder
        with closing(folder.files.open(folder.path(name))) as file:
            file.fsync()
        folder.sync()

    async def _adopt_intact_files(self) -> None:
        """Look for files that an operator has restored, or whose read error was temporary."""
        archive = self.broker.archive
        present = set(await archive.run_on_disk(archive.folder.names))
        chunks = [chunk for name, chunk in self._missing_chunks().items() if name in present]
        turns = {chunk_id: turn for turn, chunk_id in enumerate(archive.health.damaged_files)}
        for chunk in sorted(chunks, key=lambda chunk: turns.get(chunk.id, -1)):
            if not await self._verify_file(chunk):
                break  # This limits the effort. The next attempt starts with another file.

    def _missing_chunks(self) -> dict[str, Chunk]:
        archive, table = self.broker.archive, self.broker.state.archive
        chunks = filter(None, map(table.get, sorted(archive.health.missing)))
        return {file_name(chunk): chunk for chunk in chunks}

    async def _list_missing(self) -> None:
        archive = self.broker.archive
        if (names := list(self._missing_chunks())) != self._listed_missing:
            await archive.run_on_disk(archive.folder.write_lines, MISSING_NAME, names)
            self._listed_missing = names

    async def _fetch_missing(self) -> None:
        broker, archive = self.broker, self.broker.archive
        chunks = self._missing_chunks()
        in_progress = {name for names in archive.copying for name in names}
        names = [name for name in chunks if name not in in_progress]
        for peer in sources(broker):
            try:
                await copy_available(broker, peer, names)
            except FetchFailed as error:
                log.debug("archive.not_fetched", peer=peer, reason=str(error))
        for name, chunk in chunks.items():
            if chunk.in_bucket and name not in archive.held and name not in in_progress:
                self._wanted_indexes[chunk.id] = None

    async def _download_indexes(self) -> None:
        archive, wanted = self.broker.archive, self._wanted_indexes
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            while wanted:
                del wanted[chunk_id := next(iter(wanted))]
                chunk = self.broker.state.archive.get(chunk_id)
                if chunk is None or chunk_id not in archive.health.missing:
                    continue
                try:
                    await self._download_index(chunk)
                except (CorruptChunk, ObjectNotFound) as error:
                    self._report_object(chunk, error)
                except ObjectStoreError:
                    await trio.sleep(BUCKET_PAUSE_S)  # The bucket has reported the failure.
                except OSError as error:
                    archive.health.failed("repair", str(error))
                    break

    async def _probe_hanging_objects(self) -> None:
        """Let readers use an object again as soon as it responds."""
        archive, probed = self.broker.archive, set[ChunkId]()
        hanging, probes = archive.health.hanging_objects, trio.Semaphore(PROBES_MAX)

        async def probe(chunk_id: ChunkId) -> None:
            try:
                if chunk := self.broker.state.archive.get(chunk_id):
                    async with probes:
                        with suppress(ObjectNotFound):  # The next reader reports this.
                            await archive.run_read(self._object(chunk).read, 0, 1)
                hanging.pop(chunk_id, None)
            except ObjectStoreError:
                await trio.sleep(BUCKET_PAUSE_S)
            probed.remove(chunk_id)

        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(CHECK_INTERVAL_S)
                for chunk_id in sorted(hanging.copy().keys() - probed):
                    probed.add(chunk_id)
                    nursery.start_soon(probe, chunk_id)

    async def _download_index(self, chunk: Chunk) -> None:
        broker, archive, source = self.broker, self.broker.archive, self._object(chunk)
        start = chunk.size_bytes - chunk.index_bytes
        index = bytes(await archive.run_read(source.read, start, chunk.index_bytes))
        copied = await archive.run_on_disk(
            write_pieces,
            archive.folder,
            [Piece(file_name(chunk), len(index), 0, index)],
            broker.environment.host.random.getrandbits(32),
            broker.disk.floor_bytes // RESERVE_DIVISOR,
        )
        if not copied:
            raise CorruptChunk(source.name, "its index does not match its checksums")
        archive.files_copied(copied)

    async def _verify_suspect_objects(self) -> None:
        """Verify objects that could not be read. A damaged one may be restored by an operator."""
        archive, table = self.broker.archive, self.broker.state.archive
        damaged, recheck_at = archive.health.damaged_objects, 0.0
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            chunks = [chunk for chunk in self._suspect_objects if chunk.id not in damaged]
            self._suspect_objects.clear()
            if trio.current_time() >= recheck_at:
                for chunk_id in list(damaged)[:1]:
                    damaged[chunk_id] = damaged.pop(chunk_id)  # Even a failed check ends its turn.
                    chunks += filter(None, [table.get(chunk_id)])
                recheck_at = trio.current_time() + OBJECT_CHECK_INTERVAL_S
            for chunk in chunks:
                with suppress(ObjectStoreError):
                    await self._verify_object(chunk)

    async def _verify_object(self, chunk: Chunk) -> None:
        archive, source = self.broker.archive, self._object(chunk)
        try:
            await archive.run_read(lambda: ChunkReader.open(source).verify())
        except (CorruptChunk, ObjectNotFound) as error:
            self._report_object(chunk, error)
        else:
            archive.health.damaged_objects.pop(chunk.id, None)
            archive.health.failed_reads.pop(chunk.id, None)

    def _report_object(self, chunk: Chunk, error: Exception) -> None:
        if chunk.id in self.broker.state.archive:
            self.broker.archive.health.found_damaged_object(chunk.id, str(error))

    def _object(self, chunk: Chunk) -> ObjectSource:
        name = object_name(chunk.writer, chunk.id)
        return ObjectSource(self.broker.archive.bucket, name, chunk.size_bytes)

    async def _scrub(self, bytes_per_s: int) -> None:
        """Verify every local file slowly, so that damage is found while another copy exists."""
        archive, table = self.broker.archive, self.broker.state.archive
        while True:
            started_at, chunk_ids = trio.current_time(), list(table.chunks)
            # A member that restarts often would otherwise never reach the last files.
            first = self.broker.environment.host.random.randrange(len(chunk_ids) or 1)
            for chunk in filter(None, map(table.get, chunk_ids[first:] + chunk_ids[:first])):
                size_bytes = chunk.index_bytes if chunk.in_bucket else chunk.size_bytes
                await trio.sleep(max(size_bytes, SCRUB_FILE_BYTES_MIN) / bytes_per_s)
                if file_name(chunk) in archive.held or chunk.id in archive.health.damaged_files:
                    await self._verify_file(chunk)
            await trio.sleep_until(started_at + SCRUB_INTERVAL_S)
