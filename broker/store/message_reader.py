"""Reads messages from the log: their records as consumers get them, and their store times.

Invariants: a consumer gets whole records with intact bodies. Their queue offset and physical
offset, which are blank in the log, are filled in. If messages were asked for, at least one is
returned. Records near each other are read together. No state is kept between calls, so a call that
would block the event loop can be repeated unchanged in a worker thread.

See also: finding units (`consume_queues`), parsing records (`dledger_py.remoting.wire.message`),
what makes properties match (`filters`).
"""

import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final, Protocol

from attrs import define, frozen

from dledger_py import native
from dledger_py.actors import FailStop
from dledger_py.broker.errors import MessagesGone
from dledger_py.broker.formats import UNIT, UNIT_PLACE, UNIT_TAGS_CODE
from dledger_py.broker.store.consume_queues import Boundary, ConsumeQueues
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

MESSAGES_MAX: Final = 256  # per pull, if the client asks for so many; RocketMQ stops at 32
BYTES_MAX: Final = 256 * 1024  # per pull, as in RocketMQ; a larger first message is sent alone

GAP_BYTES_MAX: Final = 8 * 1024  # reading and dropping so much costs less than another system call
READ_BYTES_MAX: Final = 2 * BYTES_MAX  # one read with its gaps
SELECT_UNITS: Final = 64  # read at a time: one answer seldom needs more
SELECT_BYTES_MAX: Final = 4 * BYTES_MAX  # of records read for one pull; checking them takes 1 ms

_SIZE = struct.Struct(">i")
_place = UNIT_PLACE.unpack_from  # (log position, size)
_TIME_HEAD_BYTES: Final = 76  # up to the end of the store timestamp behind an IPv6 born host


class ReadableLog(Protocol):
    """The log, as far as this module reads it."""

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        """A copy of raw bytes. With `nowait` it raises `BlockingIOError` rather than wait."""
        ...


@frozen(kw_only=True)
class Fetched:
    """Records, concatenated in the order of their offsets."""

    body: bytes
    messages: int
    next_offset: int
    """The offset behind the last unit that was considered."""


@define(eq=False)
class MessageReader:
    """Reads records of one log."""

    log: ReadableLog

    def read(
        self,
        units: bytes,
        first_offset: int,
        chosen: Sequence[int],
        *,
        messages_max: int = MESSAGES_MAX,
        bytes_max: int = BYTES_MAX,
        nowait: bool = False,
    ) -> Fetched:
        """The records of the chosen units (numbers within `units`), within the limits.

        **Blocks** unless `nowait`, which raises `BlockingIOError` instead: then call it without
        `nowait` in a worker thread. **Raises** `Reopen` if the log or the index is corrupt.
        """
        parts = []
        messages = 0
        for start, length, numbers in _runs(units, chosen, messages_max, bytes_max):
            buffer = self.log.read_bytes(start, length, nowait=nowait)
            size = _extract_records(buffer, units, numbers, first_offset)
            del buffer[size:]
            parts.append(buffer)
            messages += len(numbers)
        more_at = chosen[messages] if messages < len(chosen) else len(units) // UNIT.size
        return Fetched(body=b"".join(parts), messages=messages, next_offset=first_offset + more_at)

    def select(
        self,
        units: bytes,
        first_offset: int,
        matches: Callable[[Mapping[str, str]], bool],
        *,
        messages_max: int = MESSAGES_MAX,
        bytes_max: int = BYTES_MAX,
        is_enough: Callable[[], bool] = lambda: False,
        nowait: bool = False,
    ) -> Fetched:
        """The records of these units whose properties match, within the limits.

        It reads `SELECT_BYTES_MAX` of records at most, and stops when `is_enough` is true, but
        reads at least one record. A corrupt record is an error, also if its properties do not
        match. **Blocks**, **Raises**: as `read`.
        """
        parts: list[memoryview] = []
        total = 0
        following = 0
        for start, length, numbers in _all_runs(units):
            buffer = self.log.read_bytes(start, length, nowait=nowait)
            view = memoryview(buffer)
            for number in numbers:
                position, size = _place(units, number * UNIT.size)
                at = position - start
                if not is_intact(view, at, size):
                    raise _damaged(position, size, buffer, at)
                if matches(properties.decode(properties_of(view, at, size))):
                    total += size
                    if parts and total > bytes_max:
                        return _fetched(parts, first_offset + number)
                    patch_offsets(buffer, at, first_offset + number, position)
                    parts.append(view[at : at + size])
                following = number + 1
                if len(parts) >= messages_max or is_enough():
                    return _fetched(parts, first_offset + following)
        return _fetched(parts, first_offset + following)

    def stored_ms(self, position: int, *, nowait: bool = False) -> int:
        """When the record at this position was stored. **Blocks**, **Raises**: as `read`."""
        return store_timestamp_ms(self.log.read_bytes(position, _TIME_HEAD_BYTES, nowait=nowait))


