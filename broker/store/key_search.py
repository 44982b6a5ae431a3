"""Finds messages by key: the newest in the log itself, the rest by the key index.

    log     ├─ files ─────┼─ files ─────┼─ in memory ─┼─ not indexed ─┤ applied
            4. likely ranges, newest first           1. all of it

Invariants: a message is found as soon as it is applied. A result has the topic, the key and a time
in the range that was asked for, and its queue has it at its position: messages of a deleted topic,
or below the first offset of their queue, are not found. A search that had to stop early says so.

A search runs in a thread for at most some milliseconds at a time, and one search at a time.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar

import structlog
import trio
from attrs import define, field, frozen

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import LogUnreadable, TooManyQueries
from dledger_py.broker.store.key_files import DamagedFile, KeyFile, likely
from dledger_py.broker.store.key_index import IndexedLog, KeyIndex
from dledger_py.broker.store.key_ranges import KeyRange, hash_of, likely_ranges, within
from dledger_py.broker.store.message_lookup import record_at
from dledger_py.broker.store.stored_records import KeyQuery, matches
from dledger_py.storage import Corrupt

log = structlog.get_logger()

T = TypeVar("T")

MESSAGES_MAX: Final = 64  # RocketMQ's maxMsgsNumBatch
BYTES_MAX: Final = 4 * 1024 * 1024  # of an answer; a larger first message is sent alone

SLICE_BYTES: Final = 256 * 1024
"""The part of the log that a thread searches at a time: some 0.5 ms."""

UNINDEXED_BYTES_MAX: Final = 512 * 1024 * 1024
"""The most that is searched of what is not indexed, the newest part: about a second. Clients wait 5
or 6 seconds."""

INDEXED_BYTES_MAX: Final = 512 * 1024 * 1024
"""The most that is searched of indexed ranges: each may have the key in another topic."""

WAITING_MAX: Final = 32
"""How many searches may wait for another one to end."""

_NEWEST_MAX: Final = 4 * MESSAGES_MAX
"""How many matches are kept of what is not indexed: more than asked for, since a put may have been
refused or its topic deleted."""


@frozen(kw_only=True)
class Found:
    """Records, the newest first."""

    records: tuple[bytes, ...]
    complete: bool
    """False if the search stopped before it had seen all messages that could be in the answer."""


@define(eq=False)
class KeySearch:
    """Searches one member's log."""

    broker: BrokerContext
    index: KeyIndex
    _one: trio.Lock = field(factory=trio.Lock, init=False)

    async def find(
        self, wanted: KeyQuery, messages_max: int, *, accepts: Callable[[bytes], bool] | None = None
    ) -> Found:
        """Records that `accepts` rejects are left out, and do not count.

        **Raises** TooManyQueries, LogUnreadable; `Reopen` if a message is corrupt.
        """
        if self._one.statistics().tasks_waiting >= WAITING_MAX:
            raise TooManyQueries()
        async with self._one:
            return await self._find(wanted, _Gathering(min(messages_max, MESSAGES_MAX), accepts))

    async def _find(self, wanted: KeyQuery, found: "_Gathering") -> Found:
        # Copied together, because indexing goes on while the search waits.
        files, ranges = self.index.files[:], self.index.ranges[:]
        newest_index, end = await self._end(wanted)
        complete = await self._search_newest(wanted, found, newest_index, end)
        budget = INDEXED_BYTES_MAX
        sources: list[list[KeyRange] | KeyFile] = [ranges, *reversed(files)]
        for source in sources:
            places = await self._likely(source, wanted)
            if places is None:
                complete = False
                continue
            for first_index, last_index in places:
                if found.full:
                    return Found(records=tuple(found.records), complete=True)
                if budget <= 0:
                    return Found(records=tuple(found.records), complete=False)
                last_index = min(last_index, newest_index)
                positions, looked_at = await self._search(first_index, last_index, wanted)
                budget -= looked_at
                await self._gather(reversed(positions), found)
        return Found(records=tuple(found.records), complete=complete or found.full)

    async def _end(self, wanted: KeyQuery) -> tuple[int, int]:
        """The last entry to search, and the log position at which the search ends."""
        last_index, end = self.broker.applied_place()
        if wanted.before >= end:
            return last_index, end
        first_index = self.broker.ledger.log.first_index
        last_index = await self._of_log(_entry_at, wanted.before, first_index, last_index)
        return last_index, wanted.before

    async def _search_newest(
        self, wanted: KeyQuery, found: "_Gathering", last_index: int, end: int
    ) -> bool:
        """Search what is not indexed, up to an entry. Returns whether that was all of it."""
        first_index = max(self.index.next_index, self.broker.ledger.log.first_index)
        complete = True
        if end - self.index.next_position > UNINDEXED_BYTES_MAX:
            scan_from = end - UNINDEXED_BYTES_MAX
            skipped_to = await self._of_log(_entry_at, scan_from, first_index, last_index)
            complete = skipped_to == first_index
            first_index = skipped_to
        positions, _looked_at = await self._search(first_index, last_index, wanted)
        await self._gather(reversed(positions), found)
        return complete

    async def _search(
        self, first_index: int, last_index: int, wanted: KeyQuery
    ) -> tuple[deque[int], int]:
        """The log positions of the newest records that match, and how many bytes were searched."""
        positions: deque[int] = deque(maxlen=_NEWEST_MAX)
        looked_at = 0
        while first_index <= last_index:
            some, first_index, size = await self._of_log(
                _search_slice, first_index, last_index, wanted
            )
            positions += (each for each in some if each < wanted.before)
            looked_at += size
        return positions, looked_at

    async def _likely(
        self, source: list[KeyRange] | KeyFile, wanted: KeyQuery
    ) -> list[tuple[int, int]] | None:
        """The ranges of a file or in memory that may have the key, the newest first.

        None if the file is corrupt.
        """
        in_time = (hash_of(wanted.key), wanted.begin_ms, wanted.end_ms)
        if isinstance(source, list):
            return await self._in_thread(likely_ranges, source, *in_time)
        if not within(source.first_ms, source.last_ms, wanted.begin_ms, wanted.end_ms):
            return []
        try:
            return await self._in_thread(likely, source, *in_time)
        except (DamagedFile, OSError):
            if source not in self.index.files:
                return []  # it was removed together with its entries
            self.index.drop_from(source)
            return None

    async def _gather(self, positions: Iterable[int], found: "_Gathering") -> None:
        broker = self.broker
        for position in positions:
            if found.full:
                return
            record = await record_at(
                broker.log_reader, broker.queues, position, broker.run_in_thread
            )
            if record is not None:
                found.add(record)
            await trio.lowlevel.checkpoint()

    async def _of_log(self, read: Callable[..., T], *arguments: Any) -> T:
        """Call a function of the log in a thread. **Raises** LogUnreadable."""
        try:
            return await self._in_thread(read, self.broker.ledger.log, *arguments)
        except (Corrupt, OSError) as error:
            # No reason to stop the broker: consumers may never ask for these entries.
            log.warning("key_search.failed", reason=str(error))
            raise LogUnreadable() from error

    async def _in_thread(self, read: Callable[..., T], *arguments: Any) -> T:
        # A disk that hangs must not keep the process from ending.
        found: T = await self.broker.run_in_thread(read, *arguments, abandon_on_cancel=True)
        return found


@define(eq=False)
class _Gathering:
    """Collects records until an answer is full."""

    messages_max: int
    accepts: Callable[[bytes], bool] | None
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
    of: IndexedLog, first_index: int, last_index: int, wanted: KeyQuery
) -> tuple[list[int], int, int]:
    """Search the first entries from one on.

    Returns the log positions of the records that match, the next entry, and the bytes searched.
    """
    try:
        entries = [each for each in of.read(first_index, SLICE_BYTES) if each.index <= last_index]
    except LookupError:
        return [], max(first_index + 1, of.first_index), 0  # retention has just deleted it
    assert entries, f"applied entry {first_index} is not in the log"
    return matches(entries, wanted), entries[-1].index + 1, sum(len(each.raw) for each in entries)


def _entry_at(of: IndexedLog, position: int, first_index: int, last_index: int) -> int:
    """The first entry that begins at a log position or behind it."""
    while first_index < last_index:
        middle = (first_index + last_index) // 2
        try:
            before = of.read(middle, 1)[0].payload_position < position
        except LookupError:
            before = True  # retention has just deleted it
        if before:
            first_index = middle + 1
        else:
            last_index = middle
    return first_index
