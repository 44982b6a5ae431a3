"""The key index: a background task that reads applied log entries and records their keys.

Sends do not wait for the index. The task reads the log in a worker thread, one range at a time, and
each range takes less than a millisecond. The task pauses between ranges to limit its load. It runs
for 15% of the time when the broker is idle, and for much less while it stores or delivers
messages. The index may therefore fall far behind on a busy broker. Searches compensate by scanning
the log from `next_index` onward (see `key_search`).

Invariants: Only applied entries are indexed. They are indexed in order, exactly once. Memory use is
bounded by the size of one file. A file is rebuilt if it is corrupt or missing, or if it belongs to
another log. The index never stops the broker. If it cannot write a file or read the log, it retries
later. Detecting corruption is left to the other log readers and the scrubber. A file is removed
once its entries have been trimmed from the log.

Indexing each message when it is applied, as RocketMQ does, would add about 5 µs of Python code to
every send. Without an index, a search would take seconds per gigabyte. The index stores no
positions, because scanning a range takes only 0.1 to 0.3 ms. A hash table or a sorted file of
positions would take two to three times as much work and space, and sorting would block the
interpreter.

See also: `key_files` defines the file format, and `key_ranges` defines the contents of a range.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import ChoreTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.store.key_files import KeyFile, key_files, remove, write_key_file
from dledger_py.broker.store.key_ranges import RANGE_BYTES, KeyRange, read_range
from dledger_py.runtime import reactor
from dledger_py.storage import Corrupt, Log
from dledger_py.storage.formats import entry_crc

log = structlog.get_logger()

ROUND_INTERVAL_S: Final = 0.05
"""The length of a round, in which the task measures the traffic, indexes entries and sleeps."""

IDLE_INTERVAL_S: Final = 0.25
"""The interval between checks while there is nothing to index."""

IDLE_TIME_SHARE: Final = 0.15
LIGHT_LOAD_TIME_SHARE: Final = 0.05
BUSY_TIME_SHARE: Final = 0.01
BACKLOG_TIME_SHARE: Final = 0.04
"""The fraction of time spent on indexing in each of four states: idle, lightly loaded, busy, and
busy with a large indexing backlog. Under a light load, producers wait for each response, so the
fraction is kept small to avoid adding latency. A fraction of 0.05 indexes about 10 MB/s. With a
large backlog, a search cannot scan the entire unindexed part of the log, so a busy broker spends
slightly more time on indexing.
"""

LIGHT_LOAD_BYTES_PER_S: Final = 16 * 1024
BUSY_BYTES_PER_S: Final = 256 * 1024
"""The traffic, in log growth plus deliveries, that defines the lightly loaded and busy states."""

FAR_BEHIND_BYTES: Final = 256 * 1024 * 1024

FILE_RANGES: Final = 1024
"""The maximum number of ranges per file. A full file covers 128 MiB of the log, so a restart never
has to reindex more than that.
"""

FILE_HASHES: Final = 512 * 1024
"""The maximum number of hashes per file (2 MiB). The limit is low because the hashes stay in memory
until the file is full, and because a search reads the entire file.
"""

ERROR_PAUSE_S: Final = 60.0
"""How long to wait before retrying after an error."""


@define(eq=False)
class KeyIndex(ChoreTask):
    """The task that maintains the index. Only the event loop changes `files` and `ranges`."""

    broker: BrokerContext
    directory: Path
    files: list[KeyFile] = field(factory=list, init=False)
    """The index files, oldest first. Each file starts where the previous one ends."""
    ranges: list[KeyRange] = field(factory=list, init=False)
    """The ranges after the last file, which have not been written yet."""
    _hashes_bytes: int = field(default=0, init=False)
    """The total size of the hashes in `ranges`."""
    next_index: int = field(default=1, init=False)
    """The index of the first entry that has not been indexed."""
    next_position: int = field(default=0, init=False)
    """The log position of the entry at `next_index`."""
    last_ms: int = field(default=0, init=False)
    """The timestamp of the newest `PutMessages` command that was indexed since startup."""
    _drop_count: int = field(default=0, init=False)
    """The number of times ranges were dropped. If it changes during a read, the read is
    discarded.
    """

    async def work(self) -> None:
        """Keep the index up to date."""
        await self.broker.ledger.wait_replayed()
        while True:
            try:
                await self.open()
                await self._index_continuously()
            except (OSError, Corrupt) as error:
                log.warning("key_index.put_off", reason=str(error))
            await trio.sleep(ERROR_PAUSE_S)

    async def open(self) -> None:
        """Load the existing files, and resume indexing after them.

        **Raises** `OSError` if a file operation fails, and `Corrupt` if the log is corrupt.
        """
        files = await self._in_thread(key_files, self.directory)
        last_index = self.broker.applied_index_and_position()[0]
        valid_files, end = await self._in_thread(
            _matching_files, self.broker.ledger.log, files, last_index
        )
        for file in files[len(valid_files) :]:
            log.info("key_index.removed", file=str(file.path), reason="does not match the log")
            await self._in_thread(remove, file)
        self._restart()
        if valid_files:
            self.files, self.next_index, self.next_position = (
                valid_files,
                valid_files[-1].last_index + 1,
                end,
            )

    def drop_from(self, file: KeyFile) -> None:
        """Remove a corrupt file and all later files, and resume indexing at its first entry."""
        if file not in self.files:
            return
        log.warning("key_index.damaged", file=str(file.path))
        number = self.files.index(file)
        dropped_files, self.files = self.files[number:], self.files[:number]
        self.ranges, self._hashes_bytes = [], 0
        self._drop_count += 1
        self.next_index = file.first_index
        # This is an estimate until the next range is read.
        self.next_position = self.broker.ledger.log.first_position
        for dropped_file in dropped_files:
            with suppress(OSError):
                remove(dropped_file)

    # --- indexing --------------------------------------------------------------------------------

    async def _index_continuously(self) -> None:
        previous_bytes, previous_s = self._traffic_bytes(), trio.current_time()
        await trio.sleep(ROUND_INTERVAL_S)
        while True:
            traffic_bytes, now_s = self._traffic_bytes(), trio.current_time()
            bytes_per_s = (traffic_bytes - previous_bytes) / max(now_s - previous_s, 1e-3)
            previous_bytes, previous_s = traffic_bytes, now_s
            await self._drop_trimmed_files()
            share = indexing_time_share(bytes_per_s=bytes_per_s, behind_bytes=self._backlog_bytes())
            used_s = 0.0
            while self._backlog_bytes() >= RANGE_BYTES and used_s < share * ROUND_INTERVAL_S:
                await self._advance()
                used_s = trio.current_time() - now_s
            if used_s:
                await reactor.sleep(max(ROUND_INTERVAL_S, used_s / share) - used_s)
            else:
                await reactor.poll_until(self._has_work, IDLE_INTERVAL_S)

    def _has_work(self) -> bool:
        """Check whether there is a range to index, or the log has been trimmed."""
        first_index = self.files[0].last_index if self.files else self.next_index
        is_trimmed = first_index < self.broker.ledger.log.first_index
        return is_trimmed or self._backlog_bytes() >= RANGE_BYTES

    async def _advance(self) -> None:
        """Index the next range, and write a file if enough ranges have accumulated."""
        drop_count, first_index = self._drop_count, self.next_index
        last_index, _end = self.broker.applied_index_and_position()
        try:
            entries = self.broker.ledger.log
            key_range = await self._in_thread(read_range, entries, first_index, last_index)
        except LookupError:
            await self._drop_trimmed_files()  # Retention has just deleted the entry.
            return
        if drop_count != self._drop_count:
            return  # Ranges were dropped during the read.
        assert key_range is not None, f"applied entry {first_index} is not in the log"
        self.ranges.append(key_range)
        self._hashes_bytes += len(key_range.hashes)
        self.next_index, self.next_position = key_range.last_index + 1, key_range.end_position
        self.last_ms = max(self.last_ms, key_range.last_ms)
        if self._hashes_bytes >= 4 * FILE_HASHES or len(self.ranges) >= FILE_RANGES:
            file = await self._in_thread(write_key_file, self.directory, self.ranges[:])
            if drop_count == self._drop_count:
                self.files.append(file)
                self.ranges, self._hashes_bytes = [], 0

    async def _in_thread(self, fn: Callable[..., Any], *arguments: Any) -> Any:
        # A hung disk must not prevent the process from exiting.
        return await self.broker.run_in_thread(fn, *arguments, abandon_on_cancel=True)

    def _traffic_bytes(self) -> int:
        """Return a counter of the bytes that this member has applied or delivered to consumers."""
        return self.broker.applied_index_and_position()[1] + self.broker.rates.delivered_bytes.total

    def _backlog_bytes(self) -> int:
        return self.broker.applied_index_and_position()[1] - self.next_position

    async def _drop_trimmed_files(self) -> None:
        """Remove the files whose entries were trimmed. **Raises** `OSError` if a removal fails."""
        entries = self.broker.ledger.log
        while self.files and self.files[0].last_index < entries.first_index:
            await self._in_thread(remove, self.files.pop(0))
        if self.next_index < entries.first_index:
            self._restart()

    def _restart(self) -> None:
        """Discard the in-memory index, and restart indexing at the first entry of the log."""
        entries = self.broker.ledger.log
        self.files, self.ranges, self._hashes_bytes = [], [], 0
        self.next_index, self.next_position = entries.first_index, entries.first_position
        self._drop_count += 1


def indexing_time_share(*, bytes_per_s: float, behind_bytes: int) -> float:
    """Compute the fraction of time to spend indexing from the traffic and the backlog."""
    if bytes_per_s < LIGHT_LOAD_BYTES_PER_S:
        return IDLE_TIME_SHARE
    if bytes_per_s < BUSY_BYTES_PER_S:
        return LIGHT_LOAD_TIME_SHARE
    return BACKLOG_TIME_SHARE if behind_bytes > FAR_BEHIND_BYTES else BUSY_TIME_SHARE


def _matching_files(
    entries: Log, files: list[KeyFile], last_index: int
) -> tuple[list[KeyFile], int]:
    """Return the files that belong to this log, and their end position in the log.

    The result extends to the last file whose final entry matches the log. It is empty if no file
    matches, or if the log starts before the first file.
    """
    if not files or files[0].first_index > entries.first_index:
        return [], 0
    for count in range(len(files), 0, -1):
        file = files[count - 1]
        if file.last_index <= last_index:
            crc, end = _entry_crc_and_end(entries, file.last_index)
            if crc == file.last_crc:
                return files[:count], end
    return [], 0


def _entry_crc_and_end(entries: Log, index: int) -> tuple[int | None, int]:
    """Return an entry's CRC and the log position after it, or (None, 0) if it does not exist."""
    try:
        (entry, *_) = entries.read(index, 1)
    except LookupError:
        return None, 0
    return entry_crc(entry.raw), entry.payload_position + len(entry.payload)
