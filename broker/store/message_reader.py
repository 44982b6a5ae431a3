"""Reads messages, in wire format, and their store times from the log or the archive.

Invariants: A consumer receives only complete records with intact bodies. The queue offset and the
physical offset are blank in the log, and are filled in here. At least one message is returned, even
if it exceeds the size limit. Records that are close together are fetched with one system call, and
a response is verified and packed in the buffer that it was read into. No state is kept between
calls, so a call that would block can be retried in a worker thread.

See also: `consume_queues` finds the units, `units` reads the records in chunks,
`dledger_py.remoting.wire.message` parses records, and `filters` matches their properties.
"""

import struct
from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from itertools import accumulate, pairwise
from typing import Final, Protocol

from attrs import define, field

from dledger_py import native
from dledger_py.actors import FailStop
from dledger_py.broker.errors import ArchiveUnavailable, MessagesTrimmed
from dledger_py.broker.formats import UNIT, UNIT_LOCATION, UNIT_TAGS_CODE
from dledger_py.broker.owners import FairSemaphore
from dledger_py.broker.state.log_losses import LogLosses
from dledger_py.broker.store.cold_reads import THREADS
from dledger_py.broker.store.consume_queues import Boundary, ConsumeQueues
from dledger_py.broker.store.entry_times import read_entries
from dledger_py.broker.store.units import GAP_BYTES_MAX, ArchivedRecords, Units
from dledger_py.ledger.errors import Reopen, as_fail_stop
from dledger_py.ledger.ledger import Ledger
from dledger_py.remoting.wire import properties
from dledger_py.remoting.wire.message import (
    is_intact,
    patch_offsets,
    properties_of,
    store_timestamp_ms,
)
from dledger_py.runtime.host import Host
from dledger_py.storage import Corrupt
from dledger_py.storage.segment import Range

# The maximum number of messages per pull. RocketMQ returns at most 32.
MESSAGES_MAX: Final = 256
# The maximum size of a pull response, as in RocketMQ. A larger first message is sent alone.
BYTES_MAX: Final = 256 * 1024

READ_BYTES_MAX: Final = 2 * BYTES_MAX  # This limits the buffer of a read, including its gaps.
SELECT_UNITS: Final = 64  # Units are read in batches of this size. A response rarely needs more.
# The maximum number of record bytes that one pull examines. Checking them takes 1 ms.
SELECT_BYTES_MAX: Final = 4 * BYTES_MAX
COUNT_BYTES_MAX: Final = 48 * BYTES_MAX  # Examining this much in the page cache takes 10 ms.
READ_COST_BYTES: Final = 16 * 1024  # A read takes as long as copying this much.

_SIZE = struct.Struct(">i")
_unpack_location = UNIT_LOCATION.unpack_from  # (log position, size)
# A prefix of this size contains the store timestamp, even if the born host is an IPv6 address.
_TIME_HEAD_BYTES: Final = 76

Run = tuple[int, int, Sequence[int]]
"""A range of the log: (log position, length, indexes of the units whose records it covers)."""


class ReadableLog(Protocol):
    """The part of the log's interface that reads a single record."""

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        """Return a copy of the bytes. With `nowait`, raise `BlockingIOError` instead of waiting."""
        ...


class MessageLog(ReadableLog, Protocol):
    """The part of the log's interface that `MessageReader` uses."""

    def read_ranges(self, ranges: Sequence[Range], *, nowait: bool = False) -> bytearray:
        """Like `read_bytes`, but concatenate several ranges, in ascending order."""
        ...


@define(eq=False)
class RememberingLog:
    """A view of the log that can repeat its blocking reads without blocking.

    Loading data into the page cache is not enough, because some systems and file systems do not
    support reads with `nowait` at all.
    """

    _log: ReadableLog
    _reads: dict[Range, bytes] = field(factory=dict, init=False)

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        """Return a copy of the bytes, as `ReadableLog.read_bytes` does."""
        if (data := self._reads.get((position, length))) is not None:
            return bytearray(data)
        buffer = self._log.read_bytes(position, length, nowait=nowait)
        if not nowait:
            self._reads[position, length] = bytes(buffer)
        return buffer

    def read_ranges(self, ranges: Sequence[Range], *, nowait: bool = False) -> bytearray:
        return bytearray().join(self.read_bytes(*part, nowait=nowait) for part in ranges)


@define(kw_only=True)
class FetchedRecords:
    """The result of a read: records, concatenated in offset order.

    Instances are never modified. A frozen class would slow down every pull.
    """

    body: bytes | bytearray
    messages: int
    next_offset: int
    """The offset after the last unit that was examined."""


