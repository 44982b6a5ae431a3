"""Finds messages by key, scanning the newest part of the log and using the key index for the rest.

    log     ├─ files ─────┼─ files ─────┼─ in memory ─┼─ not indexed ─┤ applied
             2. search candidate ranges, newest first   1. scan fully

If the response has room, the search continues in the archive (see `archived_keys`).

Invariants: A message can be found as soon as it is applied. Every result matches the requested
topic, key and time interval, and is present in a consume queue. Trimmed messages and messages of
deleted topics are therefore not returned. A search that had to stop early is marked as incomplete.

Only one search of the log runs at a time, and it occupies a worker thread for at most a few
milliseconds at a stretch. Searches of the archive are queued separately, because they may wait for
the bucket. In both cases, the owners of the waiting searches take turns.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.actors import Chore
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import (
    ArchiveUnavailable,
    LogUnreadable,
    SearchAborted,
    TooManyQueries,
)
from dledger_py.broker.owners import BROKER, FairSemaphore
from dledger_py.broker.store.archived_keys import ArchivedKeySearch
from dledger_py.broker.store.key_files import CorruptKeyFile, KeyFile, candidate_ranges_in_file
from dledger_py.broker.store.key_index import KeyIndex
from dledger_py.broker.store.key_ranges import KeyRange, candidate_ranges, hash_of, may_overlap
from dledger_py.broker.store.message_lookup import record_in_log
from dledger_py.broker.store.stored_records import KeyQuery, matches
from dledger_py.storage import Corrupt, Log

log = structlog.get_logger()


MESSAGES_MAX: Final = 64  # RocketMQ's maxMsgsNumBatch
# The maximum size of a response. If the first message is larger, it is sent alone.
BYTES_MAX: Final = 4 * 1024 * 1024

SLICE_BYTES: Final = 256 * 1024
"""How many log bytes a worker thread searches per call. A call takes about 0.5 ms."""

UNINDEXED_BYTES_MAX: Final = 512 * 1024 * 1024
"""The maximum number of unindexed bytes to scan, measured from the end of the log. The scan
takes about a second, and clients time out after 5 or 6 seconds.
"""

INDEXED_BYTES_MAX: Final = 512 * 1024 * 1024
"""The maximum total size of the indexed ranges to search. Without a limit, a key that is common in
another topic could make every range a candidate.
"""

WAITING_MAX: Final = 32
"""The maximum number of searches that may wait for the running search to finish."""

ARCHIVE_SEARCHES_MAX: Final = 4
"""How many owners may search the archive concurrently. One search can take so long that another
owner's search would time out while waiting for it.
"""

_MATCHES_MAX: Final = 4 * MESSAGES_MAX
"""The number of matches to keep from a scan. This is more than a client can request, because
some matches may belong to declined commands or deleted topics.
"""


@frozen(kw_only=True)
class SearchResult:
    """The records that a search found, newest first."""

    records: tuple[bytes, ...]
    complete: bool
    """Whether the search examined every message that could have matched."""


@define(eq=False)
class KeySearch:
    """Searches the log of one member by key."""

    broker: BrokerContext
    index: Chore[KeyIndex]
    _log_searches: FairSemaphore = field(factory=lambda: FairSemaphore(1), init=False)
    _archive_searches: FairSemaphore = field(
        factory=lambda: FairSemaphore(ARCHIVE_SEARCHES_MAX), init=False
    )

    async def find(
        self,
        query: KeyQuery,
        messages_max: int,
        *,
        accepts: Callable[[bytes], bool] | None = None,
        owner: str = BROKER,
    ) -> SearchResult:
        """Find up to `messages_max` records that match the query, newest first.

        Records rejected by `accepts` are omitted and do not count towards the limit.

        **Raises** `TooManyQueries` if too many searches are waiting, `LogUnreadable` if the log
        cannot be read, `Reopen` if a message is corrupt, and `ArchiveUnavailable` if nothing was
        found and a chunk cannot be read.
        """
        results = _ResultCollector(min(messages_max, MESSAGES_MAX), accepts, owner)
        async with self._turn(self._log_searches, owner):
            complete = await self._search_log(query, results)
        if complete and not results.full and self.broker.state.archive.chunks:
            complete = await self._search_archive(query, results)
        return SearchResult(records=tuple(results.records), complete=complete)

    def _turn(self, searches: FairSemaphore, owner: str) -> AbstractAsyncContextManager[None]:
        if not searches.usage.has_room(WAITING_MAX + 1, owner):
            self.broker.limits.record("key_searches", owner)
            raise TooManyQueries()
        return searches.turn(owner)

    async def _search_archive(self, query: KeyQuery, results: _ResultCollector) -> bool:
        """Add archived records. Return False if the search had to stop early."""
        search = ArchivedKeySearch(self.broker, query, results.owner)
        if not search.has_chunks:
            return True
        found_in_log = set(results.records)  # A message may be in both places.
        try:
            async with self._turn(self._archive_searches, results.owner):
                while not results.full and (record := await search.next_record()) is not None:
                    if record not in found_in_log:
                        results.add(record)
        except SearchAborted:
            return False
        except ArchiveUnavailable:
            if not results.records:
                raise
            return False
        return True

    async def _search_log(self, query: KeyQuery, results: _ResultCollector) -> bool:
        """Add records from the log. Return False if the search had to skip a part of it."""
        # Copy both lists together, because indexing continues while the search awaits.
        files, ranges = self.index.current.files[:], self.index.current.ranges[:]
        newest_index, end = await self._search_end(query)
        complete = await self._search_newest(query, results, newest_index, end)
        budget = INDEXED_BYTES_MAX
        sources: list[list[KeyRange] | KeyFile] = [ranges, *reversed(files)]
        for source in sources:
            candidates = await self._candidate_ranges(source, query)
            if candidates is None:
                complete = False
                continue
            for first_index, last_index in candidates:
                if results.full:
                    return True
                if budget <= 0:
                    return False
                last_index = min(last_index, newest_index)
                positions, searched_bytes = await self._search(first_index, last_index, query)
                budget -= searched_bytes
                await self._collect(reversed(positions), results)
        return complete or results.full

    async def _search_end(self, query: KeyQuery) -> tuple[int, int]:
        """Return the last entry index and the log position at which the search ends."""
        last_index, end = self.broker.applied_index_and_position()
        before = self.broker.state.log_losses.in_log(query.before)
        if before >= end:
            return last_index, end
        first_index = self.broker.ledger.log.first_index
        last_index = await self._read_log(_entry_at, before, first_index, last_index)
        return last_index, before

    async def _search_newest(
        self, query: KeyQuery, results: _ResultCollector, last_index: int, end: int
    ) -> bool:
        """Scan the unindexed entries up to `last_index`. Return False if some were skipped."""
        first_index = max(self.index.current.next_index, self.broker.ledger.log.first_index)
        complete = True
        if end - self.index.current.next_position > UNINDEXED_BYTES_MAX:
            scan_from = end - UNINDEXED_BYTES_MAX
            skipped_to = await self._read_log(_entry_at, scan_from, first_index, last_index)
            complete = skipped_to == first_index
            first_index = skipped_to
        positions, _searched_bytes = await self._search(first_index, last_index, query)
        await self._collect(reversed(positions), results)
        return complete

    async def _search(
        self, first_index: int, last_index: int, query: KeyQuery
    ) -> tuple[deque[int], int]:
        """Return the positions of the newest matching records, and the number of bytes searched."""
        positions: deque[int] = deque(maxlen=_MATCHES_MAX)
        searched_bytes = 0
        while first_index <= last_index:
            log_positions, first_index, size = await self._read_log(
                _search_slice, first_index, last_index, query
            )
            found = map(self.broker.state.log_losses.position_of, log_positions)
            positions += (position for position in found if position < query.before)
            searched_bytes += size
        return positions, searched_bytes

    async def _candidate_ranges(
        self, source: list[KeyRange] | KeyFile, query: KeyQuery
    ) -> list[tuple[int, int]] | None:
        """Return the ranges, in a file or in memory, that may contain the key (newest first).

        Return None if the file is corrupt.
        """
        criteria = (hash_of(query.key), query.begin_ms, query.end_ms)
        if isinstance(source, list):
            return await self._in_thread(candidate_ranges, source, *criteria)
        if not may_overlap(source.first_ms, source.last_ms, query.begin_ms, query.end_ms):
            return []
        try:
            return await self._in_thread(candidate_ranges_in_file, source, *criteria)
        except CorruptKeyFile, OSError:
            if source not in self.index.current.files:
                return []  # The file was removed because its entries were trimmed.
            self.index.current.drop_from(source)
            return None

    async def _collect(self, positions: Iterable[int], results: _ResultCollector) -> None:
        broker = self.broker
        for position in positions:
            if results.full:
                return
            record = await record_in_log(
                broker.log_reader, broker.queues, broker.cold_reads, position, results.owner
            )
            if record is not None:
                results.add(record)
            await trio.lowlevel.checkpoint()

    async def _read_log[T](self, read: Callable[..., T], *arguments: Any) -> T:
        """Call `read(log, *arguments)` in a worker thread.

        **Raises** `LogUnreadable` if the log is corrupt or cannot be read.
        """
        try:
            return await self._in_thread(read, self.broker.ledger.log, *arguments)
        except (Corrupt, OSError) as error:
            # Do not stop the broker, because consumers may never request these entries.
            log.warning("key_search.failed", reason=str(error))
            raise LogUnreadable() from error

    async def _in_thread[T](self, read: Callable[..., T], *arguments: Any) -> T:
        # A hung disk must not prevent the process from exiting.
        result: T = await self.broker.run_in_thread(read, *arguments, abandon_on_cancel=True)
        return result


@define(eq=False)
class _ResultCollector:
    """Collects records until the response is full."""

    messages_max: int
    accepts: Callable[[bytes], bool] | None
    owner: str
    records: list[bytes] = field(factory=list)
    full: bool = False
    _bytes: int = 0

    def add(self, record: bytes) -> None:
        if self.accepts is not None and not self.accepts(record):
            return
        self._bytes += len(record)
        if self.records and self._bytes > BYTES_MAX:
            self.full = True
            return
        self.records.append(record)
        self.full = len(self.records) >= self.messages_max


def _search_slice(
    source: Log, first_index: int, last_index: int, query: KeyQuery
) -> tuple[list[int], int, int]:
    """Search one slice of the log, starting at `first_index`.

    Return the log positions of the matching records, the index of the next entry, and the number of
    bytes searched.
    """
    try:
        entries = [
            entry for entry in source.read(first_index, SLICE_BYTES) if entry.index <= last_index
        ]
    except LookupError:  # Retention has just deleted the entry.
        return [], max(first_index + 1, source.first_index), 0
    assert entries, f"applied entry {first_index} is not in the log"
    return matches(entries, query), entries[-1].index + 1, sum(len(entry.raw) for entry in entries)


def _entry_at(source: Log, position: int, first_index: int, last_index: int) -> int:
    """Return the index of the first entry that starts at or after a log position."""

    def is_reached(index: int) -> bool:
        try:
            return source.read(index, 1)[0].payload_position >= position
        except LookupError:
            return False  # Retention has just deleted the entry.

    return first_index + bisect_left(range(first_index, last_index), True, key=is_reached)
