"""Finds archived messages by key, using the key hashes in the indexes of their chunks.

Invariants: Messages are found newest first, even if the chunks cover overlapping parts of the log.
The indexes are searched in worker threads, and only records with a matching hash are read.

See also: `key_search` searches the log first, and then continues here.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import groupby, islice
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

import trio
from attrs import define, field

from dledger_py.archive.chunks import ChunkIndex
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import ArchiveUnavailable, SearchAborted
from dledger_py.broker.formats import UNIT_LOCATION
from dledger_py.broker.owners import BROKER
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.store.chunk_runs import key_hash
from dledger_py.broker.store.cold_reads import wait_for_read
from dledger_py.broker.store.stored_records import KeyQuery
from dledger_py.remoting.commands.queries import ANY_TOPIC
from dledger_py.remoting.wire.message import decode_record

CHUNKS_PER_STEP: Final = 16
"""How many indexes a worker thread searches per call. A call takes about 5 ms."""

SEARCH_MS_MAX: Final = 3_000
"""How long a search may take. Clients time out after 5 or 6 seconds."""

CANDIDATES_MAX: Final = 256
"""The number of matches to keep from each queue of a chunk. A client can request only 64."""


class _Candidate(NamedTuple):
    position: int
    topic: str
    queue_id: int
    offset: int


@define(eq=False)
class ArchivedKeySearch:
    """One search of the archive. Call `next_record` until it returns None."""

    broker: BrokerContext
    query: KeyQuery
    owner: str = BROKER
    _chunks: list[Chunk] = field(init=False)
    """The chunks that have not been searched, oldest first."""
    _candidates: list[_Candidate] = field(factory=list, init=False)
    _last_position: int = field(default=-1, init=False)
    """The position of the last result. A lite message may also be in a chunk of its parent."""
    _until_ms: int = field(init=False)
    _failure: ArchiveUnavailable | None = field(default=None, init=False)

    def __attrs_post_init__(self) -> None:
        table, query = self.broker.state.archive, self.query
        topics = [query.topic]
        if query.topic in self.broker.state.lite_topics.parents:
            topics.append(LITE_INDEX)
        if query.topic == ANY_TOPIC:
            prefixes = query.archive_prefixes
            topics = [
                topic for topic in table.topics() if not prefixes or topic.startswith(prefixes)
            ]
        self._chunks = [
            chunk
            for topic in topics
            for chunk in table.of_topic(topic)
            if chunk.first_position < query.before
            and chunk.oldest_ms <= query.end_ms
            and query.begin_ms <= chunk.newest_ms
        ]
        self._chunks.sort(key=attrgetter("end_position"))
        self._until_ms = self.broker.monotonic_ms() + SEARCH_MS_MAX

    @property
    def has_chunks(self) -> bool:
        """Whether any chunks remain to be searched."""
        return bool(self._chunks)

    async def next_record(self) -> bytes | None:
        """Return the next matching record, or None if there are no more.

        **Raises** `SearchAborted` if the search takes too long. If a chunk could not be read, it
        raises `ArchiveUnavailable` after the records of all other chunks.
        """
        chunks, candidates = self._chunks, self._candidates
        while chunks or candidates:
            if self.broker.monotonic_ms() >= self._until_ms:
                raise SearchAborted
            if chunks and (not candidates or candidates[-1].position < chunks[-1].end_position):
                step = chunks[-CHUNKS_PER_STEP:]
                del chunks[-CHUNKS_PER_STEP:]
                candidates += await self.broker.run_in_thread(
                    self._search, step, abandon_on_cancel=True
                )
                candidates.sort()
                continue
            # Only a few searches run at a time, so this one must not wait for a bucket that hangs.
            left_s = (self._until_ms - self.broker.monotonic_ms()) / 1000
            with trio.move_on_after(max(0, left_s)) as timeout, self._postponing_failure():
                position = candidates[-1].position
                if (record := await self._read(candidates.pop())) is not None:
                    self._last_position = position
                    return record
            if timeout.cancelled_caught:
                raise SearchAborted
        if self._failure is not None:
            raise self._failure
        return None

    @contextmanager
    def _postponing_failure(self) -> Iterator[None]:
        try:
            yield
        except ArchiveUnavailable as error:
            self._failure = error

    def _search(self, chunks: Sequence[Chunk]) -> list[_Candidate]:
        """Search the indexes of these chunks. This method blocks."""
        wanted = key_hash(self.query.key)
        candidates: list[_Candidate] = []
        for chunk in chunks:
            with self._postponing_failure(), self.broker.archive.open(chunk) as reader:
                index = reader.index
                for _queue_id, places in groupby(index.find_key(wanted)[::-1], itemgetter(0)):
                    found = (self._candidate(index, *place) for place in places)
                    candidates += islice(filter(None, found), CANDIDATES_MAX)
        return candidates

    def _candidate(self, index: ChunkIndex, queue_id: int, offset: int) -> _Candidate | None:
        query = self.query
        position, _size = UNIT_LOCATION.unpack(index.units(queue_id, offset, 1))
        stored_ms = index.stored_ms(queue_id, offset) or 0
        if position < query.before and query.begin_ms <= stored_ms <= query.end_ms:
            return _Candidate(position, index.summary.topic, queue_id, offset)
        return None

    async def _read(self, candidate: _Candidate) -> bytes | None:
        """Read the message if it still exists and has the key, rather than only the same hash."""
        await trio.lowlevel.checkpoint()
        broker, (position, topic, queue_id, offset) = self.broker, candidate
        if position == self._last_position:
            return None
        unit = broker.queues.range(topic, queue_id, offset, 1)
        if offset not in unit.offsets or unit.location()[0] != position:
            return None
        record: bytes
        if unit.chunks and (chunk := unit.chunks.parts[0].chunk).in_bucket:
            download = partial(self._download, chunk, candidate)
            record = await broker.archive.cold_reads.wait_for(download, self.owner, chunk.id)
        else:
            read = partial(broker.reader.read, unit, (0,))
            record = bytes((await wait_for_read(read, broker.cold_reads, self.owner)).body)
        decoded = decode_record(record)
        is_deleted = broker.state.deletions.deleted_after(decoded.topic, position)
        return record if self.query.matches_record(decoded) and not is_deleted else None

    def _download(self, chunk: Chunk, candidate: _Candidate) -> bytes:
        """Read one record without the read-ahead that consumers get. This method blocks."""
        with self.broker.archive.open(chunk) as reader:
            return reader.read(candidate.queue_id, candidate.offset, 1)