@define(eq=False)
class MessageReader:
    """Reads message records from one log, or from the archive if the units refer to it."""

    log: MessageLog
    _archived_records: dict[int, bytes] | None = None
    """The archived records that have been read, keyed by log position. See `remembering`."""

    def remembering(self) -> MessageReader:
        """Return a reader that can repeat its blocking reads without blocking."""
        return MessageReader(RememberingLog(self.log), {})

    def read(
        self,
        units: Units,
        selected: Sequence[int],
        *,
        messages_max: int = MESSAGES_MAX,
        bytes_max: int = BYTES_MAX,
        nowait: bool = False,
    ) -> FetchedRecords:
        """Read the records of the selected units, up to the limits.

        `selected` contains indexes into `units`.

        **Blocks** on disk reads. With `nowait`, it raises `BlockingIOError` instead, and the caller
        should repeat the call without `nowait` in a worker thread.

        **Raises** `Reopen` if the log or the index is corrupt, and `ArchiveUnavailable` if a chunk
        cannot be read.
        """
        offsets = units.offsets
        body: bytes | bytearray
        if units.chunks is not None:
            records = ArchivedRecords(units, units.chunks)
            messages = _count_within(units, selected[:messages_max], bytes_max)
            if self._archived_records is None:
                body = records.read(selected[:messages], nowait=nowait)
            else:
                body = b"".join(self._read_archived(records, selected[:messages], nowait))
        else:
            runs = _plan_reads(units.data, selected, messages_max, bytes_max)
            body, messages = self._read_runs(units, runs, nowait)
        next_offset = offsets[selected[messages]] if messages < len(selected) else units.next_offset
        return FetchedRecords(body=body, messages=messages, next_offset=next_offset)

    def _read_runs(self, units: Units, runs: list[Run], nowait: bool) -> tuple[bytearray, int]:
        """Return the records and their number. They usually stay in the buffer of the one read."""
        body, messages = bytearray(), 0
        while runs:
            ranges: list[Range] = []
            read_bytes = 0
            for start, length, _numbers in runs:
                read_bytes += length
                if read_bytes > READ_BYTES_MAX and ranges:
                    break
                ranges.append((start, length))
            buffer = self.log.read_ranges(ranges, nowait=nowait)
            first_offset, run_at, total = units.offsets[0], 0, 0
            for _start, length, numbers in runs[: len(ranges)]:
                total = _extract_records(buffer, run_at, total, units.data, numbers, first_offset)
                run_at += length
                messages += len(numbers)
            del buffer[total:]
            if body:
                body += buffer
            else:
                body = buffer
            runs = runs[len(ranges) :]
        return body, messages

    def select(
        self,
        units: Units,
        matches: Callable[[Mapping[str, str]], bool],
        *,
        messages_max: int = MESSAGES_MAX,
        bytes_max: int = BYTES_MAX,
        is_enough: Callable[[], bool] = lambda: False,
        nowait: bool = False,
    ) -> FetchedRecords:
        """Read the records for these units and return the matching ones, up to the limits.

        This method examines at most `SELECT_BYTES_MAX` of records and stops when `is_enough`
        returns true, but it always examines at least one record. A corrupt record is an error even
        if its properties do not match. Blocking behaviour and exceptions are the same as for
        `read`.
        """
        offsets, is_in_log = units.offsets, units.chunks is None
        parts: list[memoryview] = []
        total = 0
        next_offset = units.next_offset
        records = self._records(units, messages_max, bytes_max, nowait)
        for number, (view, start, position, size) in enumerate(records):
            offset = offsets[number]
            if matches(properties.decode(properties_of(view, start, size))):
                total += size
                if parts and total > bytes_max:
                    return _join_records(parts, offset)
                if is_in_log:
                    patch_offsets(view, start, offset, position)
                parts.append(view[start : start + size])
            next_offset = offset + 1
            if len(parts) >= messages_max or is_enough():
                break
        return _join_records(parts, next_offset)

    def read_properties(
        self, units: Units, *, expected: int = MESSAGES_MAX, nowait: bool = False
    ) -> Iterator[Mapping[str, str]]:
        """Yield the properties of the leading units, until `SELECT_BYTES_MAX` have been read.

        `expected` is how many the caller needs at least. See `read` for blocking and exceptions.
        """
        for view, start, _position, size in self._records(units, expected, BYTES_MAX, nowait):
            yield properties.decode(properties_of(view, start, size))

    def count_leading(self, units: Units, name: str, values: set[bytes]) -> int:
        """Count the leading units whose property `name` has one of these values, without blocking.

        A missing property has the empty value. The count ends early at records that are not in the
        page cache, and after `COUNT_BYTES_MAX`.
        """
        count, batch_size, remaining_bytes = 0, SELECT_UNITS, COUNT_BYTES_MAX
        with suppress(BlockingIOError):
            while units.chunks is None and count < len(units.offsets) and remaining_bytes > 0:
                batch = range(count, min(count + batch_size, len(units.offsets)))
                for start, length, numbers in _plan_reads(
                    units.data, batch, len(batch), READ_BYTES_MAX
                ):
                    buffer = self.log.read_bytes(start, length, nowait=True)
                    count += _count_leading(buffer, units.data, numbers, name, values)
                    remaining_bytes -= length + READ_COST_BYTES
                    if count <= numbers[-1] or remaining_bytes <= 0:
                        return count
                batch_size *= 4
        return count

    def _records(
        self, units: Units, messages_max: int, bytes_max: int, nowait: bool
    ) -> Iterator[tuple[memoryview, int, int, int]]:
        """Yield (buffer, start in the buffer, log position, size) for the leading records.

        The limits are those of the caller's response. Archived records beyond them are read in
        small batches, because any that the caller leaves unused may have to be downloaded again.
        """
        if units.chunks is not None:
            records = ArchivedRecords(units, units.chunks)
            count = _count_within(units, range(len(units.offsets)), SELECT_BYTES_MAX)
            batch = range(_count_within(units, range(min(count, messages_max)), bytes_max))
            while batch:
                for record in self._read_archived(records, batch, nowait):
                    yield memoryview(record), 0, 0, len(record)
                batch = range(batch.stop, min(count, batch.stop + 1 + batch.stop // 4))
            return
        for start, length, numbers in _plan_all_reads(units.data):
            buffer = self.log.read_bytes(start, length, nowait=nowait)
            view = memoryview(buffer)
            for number in numbers:
                position, size = units.location(number)
                if not is_intact(view, position - start, size):
                    raise _corruption_error(position, size, buffer, position - start)
                yield view, position - start, position, size

    def _read_archived(
        self, records: ArchivedRecords, numbers: Sequence[int], nowait: bool
    ) -> Sequence[bytes]:
        known = self._archived_records
        if known is None:
            return _split_records(records, numbers, nowait)
        positions = {number: records.units.location(number)[0] for number in numbers}
        if unknown := [number for number in numbers if positions[number] not in known]:
            read = _split_records(records, unknown, nowait)
            known.update(zip(map(positions.__getitem__, unknown), read, strict=True))
        return [known[position] for position in positions.values()]

    def stored_ms(self, position: int, *, nowait: bool = False) -> int:
        """Return the store time of the record at a position. See `read` for `nowait` and errors."""
        return store_timestamp_ms(self.log.read_bytes(position, _TIME_HEAD_BYTES, nowait=nowait))


def matching_indexes(units: Units, codes: AbstractSet[int] | None) -> Sequence[int]:
    """Return the indexes of the units whose tag code is in `codes`, or all if `codes` is None.

    A tag code is the sign-extended 32-bit hash of the tag, or 0 if the message has no tag.
    Different tags can have the same hash, so consumers also compare the tag itself.
    """
    if codes is None:
        return range(len(units.offsets))
    tags_codes = UNIT_TAGS_CODE.iter_unpack(units.data)
    return [number for number, (code,) in enumerate(tags_codes) if code in codes]


class RecordNotCached(Exception):
    """Raised when the record at this position is not in the page cache."""

    def __init__(self, position: int) -> None:
        super().__init__(position)
        self.position = position


@define(eq=False)
class StoredTimes:
    """Looks up the store times of messages by queue and offset.

    The index is not thread-safe, so it is read on the event loop. The store time comes from the
    record itself. Records that are not in the page cache are read in a worker thread.
    """

    queues: ConsumeQueues
    reader: MessageReader
    host: Host
    _threads: FairSemaphore = field(factory=lambda: FairSemaphore(THREADS), init=False)
    """Keeps lookups from occupying the process's common threads, which the log needs too."""

    async def of(self, topic: str, queue_id: int, offset: int) -> int | None:
        """Return the store time, in ms, of the message at this offset, or None if there is none.

        For an offset in a gap, this is the time of the next message. Store times of archived
        messages come from the indexes of their chunks, so the bucket is not needed.

        **Raises** `ArchiveUnavailable` if this member lacks such an index.
        """
        unit = self.queues.range(topic, queue_id, offset, 1)
        if not unit:
            is_gap = unit.next_offset > offset
            return await self.of(topic, queue_id, unit.next_offset) if is_gap else None
        if unit.chunks is not None:
            return ArchivedRecords(unit, unit.chunks).stored_ms()
        try:
            return await self._stored_ms(topic, unit.location()[0])
        except MessagesTrimmed:
            if not self.queues.has_moved(topic, queue_id, unit):
                raise
            return await self.of(topic, queue_id, offset)

    async def if_available(self, topic: str, queue_id: int, offset: int) -> int | None:
        """Like `of`, but return None if the archive is unavailable. This is for statistics."""
        try:
            return await self.of(topic, queue_id, offset)
        except ArchiveUnavailable:
            return None

    async def search(self, topic: str, queue_id: int, time_ms: int, boundary: Boundary) -> int:
        """Find the offset that corresponds to a timestamp.

        When the search needs a record that is not in the page cache, it reads that record in a
        worker thread and then restarts. This happens at most about twenty times.
        """
        known_times: dict[int, int] = {}
        while True:
            try:
                return self.search_nowait(topic, queue_id, time_ms, boundary, known_times)
            except RecordNotCached as error:
                try:
                    known_times[error.position] = await self._stored_ms(topic, error.position)
                except MessagesTrimmed:
                    if self.queues.offset_of(topic, queue_id, error.position) is not None:
                        raise

    def search_nowait(
        self,
        topic: str,
        queue_id: int,
        time_ms: int,
        boundary: Boundary,
        known_times: dict[int, int],
    ) -> int:
        """Like `search`, but never waits. Store times are cached in `known_times`.

        **Raises** `RecordNotCached` if a record is not in the page cache. The caller must add that
        record's store time to `known_times` before trying again.
        """

        def stored_ms(position: int) -> int:
            if position not in known_times:
                try:
                    known_times[position] = self.reader.stored_ms(position, nowait=True)
                except BlockingIOError:
                    raise RecordNotCached(position) from None
            return known_times[position]

        return self.queues.offset_by_time(stored_ms, topic, queue_id, time_ms, boundary)

    async def _stored_ms(self, topic: str, position: int) -> int:
        try:
            return self.reader.stored_ms(position, nowait=True)
        except BlockingIOError:
            async with self._threads.turn(topic):
                return await self.host.run_in_thread(self.reader.stored_ms, position)


@define(eq=False)
class LogReader:
    """Reads the log at the positions of messages. An invalid position raises `LookupError`."""

    ledger: Ledger
    losses: LogLosses

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        return self.read_ranges([(position, length)], nowait=nowait)

    def read_ranges(self, ranges: Sequence[Range], *, nowait: bool = False) -> bytearray:
        if self.losses.shift:
            for position, _length in ranges:
                if self.losses.positions.skip(position) != position:
                    raise LookupError(f"the message at position {position} has been lost")
            ranges = [(self.losses.in_log(position), length) for position, length in ranges]
        try:
            return self.ledger.log.read_verified(ranges, nowait=nowait)
        except BlockingIOError:
            raise
        except (Corrupt, OSError) as error:
            raise as_fail_stop(error, f"cannot read the log: {error}") from error

    def position_of(self, index: int) -> int:
        """Return an entry's position. For a missing entry, return the nearest end of the log.

        This method blocks.
        """
        log = self.ledger.log
        entries = read_entries(log, max(index, log.first_index), 1)
        return entries[0].position if entries else log.end_position


@define(eq=False)
class IndexedReader:
    """Reads the log at positions taken from the consume queues.

    **Raises** `MessagesTrimmed` if retention has just deleted the position. Any other missing
    position indicates corruption.
    """

    log: LogReader

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        return self.read_ranges([(position, length)], nowait=nowait)

    def read_ranges(self, ranges: Sequence[Range], *, nowait: bool = False) -> bytearray:
        try:
            return self.log.read_ranges(ranges, nowait=nowait)
        except LookupError as error:
            if self.log.losses.in_log(ranges[0][0]) < self.log.ledger.first_position:
                raise MessagesTrimmed from error
            raise FailStop(
                f"consume queue refers to a position outside the log: {error}"
            ) from error


def _count_within(units: Units, numbers: Sequence[int], bytes_max: int) -> int:
    """Return how many of these units have records that fit in `bytes_max`. The first one fits."""
    totals = list(accumulate(map(units.sizes().__getitem__, numbers)))
    return min(len(numbers), max(1, bisect_right(totals, bytes_max)))


def _split_records(records: ArchivedRecords, numbers: Sequence[int], nowait: bool) -> list[bytes]:
    body = records.read(numbers, nowait=nowait)
    places = accumulate(map(records.units.sizes().__getitem__, numbers), initial=0)
    return [body[start:end] for start, end in pairwise(places)]


def _join_records(parts: Sequence[memoryview], next_offset: int) -> FetchedRecords:
    return FetchedRecords(body=b"".join(parts), messages=len(parts), next_offset=next_offset)


def _extract_records(
    buffer: bytearray,
    run_at: int,
    total: int,
    units: bytes,
    numbers: Sequence[int],
    first_offset: int,
) -> int:
    """Verify the records of the run at `run_at`, fill in their offsets, and pack them.

    They follow the `total` bytes that are already packed at the buffer's start. Return the new
    total. **Raises** `Reopen` if a record is corrupt.
    """
    if native.compiled and (
        packed := native.compiled.extract_records(
            buffer, run_at, total, units, numbers, first_offset
        )
    ):
        return packed
    start = _unpack_location(units, numbers[0] * UNIT.size)[0] - run_at
    with memoryview(buffer) as view:
        for number in numbers:
            position, size = _unpack_location(units, number * UNIT.size)
            buffer_offset = position - start
            if not is_intact(view, buffer_offset, size):
                raise _corruption_error(position, size, buffer, buffer_offset)
            patch_offsets(buffer, buffer_offset, first_offset + number, position)
            if buffer_offset != total:
                view[total : total + size] = view[buffer_offset : buffer_offset + size]
            total += size
    return total


def _count_leading(
    buffer: bytearray, units: bytes, numbers: Sequence[int], name: str, values: set[bytes]
) -> int:
    """Count the leading records in a buffer whose property has one of these values."""
    if native.compiled and (
        count := native.compiled.count_leading(buffer, units, numbers, f"{name}\1".encode(), values)
    ):
        return count
    start, _size = _unpack_location(units, numbers[0] * UNIT.size)
    with memoryview(buffer) as view:
        for count, number in enumerate(numbers):
            position, size = _unpack_location(units, number * UNIT.size)
            if not is_intact(view, position - start, size):
                raise _corruption_error(position, size, buffer, position - start)
            value = properties.find(properties_of(view, position - start, size), name)
            if (value or "").encode() not in values:
                return count
    return len(numbers)


def _plan_reads(
    units: bytes, selected: Sequence[int], messages_max: int, bytes_max: int
) -> list[Run]:
    """Group the selected units into reads, up to the limits. At least one unit is included."""
    limits = (messages_max, bytes_max, GAP_BYTES_MAX, READ_BYTES_MAX)
    if native.compiled and (native_runs := native.compiled.plan_reads(units, selected, *limits)):
        return native_runs
    runs: list[Run] = []
    start = end = first = count = total = 0
    for number in selected:
        position, size = _unpack_location(units, number * UNIT.size)
        total += size
        if not count:
            start = position
        elif total > bytes_max or count >= messages_max:
            break
        elif not 0 <= position - end <= GAP_BYTES_MAX or position + size - start > READ_BYTES_MAX:
            runs.append((start, end - start, selected[first:count]))
            start, first = position, count
        end = position + size
        count += 1
    if count:
        runs.append((start, end - start, selected[first:count]))
    return runs


def _plan_all_reads(units: bytes) -> Iterator[Run]:
    """Group all units into reads lazily, because the first batch often fills a response."""
    count = len(units) // UNIT.size
    remaining_bytes = SELECT_BYTES_MAX
    for first in range(0, count, SELECT_UNITS):
        numbers = range(first, min(first + SELECT_UNITS, count))
        yield from _plan_reads(units, numbers, SELECT_UNITS, remaining_bytes)
        remaining_bytes -= sum(_unpack_location(units, number * UNIT.size)[1] for number in numbers)
        if remaining_bytes <= 0:
            return


def corrupt_record(position: int) -> Reopen:
    """Return the error for a corrupt message. The log is then reopened and repaired."""
    return Reopen(f"corrupt message body at log position {position}")


def _corruption_error(position: int, size: int, buffer: bytearray, buffer_offset: int) -> Reopen:
    """Return the error for a corrupt log or index. Reopening repairs both."""
    (actual_size,) = _SIZE.unpack_from(buffer, buffer_offset)
    if actual_size == size:
        return corrupt_record(position)
    return Reopen(
        f"corrupt record at log position {position}: size field is {actual_size}, expected {size}"
    )
