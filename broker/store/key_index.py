"""The key index: reads applied entries of the log in the background, and writes down their keys.

Sends do not wait for it. It reads the log one range at a time, each in a worker thread for less
than a millisecond, and pauses in between so that it takes a small share of the time while the log
grows, and a quarter if it does not. So it may fall far behind on a busy broker; searches read the
log itself from `next_index` on (`key_search`).

Invariants: only applied entries are indexed, each once and in order. Memory is bounded by one file.
Files that are corrupt, missing or of another log are removed and built again. The index never stops
the broker: if it cannot write a file or read the log, it tries again later. (The log's own readers
and the scrubber find corruption.) A file is removed when the log has deleted its entries.

See also: bytes (`key_files`), what a range holds (`key_ranges`).
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol

import structlog
import trio
from attrs import define, field

from dledger_py.actors import SupervisedTask
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.store.key_files import KeyFile, key_files, remove, write_key_file
from dledger_py.broker.store.key_ranges import RANGE_BYTES, KeyRange, LogEntries, read_range
from dledger_py.storage import Corrupt
from dledger_py.storage.formats import entry_crc

log = structlog.get_logger()

ROUND_S: Final = 0.05
"""The length of one round: measure how the log grows, index, pause."""

IDLE_S: Final = 0.25
"""The same while there is nothing to index."""

SHARE_AT_REST: Final = 0.25
SHARE_IN_USE: Final = 0.05
SHARE_BUSY: Final = 0.01
SHARE_FAR_BEHIND: Final = 0.04
"""The share of the time in which ranges are read. A producer that sends little waits for each
answer, so most of the time is left for it: 0.05 are some 10 MB/s. Far behind, a search would not
reach the end of the index, so a busy broker spends a little more."""

IN_USE_BYTES_PER_S: Final = 16 * 1024
BUSY_BYTES_PER_S: Final = 256 * 1024
"""The growth of the log above which the broker counts as in use, and as busy."""

FAR_BEHIND_BYTES: Final = 256 * 1024 * 1024

FILE_RANGES: Final = 1024
"""128 MiB of log: the most that a start has to index again."""

FILE_HASHES: Final = 512 * 1024
"""2 MiB: held in memory until the file is full; a search reads a file as a whole."""

PUT_OFF_S: Final = 60.0
"""The pause after an error."""


class IndexedLog(LogEntries, Protocol):
    """The log, as far as the index reads it."""

    @property
    def first_index(self) -> int: ...
    @property
    def first_position(self) -> int: ...


@define(eq=False)
class KeyIndex(SupervisedTask):
    """The task that keeps the index. Only the event loop changes its files and ranges."""

    broker: BrokerContext
    directory: Path
    files: list[KeyFile] = field(factory=list, init=False)
    """The oldest first; each begins where the one before ends."""
    ranges: list[KeyRange] = field(factory=list, init=False)
    """The ranges behind the last file, not written yet."""
    _hashes_bytes: int = field(default=0, init=False)
    """Of the ranges' hashes."""
    next_index: int = field(default=1, init=False)
    """The first entry that is not indexed."""
    next_position: int = field(default=0, init=False)
    """Its log position."""
    last_ms: int = field(default=0, init=False)
    """The stamp of the newest put that was indexed since the start."""
    _changes: int = field(default=0, init=False)
    """How often indexed ranges were dropped: the result of a read that began before is ignored."""

    async def work(self) -> None:
        """Keep the index up to date."""
        await self.broker.ledger.wait_replayed()
        while True:
            try:
                await self.open()
                await self._keep_up()
            except (OSError, Corrupt) as error:
                log.warning("key_index.put_off", reason=str(error))
            await trio.sleep(PUT_OFF_S)

    async def catch_up(self) -> None:
        """Index all ranges that are full. **Raises** OSError, Corrupt."""
        while self._behind_bytes() >= RANGE_BYTES:
            await self._advance()

    async def open(self) -> None:
        """Continue behind the existing files. **Raises** OSError, Corrupt."""
        files = await self._in_thread(key_files, self.directory)
        last_index = self.broker.applied_place()[0]
        kept, end = await self._in_thread(_of_this_log, self.broker.ledger.log, files, last_index)
        for file in files[len(kept) :]:
            log.info("key_index.removed", file=str(file.path), reason="not of this log")
            await self._in_thread(remove, file)
        self._restart()
        if kept:
            self.files, self.next_index, self.next_position = kept, kept[-1].last_index + 1, end

    def drop_from(self, file: KeyFile) -> None:
        """Remove a corrupt file and all later ones, and index again from its first entry on."""
        if file not in self.files:
            return
        log.warning("key_index.damaged", file=str(file.path))
        at = self.files.index(file)
        dropped, self.files = self.files[at:], self.files[:at]
        self.ranges, self._hashes_bytes = [], 0
        self._changes += 1
        self.next_index = file.first_index
        # An estimate, until the next range is read.
        self.next_position = self.broker.ledger.log.first_position
        for each in dropped:
            with suppress(OSError):
                remove(each)

    # --- pieces ----------------------------------------------------------------------------------

    async def _keep_up(self) -> None:
        seen, seen_s = self.broker.applied_place()[1], trio.current_time()
        rest_s = ROUND_S
        while True:
            await trio.sleep(rest_s)
            applied, now_s = self.broker.applied_place()[1], trio.current_time()
            grown = (applied - seen) / max(now_s - seen_s, 1e-3)
            seen, seen_s = applied, now_s
            await self._drop_trimmed_files()
            share = share_of_time(bytes_per_s=grown, behind_bytes=self._behind_bytes())
            used_s = 0.0
            while self._behind_bytes() >= RANGE_BYTES and used_s < share * ROUND_S:
                await self._advance()
                used_s = trio.current_time() - now_s
            rest_s = max(ROUND_S, used_s / share) - used_s if used_s else IDLE_S

    async def _advance(self) -> None:
        """Index one more range, and write a file if that fills one."""
        changes, first_index = self._changes, self.next_index
        last_index, _end = self.broker.applied_place()
        try:
            of = self.broker.ledger.log
            key_range = await self._in_thread(read_range, of, first_index, last_index)
        except LookupError:
            await self._drop_trimmed_files()  # retention has just deleted the entry
            return
        if changes != self._changes:
            return  # ranges were dropped meanwhile
        assert key_range is not None, f"applied entry {first_index} is not in the log"
        self.ranges.append(key_range)
        self._hashes_bytes += len(key_range.hashes)
        self.next_index, self.next_position = key_range.last_index + 1, key_range.end_position
        self.last_ms = max(self.last_ms, key_range.last_ms)
        if self._hashes_bytes >= 4 * FILE_HASHES or len(self.ranges) >= FILE_RANGES:
            file = await self._in_thread(write_key_file, self.directory, self.ranges[:])
            if changes == self._changes:
                self.files.append(file)
                self.ranges, self._hashes_bytes = [], 0

    async def _in_thread(self, fn: Callable[..., Any], *arguments: Any) -> Any:
        # A disk that hangs must not keep the process from ending.
        return await self.broker.run_in_thread(fn, *arguments, abandon_on_cancel=True)

    def _behind_bytes(self) -> int:
        return self.broker.applied_place()[1] - self.next_position

    async def _drop_trimmed_files(self) -> None:
        """Remove files whose entries the log has deleted. **Raises** OSError."""
        of = self.broker.ledger.log
        while self.files and self.files[0].last_index < of.first_index:
            await self._in_thread(remove, self.files.pop(0))
        if self.next_index < of.first_index:
            self._restart()

    def _restart(self) -> None:
        """Index the whole log again, from its first entry on."""
        of = self.broker.ledger.log
        self.files, self.ranges, self._hashes_bytes = [], [], 0
        self.next_index, self.next_position = of.first_index, of.first_position
        self._changes += 1


