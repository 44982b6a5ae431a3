"""The result of a lookup in a queue: where some of its messages are, in the log or in chunks.

Invariants: The units of one lookup are either all in the log, and then have consecutive offsets, or
all in the archive, where the offsets may have gaps. An instance refers only to immutable data, so
any thread may read through it.

See also: `consume_queues` looks up the units, and `message_reader` reads their records.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import accumulate
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from dledger_py.archive.chunk_format import decode_numbers
from dledger_py.archive.chunks import ChunkReader
from dledger_py.broker.errors import MessagesTrimmed
from dledger_py.broker.formats import UNIT, UNIT_LOCATION
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.store.cold_reads import BucketReadNeeded, ColdReads
from dledger_py.remoting.wire.message import patch_offsets

GAP_BYTES_MAX: Final = 32 * 1024
"""Reading and discarding a gap of this size is cheaper than another system call."""

NO_QUEUE_OFFSET: Final = -1
"""The queue offset of a record in a chunk of the lite index. It has left its parent's queue."""


class ChunkStore(Protocol):
    """The part of the member's archive that readers use."""

    @property
    def cold_reads(self) -> ColdReads:
        """The threads for reads that may wait for the bucket."""

    def open(self, chunk: Chunk, *, nowait: bool = False) -> AbstractContextManager[ChunkReader]:
        """Open a chunk in any thread. Damage and failed reads become `ArchiveUnavailable`."""
        ...

    def has_failed(self, chunk: Chunk) -> bool:
        """Check whether a read of the chunk has failed since the chunk was last repaired."""
        ...


class ChunkPart(NamedTuple):
    """The units with the indexes from `first` up to `end`, which come from one chunk."""

    chunk: Chunk
    first: int
    end: int


class Chunks(NamedTuple):
    """The chunks that hold the records of archived units."""

    store: ChunkStore
    queue_id: int
    parts: Sequence[ChunkPart]
    index_offsets: Sequence[int] = ()
    """For a lite topic, the offset under which each unit is stored in the lite index."""


class Units(Struct, frozen=True, gc=False):
    """The units of messages that follow each other in one queue.

    A lookup may find fewer messages than it asked for, or none, although later messages exist.
    This is a msgspec struct because every pull creates one.
    """

    data: bytes
    """The encoded units (`formats.UNIT`)."""
    offsets: Sequence[int]
    """The offset of each unit."""
    next_offset: int
    """The offset at which the next lookup continues."""
    chunks: Chunks | None = None
    """Where the records are, or None if they are in the log."""

    @classmethod
    def in_log(cls, data: bytes, first_offset: int) -> Units:
        """Return units with consecutive offsets."""
        end = first_offset + len(data) // UNIT.size
        return cls(data, range(first_offset, end), end)

    def __len__(self) -> int:
        return len(self.offsets)

    def location(self, number: int = 0) -> tuple[int, int]:
        """Return the position and the size of the record of the unit at this index."""
        position, size = UNIT_LOCATION.unpack_from(self.data, number * UNIT.size)
        return position, size

    def sizes(self) -> Sequence[int]:
        """Return the size of each record."""
        return decode_numbers("I", self.data)[2::5]  # A unit has five 4-byte words.

    def before(self, offset: int) -> Units:
        """Return the units whose offsets are lower than this one."""
        count = bisect_left(self.offsets, offset)
        if count == len(self.offsets):
            return self
        data = self.data[: count * UNIT.size]
        return Units(data, self.offsets[:count], self.offsets[count], self.chunks)


class ArchivedRecords(NamedTuple):
    """Reads the records of units that are in the archive."""

    units: Units
    chunks: Chunks

    def stored_ms(self) -> int | None:
        """Return the store time of the first message. Only the chunk's index is read."""
        store, queue_id, parts, index_offsets = self.chunks
        with store.open(parts[0].chunk) as reader:
            return reader.index.stored_ms(queue_id, (index_offsets or self.units.offsets)[0])

    def read(self, numbers: Sequence[int], *, nowait: bool) -> bytes:
        """Return the concatenated records of the units at these ascending indexes.

        **Blocks** on the disk or the bucket. With `nowait`, it raises `BlockingIOError` instead.

        **Raises** `ArchiveUnavailable` if a chunk is missing, damaged or unreachable.
        """
        store, _queue_id, parts, index_offsets = self.chunks
        read_chunk = self._read_lite_topic if index_offsets else self._read_chunk
        records: list[bytes] = []
        try:
            for chunk, first, end in parts:
                if in_chunk := numbers[bisect_left(numbers, first) : bisect_left(numbers, end)]:
                    with store.open(chunk, nowait=nowait) as reader:
                        records += read_chunk(reader, in_chunk, nowait)
        except BlockingIOError:
            if any(part.chunk.in_bucket for part in parts):
                raise BucketReadNeeded(store.cold_reads, chunk.id) from None
            raise
        return b"".join(records)

    def read_bytes(self, position: int, length: int, *, nowait: bool = False) -> bytearray:
        """Read the first record as if it were still at this position in the log."""
        if not self.units or self.units.location() != (position, length):
            raise MessagesTrimmed
        return bytearray(self.read((0,), nowait=nowait))

    def _read_lite_topic(
        self, reader: ChunkReader, numbers: Sequence[int], nowait: bool
    ) -> Iterator[bytes]:
        """Read records that lie between those of other lite topics, and fill in their offsets."""
        for number in numbers:
            place = reader.index.byte_range(0, self.chunks.index_offsets[number], 1, nowait=nowait)
            record = bytearray(reader.read_range(*place, nowait=nowait))
            patch_offsets(record, 0, self.units.offsets[number], self.units.location(number)[0])
            yield bytes(record)

    def _read_chunk(
        self, reader: ChunkReader, numbers: Sequence[int], nowait: bool
    ) -> Iterator[bytes]:
        first, count = numbers[0], numbers[-1] + 1 - numbers[0]
        start, size = reader.index.byte_range(
            self.chunks.queue_id, self.units.offsets[first], count, nowait=nowait
        )
        if count == len(numbers):
            yield reader.read_range(start, size, nowait=nowait)
            return
        places = list(accumulate(self.units.sizes()[first : first + count], initial=start))
        runs: list[list[tuple[int, int]]] = []
        for number in numbers:
            place, end = places[number - first], places[number - first + 1]
            if not runs or place - runs[-1][-1][1] > GAP_BYTES_MAX:
                runs.append([])
            runs[-1].append((place, end))
        for run in runs:
            start = run[0][0]
            content = reader.read_range(start, run[-1][1] - start, nowait=nowait)
            yield from (content[place - start : end - start] for place, end in run)
