"""Copies ranges of queues from the log into one chunk builder per topic.

The log is read once, in windows that all queues share, and parts that contain nothing to copy are
skipped. A worker thread reads each window. The records are verified and copied on the event loop in
short slices, because a thread would hold the GIL for longer and at less predictable times.

Invariants: With the compiled extension, no Python code runs per message, except for lite messages.
Between two yields, the copier processes more than the log has grown in the meantime, so it keeps up
with any producer.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from heapq import heapify, heappop, heapreplace
from itertools import accumulate
from typing import Final

import trio
from attrs import define, field, frozen

from dledger_py import native
from dledger_py.archive.chunk_format import CHUNK_BYTES_MAX, ChunkBuilder, decode_numbers
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.errors import MessagesTrimmed
from dledger_py.broker.formats import UNIT, UNIT_LOCATION
from dledger_py.broker.state.commands.trims import QueueTrim
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.needs import Range
from dledger_py.broker.store.chunk_runs import run_of
from dledger_py.broker.store.message_reader import MessageReader
from dledger_py.broker.store.units import NO_QUEUE_OFFSET, Units
from dledger_py.remoting.wire.message import patch_offsets

SLICE_BYTES: Final = 256 * 1024
"""The size of the records that are copied without yielding. That takes about 0.5 ms."""

RUN_UNITS_MAX: Final = 1024
"""The number of messages that are copied from a queue in one call."""

RUN_COST_BYTES: Final = 16 * 1024
"""The fixed cost of such a call, expressed as the size of records that takes as long to copy."""

WINDOW_BYTES_PER_QUEUE: Final = 256 * 1024
WINDOW_BYTES_MIN: Final = 2 * 1024 * 1024
WINDOW_BYTES_MAX: Final = 16 * 1024 * 1024
"""A window grows with the number of queues, so that each of them has many messages in it."""


class ChunkTooLarge(Exception):
    """The messages have so many keys that only those before `position` fit into one chunk."""

    def __init__(self, position: int) -> None:
        super().__init__(position)
        self.position = position


@frozen(eq=False)
class Window:
    """A part of the log in memory."""

    position: int
    data: bytearray

    def records(self, units: bytes, first_offset: int) -> bytes:
        """Return the verified records of these units, with their offsets filled in.

        **Raises** `Reopen` if a record is corrupt.
        """
        compiled = native.compiled
        if compiled and (
            records := compiled.copy_records(self.data, self.position, units, first_offset)
        ):
            return records
        count = len(units) // UNIT.size
        fetched = MessageReader(self).read(
            Units.in_log(units, first_offset),
            range(count),
            messages_max=count,
            bytes_max=len(self.data),
        )
        return bytes(fetched.body)

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        """Return a copy of the bytes, as `ReadableLog.read_bytes` does."""
        return self.data[position - self.position : position - self.position + length]

    def read_ranges(self, ranges: Sequence[tuple[int, int]], *, nowait: bool = False) -> bytearray:
        return bytearray().join(self.read_bytes(*part) for part in ranges)


@define(eq=False)
class _Cursor:
    """The ranges of one queue that have not been copied yet."""

    topic: str
    queue_id: int
    ranges: deque[Range]

    def __lt__(self, other: _Cursor) -> bool:
        """Order the cursors of the lite index and a parent, which can be at the same record."""
        return self.topic < other.topic


@define(eq=False)
class Copier:
    """Copies the archived ranges of one trim."""

    broker: BrokerContext
    _builders: dict[str, ChunkBuilder] = field(factory=dict, init=False)
    _budget_bytes: int = field(default=SLICE_BYTES, init=False)

    async def copy(self, queues: Sequence[QueueTrim]) -> dict[str, ChunkBuilder]:
        """Return a builder for each topic that has archived ranges.

        **Raises** `MessagesTrimmed` if a topic is trimmed or deleted meanwhile, and
        `ChunkTooLarge`.
        """
        cursors = [
            _Cursor(queue.topic, queue.queue_id, deque(queue.archived))
            for queue in queues
            if queue.archived
        ]
        heap = []
        for cursor in cursors:
            heap.append((*self._next_record(cursor), cursor))
            await self._spend(RUN_COST_BYTES // 4)
        heapify(heap)
        wanted_bytes = WINDOW_BYTES_PER_QUEUE * len(cursors)
        window_bytes = min(max(wanted_bytes, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)
        while heap:
            start, size, _cursor = heap[0]
            if any(
                builder.size_bytes > CHUNK_BYTES_MAX // 2 for builder in self._builders.values()
            ):
                raise ChunkTooLarge(start)
            losses = self.broker.state.log_losses
            applied = losses.position_of(self.broker.ledger.committed_position)
            end = min(start + max(size, window_bytes), applied, losses.positions.next_gap(start))
            read = self.broker.indexed_reader.read_bytes
            window = Window(start, await self.broker.run_in_thread(read, start, end - start))
            while heap and heap[0][0] + heap[0][1] <= end:
                cursor = heap[0][2]
                copied_bytes = self._copy_run(cursor, window)
                if cursor.ranges:
                    heapreplace(heap, (*self._next_record(cursor), cursor))
                else:
                    heappop(heap)
                await self._spend(copied_bytes + RUN_COST_BYTES)
        return self._builders

    def _copy_run(self, cursor: _Cursor, window: Window) -> int:
        """Copy a queue's next messages from the window, and return their size."""
        first, end = cursor.ranges[0]
        units = self._units(cursor, min(end - first, RUN_UNITS_MAX))
        count = bisect_right(
            range(0, len(units), UNIT.size),
            window.position + len(window.data),
            key=lambda start: sum(UNIT_LOCATION.unpack_from(units, start)),
        )
        if not count:
            raise MessagesTrimmed  # The offsets belong to a topic that has been created since.
        sizes = decode_numbers("I", units[: count * UNIT.size])[2::5]
        if sum(sizes) > SLICE_BYTES:
            count = max(1, bisect_right(list(accumulate(sizes)), SLICE_BYTES))
        units = units[: count * UNIT.size]
        records = window.records(units, first)
        if cursor.topic == LITE_INDEX:
            records = _without_queue_offsets(records, units)
        if cursor.topic not in self._builders:
            self._builders[cursor.topic] = ChunkBuilder(cursor.topic)
        self._builders[cursor.topic].add(run_of(cursor.queue_id, first, units, records))
        cursor.ranges.popleft()
        if first + count < end:
            cursor.ranges.appendleft((first + count, end))
        return len(records)

    def _next_record(self, cursor: _Cursor) -> tuple[int, int]:
        """Return the position and the size of a queue's next record."""
        position, size = UNIT_LOCATION.unpack(self._units(cursor, 1))
        return position, size

    def _units(self, cursor: _Cursor, count: int) -> bytes:
        broker, offset = self.broker, cursor.ranges[0][0]
        in_log = offset >= broker.state.queues.min_offset(cursor.topic, cursor.queue_id)
        if in_log and (units := broker.queues.range(cursor.topic, cursor.queue_id, offset, count)):
            return units.data
        raise MessagesTrimmed

    async def _spend(self, size_bytes: int) -> None:
        self._budget_bytes -= size_bytes
        if self._budget_bytes <= 0:
            before = self.broker.ledger.committed_position
            await trio.lowlevel.checkpoint()
            grown_bytes = self.broker.ledger.committed_position - before
            self._budget_bytes = max(SLICE_BYTES, 2 * grown_bytes)


def _without_queue_offsets(records: bytes, units: bytes) -> bytes:
    """Remove the index offsets from lite messages, because they look like those of the parent."""
    patched, start = bytearray(records), 0
    for position, size in UNIT_LOCATION.iter_unpack(units):
        patch_offsets(patched, start, NO_QUEUE_OFFSET, position)
        start += size
    return bytes(patched)