def share_of_time(*, bytes_per_s: float, behind_bytes: int) -> float:
    """The share of the time for indexing while the log grows at this rate."""
    if bytes_per_s < IN_USE_BYTES_PER_S:
        return SHARE_AT_REST
    if bytes_per_s < BUSY_BYTES_PER_S:
        return SHARE_IN_USE
    return SHARE_FAR_BEHIND if behind_bytes > FAR_BEHIND_BYTES else SHARE_BUSY


def _of_this_log(
    of: IndexedLog, files: list[KeyFile], last_index: int
) -> tuple[list[KeyFile], int]:
    """The files up to the last that ends with an entry of this log, and the log position behind it.

    None if the log has entries before them, or no such entry.
    """
    if not files or files[0].first_index > of.first_index:
        return [], 0
    for count in range(len(files), 0, -1):
        file = files[count - 1]
        if file.last_index <= last_index:
            crc, end = _place(of, file.last_index)
            if crc == file.last_crc:
                return files[:count], end
    return [], 0


def _place(of: IndexedLog, index: int) -> tuple[int | None, int]:
    """An entry's crc, and the log position behind it; None if the log does not have it."""
    try:
        (entry, *_) = of.read(index, 1)
    except LookupError:
        return None, 0
    return entry_crc(entry.raw), entry.payload_position + len(entry.payload)