def matching(units: bytes, codes: AbstractSet[int] | None) -> Sequence[int]:
    """The numbers of the units (from 0) that have one of the codes; `codes` None chooses all.

    A unit holds the 32-bit hash of its tag, sign-extended, or 0 without a tag. Two tags may have
    the same hash, so consumers compare the tag again.
    """
    if codes is None:
        return range(len(units) // UNIT.size)
    return [
        number for number, (code,) in enumerate(UNIT_TAGS_CODE.iter_unpack(units)) if code in codes
    ]


class Cold(Exception):
    """The time at this position must be read from the disk."""

    def __init__(self, position: int) -> None:
        super().__init__(position)
        self.position = position


@define(eq=False)
class StoredTimes:
    """Store times of messages, by queue and offset.

    The event loop reads the index, because one thread owns it. The time is in the record; a worker
    thread reads that if it is not in the page cache.
    """

    queues: ConsumeQueues
    reader: MessageReader
    host: Host

    async def of(self, topic: str, queue_id: int, offset: int) -> int | None:
        """When the message at this offset was stored, in ms; None if there is none."""
        unit = self.queues.range(topic, queue_id, offset, 1)
        if not unit:
            return None
        return await self._stored_ms(UNIT_PLACE.unpack(unit)[0])

    async def search(self, topic: str, queue_id: int, time_ms: int, boundary: Boundary) -> int:
        """The offset for a point in time.

        A search that meets a record on the disk starts again when its time is known; it meets some
        twenty at most.
        """
        known: dict[int, int] = {}
        while True:
            try:
                return self.search_nowait(topic, queue_id, time_ms, boundary, known)
            except Cold as cold:
                known[cold.position] = await self._stored_ms(cold.position)

    def search_nowait(
        self, topic: str, queue_id: int, time_ms: int, boundary: Boundary, known: dict[int, int]
    ) -> int:
        """The same without waiting; it adds the times that it reads to `known`.

        **Raises** Cold for a position whose time the caller must add to `known` before it tries
        again.
        """

        def stored_ms(position: int) -> int:
            if position not in known:
                try:
                    known[position] = self.reader.stored_ms(position, nowait=True)
                except BlockingIOError:
                    raise Cold(position) from None
            return known[position]

        return self.queues.offset_by_time(stored_ms, topic, queue_id, time_ms, boundary)

    async def _stored_ms(self, position: int) -> int:
        try:
            return self.reader.stored_ms(position, nowait=True)
        except BlockingIOError:
            return await self.host.run_in_thread(self.reader.stored_ms, position)


@define(eq=False)
class LogReader:
    """Reads at positions that clients name; LookupError if the log does not have one."""

    ledger: Ledger

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        try:
            return self.ledger.log.read_bytes(position, length, nowait=nowait)
        except BlockingIOError:
            raise
        except (Corrupt, OSError) as error:
            raise as_fail_stop(error, f"the log cannot be read: {error}") from error

    def position_of(self, index: int) -> int:
        """Where an entry begins; the nearest end of the log if it has no such entry. **Blocks**."""
        log = self.ledger.log
        try:
            entries = log.read(max(index, log.first_index), 1)
        except LookupError:
            entries = ()
        except (Corrupt, OSError) as error:
            raise as_fail_stop(error, f"the log cannot be read: {error}") from error
        return entries[0].position if entries else log.end_position


@define(eq=False)
class IndexedReader:
    """Reads at positions that the consume queues name.

    **Raises** `MessagesGone` if retention has just deleted them; otherwise a missing position is
    corruption.
    """

    log: LogReader

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        try:
            return self.log.read_bytes(position, length, nowait=nowait)
        except LookupError as error:
            if position < self.log.ledger.first_position:
                raise MessagesGone from error
            raise FailStop(
                f"a consume queue names a position that the log does not have: {error}"
            ) from error


def _fetched(parts: Sequence[memoryview], next_offset: int) -> Fetched:
    return Fetched(body=b"".join(parts), messages=len(parts), next_offset=next_offset)


Run = tuple[int, int, Sequence[int]]
"""One read: (log position, length, numbers of the units whose records it holds)."""


def _extract_records(
    buffer: bytearray, units: bytes, numbers: Sequence[int], first_offset: int
) -> int:
    """Check the records of one read, fill in their offsets, and close the gaps between them.
    Returns how many bytes they take at the front of the buffer. **Raises** `Reopen`."""
    compiled = native.compiled
    if compiled and (total := compiled.extract_records(buffer, units, numbers, first_offset)):
        return total
    start, _size = _place(units, numbers[0] * UNIT.size)
    total = 0
    with memoryview(buffer) as view:
        for number in numbers:
            position, size = _place(units, number * UNIT.size)
            at = position - start
            if not is_intact(view, at, size):
                raise _damaged(position, size, buffer, at)
            patch_offsets(buffer, at, first_offset + number, position)
            if at != total:
                view[total : total + size] = view[at : at + size]
            total += size
    return total


def _runs(units: bytes, chosen: Sequence[int], messages_max: int, bytes_max: int) -> list[Run]:
    """The chosen units that fit the limits, at least one, grouped into single reads."""
    limits = (messages_max, bytes_max, GAP_BYTES_MAX, READ_BYTES_MAX)
    if native.compiled and (planned := native.compiled.plan_reads(units, chosen, *limits)):
        return planned
    runs: list[Run] = []
    start = end = first = count = total = 0
    for number in chosen:
        position, size = _place(units, number * UNIT.size)
        total += size
        if not count:
            start = position
        elif total > bytes_max or count >= messages_max:
            break
        elif not 0 <= position - end <= GAP_BYTES_MAX or position + size - start > READ_BYTES_MAX:
            runs.append((start, end - start, chosen[first:count]))
            start, first = position, count
        end = position + size
        count += 1
    if count:
        runs.append((start, end - start, chosen[first:count]))
    return runs


def _all_runs(units: bytes) -> Iterator[Run]:
    """The same for all units, a few at a time, since the first few often fill an answer."""
    count = len(units) // UNIT.size
    left = SELECT_BYTES_MAX
    for first in range(0, count, SELECT_UNITS):
        numbers = range(first, min(first + SELECT_UNITS, count))
        yield from _runs(units, numbers, SELECT_UNITS, left)
        left -= sum(_place(units, number * UNIT.size)[1] for number in numbers)
        if left <= 0:
            return


def corrupt_record(position: int) -> Reopen:
    """The log is corrupt at this message: opening the log again repairs it from another member."""
    return Reopen(f"log position {position}: the body of this message is corrupt")


def _damaged(position: int, size: int, buffer: bytearray, at: int) -> Reopen:
    """The log or the index is corrupt: opening them repairs the log and rebuilds the index."""
    (found,) = _SIZE.unpack_from(buffer, at)
    if found == size:
        return corrupt_record(position)
    return Reopen(f"log position {position}: a record of {size} bytes expected, {found} found")
