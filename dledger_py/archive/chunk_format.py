"""The format of chunks, the immutable files of the archive, and the builder that encodes them.

A chunk contains records of one topic, grouped by queue and in offset order. The records are opaque
bytes. This module does no I/O.

    | header | records | columns | summary | trailer |
    '------ data ------'----------- index -----------'

Invariants:
1. *The index is a suffix.* It is located from the end of the file, so the same code reads it from a
   complete chunk and from a file that contains only the index.
2. *One checksum covers every byte.* The trailer's CRC covers the summary's CRC, the summary has a
   CRC for each page of the columns, and the last column has a CRC for each block of the data. A
   reader can therefore verify any part without reading the rest.
3. *Messages are numbered* from 0 in the order of their records. The columns use this order.
4. Within a queue, offsets and log positions ascend. Offsets may have gaps.

CRCs are CRC-32C, and integers are big-endian. docs/internals/formats.md shows the layouts.

See also: `chunks` reads chunks, and `object_store` keeps them in a bucket.
"""

import re
import struct
import sys
from array import array
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

from attrs import astuple, define, field, frozen
from crc32c import crc32c

from dledger_py import native

CHUNK_BYTES_TARGET: Final = 64 * 1024 * 1024
"""The size at which a chunk is full. A larger chunk would take too long to copy or upload."""
CHUNK_BYTES_MAX: Final = 4 * CHUNK_BYTES_TARGET
"""The size that no chunk exceeds. It bounds the builder's memory."""
BLOCK_BYTES: Final = 16 * 1024  # The data that one CRC covers. A pull reads about two blocks.
PAGE_BYTES: Final = 4096  # The part of the columns that one CRC covers.

VERSION: Final = 1
HEADER: Final = b"DLEDGCH\0" + struct.pack(">HH", VERSION, 0)
_INDEX_MAGIC: Final = b"DLEDGCI\0"

UNIT: Final = struct.Struct(">qi8x")
"""A unit: the record's log position, its size, and 8 bytes that only the caller interprets."""
_QUEUE: Final = struct.Struct(">iIIqqqqqq")  # The fields of `QueueSummary`.
_TRAILER: Final = struct.Struct(">8sHHQQIIIIIHI")
TRAILER_BYTES: Final = _TRAILER.size + 4
_INDEX_BYTES_PER_MESSAGE: Final = UNIT.size + 8 + 4 + 8

CHUNK_SUFFIX: Final = ".chunk"
INDEX_SUFFIX: Final = ".index"
_NAME: Final = re.compile(r"([0-9]{20})-([0-9]{20})\.(?:chunk|index)")

assert (array("I").itemsize, array("q").itemsize) == (4, 8)


class CorruptChunk(Exception):
    """A chunk or an index is damaged. This error is not fatal: another copy may be intact."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"{name} is damaged: {reason}")
        self.name = name
        self.reason = reason


class ChunkId(NamedTuple):
    """The term of the leader that wrote a chunk, and a number that this leader uses only once."""

    term: int
    sequence: int

    def __str__(self) -> str:
        return f"{self.term}-{self.sequence}"


def chunk_name(chunk_id: tuple[int, int]) -> str:
    """Return the name of a chunk's file or object. Names sort in the order of their ids."""
    return f"{chunk_id[0]:020d}-{chunk_id[1]:020d}{CHUNK_SUFFIX}"


def index_name(chunk_id: tuple[int, int]) -> str:
    """Return the name of the file that contains only a chunk's index."""
    return chunk_name(chunk_id).removesuffix(CHUNK_SUFFIX) + INDEX_SUFFIX


def parse_name(name: str) -> ChunkId | None:
    """Return the id in the name of a chunk or an index, or None for any other name."""
    match = _NAME.fullmatch(name)
    return ChunkId(int(match[1]), int(match[2])) if match else None


def key_entry(key_hash: int, index: int) -> int:
    """Return the item of `Run.keys` that gives the message at `index` a key with this hash."""
    return key_hash << 32 | index


@define(kw_only=True)
class Run:
    """Messages of one queue that have consecutive offsets."""

    queue_id: int
    first_offset: int
    units: bytes
    records: bytes
    """The records, concatenated. Their sizes are those in the units."""
    stored_ms: Sequence[int]
    """The store time of each message. An `array("q")` is the fastest."""
    keys: Sequence[int] = ()
    """A `key_entry` for each key of each message, in any order. Hashes have 32 bits."""


@frozen
class QueueSummary:
    """The messages that a chunk contains for one queue. There is at least one."""

    queue_id: int
    messages: int
    record_bytes: int
    first_offset: int
    next_offset: int
    """The offset after the last message."""
    first_position: int
    last_position: int
    oldest_ms: int
    newest_ms: int

    @property
    def has_gaps(self) -> bool:
        return self.next_offset - self.first_offset != self.messages


@frozen(kw_only=True)
class ChunkSummary:
    """What a chunk contains."""

    chunk_id: ChunkId
    topic: str
    queues: Mapping[int, QueueSummary]
    """The queues by id, in ascending order."""
    messages: int
    data_bytes: int
    index_bytes: int
    checksum: int
    """The CRC at the end of the trailer. It depends on every byte of the chunk."""

    @property
    def size_bytes(self) -> int:
        return self.data_bytes + self.index_bytes


@frozen
class Trailer:
    """The fixed-size end of an index. It determines where each part of the index starts.

    The fields up to `checksum` are in their order on disk.
    """

    chunk_id: ChunkId
    data_bytes: int
    messages: int
    offsets: int
    """The number of messages in queues with gaps. Only their offsets are stored."""
    keys: int
    queues: int
    topic_bytes: int
    summary_crc: int
    checksum: int = field(kw_only=True)

    times_at: int = field(init=False)
    places_at: int = field(init=False)
    offsets_at: int = field(init=False)
    keys_at: int = field(init=False)
    block_crcs_at: int = field(init=False)
    columns_bytes: int = field(init=False)

    def __attrs_post_init__(self) -> None:
        sizes = {
            "times_at": UNIT.size * self.messages,
            "places_at": 8 * self.messages,
            "offsets_at": 4 * (self.messages + 1),
            "keys_at": 8 * self.offsets,
            "block_crcs_at": 8 * self.keys,
            "columns_bytes": 4 * -(-self.data_bytes // BLOCK_BYTES),
        }
        for name, start in zip(sizes, accumulate(sizes.values()), strict=True):
            object.__setattr__(self, name, start)

    @property
    def summary_bytes(self) -> int:
        pages = -(-self.columns_bytes // PAGE_BYTES)
        return self.topic_bytes + _QUEUE.size * self.queues + 4 * pages

    @property
    def index_bytes(self) -> int:
        return self.columns_bytes + self.summary_bytes + TRAILER_BYTES


@frozen(kw_only=True, eq=False)
class BuiltChunk:
    """An encoded chunk in memory."""

    summary: ChunkSummary
    data: Sequence[bytes] = field(repr=False)
    """The header and the records, in pieces, so that they need not be copied."""
    index: bytes = field(repr=False)

    @property
    def parts(self) -> list[bytes]:
        """The pieces of the complete chunk."""
        return [*self.data, self.index]


@define(eq=False)
class _QueueColumns:
    """The columns of one queue in a builder."""

    records: list[bytes] = field(factory=list)
    units: bytearray = field(factory=bytearray)
    sizes: array[int] = field(factory=lambda: array("I"))
    times: array[int] = field(factory=lambda: array("q"))
    offsets: list[range] = field(factory=list)
    keys: list[Sequence[int]] = field(factory=list)
    """The keys of each run."""

    def summarise(self, queue_id: int) -> QueueSummary:
        return QueueSummary(
            queue_id=queue_id,
            messages=len(self.sizes),
            record_bytes=sum(map(len, self.records)),
            first_offset=self.offsets[0].start,
            next_offset=self.offsets[-1].stop,
            first_position=UNIT.unpack_from(self.units)[0],
            last_position=UNIT.unpack_from(self.units, len(self.units) - UNIT.size)[0],
            oldest_ms=min(self.times),
            newest_ms=max(self.times),
        )


@define(eq=False)
class ChunkBuilder:
    """Collects runs in memory and encodes them as a chunk.

    The runs of different queues may be added in any order. No Python code runs per message.
    """

    topic: str
    messages: int = field(default=0, init=False)
    size_bytes: int = field(default=0, init=False)
    """The approximate size of the chunk so far, including its index."""
    _queues: dict[int, _QueueColumns] = field(factory=dict, init=False)

    def add(self, run: Run) -> None:
        """Add a run, which must follow the earlier runs of its queue. An empty run is ignored.

        **Raises** ValueError if the run is inconsistent, or if the chunk would exceed
        `CHUNK_BYTES_MAX`. The builder is then unchanged.
        """
        count, remainder = divmod(len(run.units), UNIT.size)
        sizes = array("I") if remainder else decode_numbers("I", run.units)[2::5]
        if remainder or len(run.stored_ms) != count or sum(sizes) != len(run.records):
            raise ValueError(
                f"inconsistent run at offset {run.first_offset} of queue {run.queue_id}: "
                f"{len(run.units)} bytes of units describe {sum(sizes)} bytes of records, but "
                f"there are {len(run.records)} bytes and {len(run.stored_ms)} store times"
            )
        if not count:
            return
        queue = self._queues.get(run.queue_id) or _QueueColumns()
        next_offset = queue.offsets[-1].stop if queue.offsets else 0
        if run.first_offset < next_offset:
            raise ValueError(
                f"a run of queue {run.queue_id} starts at offset {run.first_offset}, "
                f"expected {next_offset} or later"
            )
        added_bytes = len(run.records) + count * _INDEX_BYTES_PER_MESSAGE + 8 * len(run.keys)
        if self.size_bytes + added_bytes > CHUNK_BYTES_MAX:
            raise ValueError(f"a chunk cannot exceed {CHUNK_BYTES_MAX} bytes")
        self._queues[run.queue_id] = queue
        queue.records.append(run.records)
        queue.units += run.units
        queue.sizes.extend(sizes)
        queue.times.extend(run.stored_ms)
        queue.offsets.append(range(run.first_offset, run.first_offset + count))
        queue.keys.append(run.keys)
        self.messages += count
        self.size_bytes += added_bytes

    def finish(self, chunk_id: tuple[int, int]) -> BuiltChunk:
        """Encode the chunk. This takes tens of milliseconds for a full one, so use a thread."""
        queues = dict(sorted(self._queues.items()))
        summaries = [queue.summarise(queue_id) for queue_id, queue in queues.items()]
        data = [HEADER]
        times, places = array("q"), array("I", [len(HEADER)])
        offsets, keys = array("q"), array("Q")
        for queue, summary in zip(queues.values(), summaries, strict=True):
            data += queue.records
            number = len(times)
            times.extend(queue.times)
            places.extend(accumulate(queue.sizes, initial=places.pop()))
            for run_offsets, run_keys in zip(queue.offsets, queue.keys, strict=True):
                keys.extend(map(number.__add__, run_keys))
                number += len(run_offsets)
                if summary.has_gaps:
                    offsets.extend(run_offsets)
        numbers = (times, places, offsets, _sorted(keys), array("I", block_crcs(data, BLOCK_BYTES)))
        columns = b"".join(
            [*(queue.units for queue in queues.values()), *map(encode_numbers, numbers)]
        )
        topic = self.topic.encode()
        summary_part = b"".join(
            [
                topic,
                *(_QUEUE.pack(*astuple(summary)) for summary in summaries),
                encode_numbers(array("I", block_crcs([columns], PAGE_BYTES))),
            ]
        )
        counts = (places[-1], len(times), len(offsets), len(keys))
        fields = (*chunk_id, *counts, len(queues), len(topic), crc32c(summary_part))
        trailer = _TRAILER.pack(_INDEX_MAGIC, VERSION, 0, *fields)
        trailer += crc32c(trailer).to_bytes(4, "big")
        name = chunk_name(chunk_id)
        return BuiltChunk(
            summary=decode_summary(name, decode_trailer(name, trailer), summary_part)[0],
            data=data,
            index=b"".join([columns, summary_part, trailer]),
        )


def decode_trailer(name: str, raw: bytes | bytearray) -> Trailer:
    """Decode the last `TRAILER_BYTES` of a chunk or an index. **Raises** `CorruptChunk`."""
    if len(raw) != TRAILER_BYTES or not raw.startswith(_INDEX_MAGIC):
        raise CorruptChunk(name, "it does not end with a chunk trailer")
    checksum = int.from_bytes(raw[-4:], "big")
    if crc32c(raw[:-4]) != checksum:
        raise CorruptChunk(name, "the trailer's checksum does not match")
    _magic, version, flags, term, sequence, *counts = _TRAILER.unpack_from(raw)
    if (version, flags) != (VERSION, 0):
        raise CorruptChunk(
            name,
            f"it has version {version} and flags {flags}, expected version {VERSION} and flags 0. "
            "A newer release may have written it",
        )
    return Trailer(ChunkId(term, sequence), *counts, checksum=checksum)


def decode_summary(
    name: str, trailer: Trailer, raw: bytes | bytearray
) -> tuple[ChunkSummary, Sequence[int]]:
    """Return the summary and the CRCs of the columns' pages. **Raises** `CorruptChunk`."""
    if len(raw) != trailer.summary_bytes or crc32c(raw) != trailer.summary_crc:
        raise CorruptChunk(name, "the summary's checksum does not match")
    crcs_at = trailer.topic_bytes + _QUEUE.size * trailer.queues
    rows = _QUEUE.iter_unpack(raw[trailer.topic_bytes : crcs_at])
    summary = ChunkSummary(
        chunk_id=trailer.chunk_id,
        topic=raw[: trailer.topic_bytes].decode(),
        queues={row[0]: QueueSummary(*row) for row in rows},
        messages=trailer.messages,
        data_bytes=trailer.data_bytes,
        index_bytes=trailer.index_bytes,
        checksum=trailer.checksum,
    )
    return summary, decode_numbers("I", raw[crcs_at:])


def block_crcs(parts: Iterable[bytes | bytearray], block_bytes: int) -> Iterator[int]:
    """Yield the CRC of each block of the concatenated parts. The last block may be shorter."""
    crc = filled = 0
    for part in parts:
        view, start = memoryview(part), 0
        while len(view) - start >= block_bytes - filled:
            end = start + block_bytes - filled
            yield crc32c(view[start:end], crc)
            crc, filled, start = 0, 0, end
        if start < len(view):
            crc = crc32c(view[start:], crc)
            filled += len(view) - start
    if filled:
        yield crc


def decode_numbers(type_code: str, raw: bytes | bytearray) -> array[int]:
    """Decode big-endian integers of the type that `array` identifies by this code."""
    numbers = array(type_code)
    numbers.frombytes(raw)
    if sys.byteorder == "little":
        numbers.byteswap()
    return numbers


def encode_numbers(numbers: array[int]) -> bytes:
    """Encode integers in big-endian order. This is the inverse of `decode_numbers`."""
    copy = numbers[:]
    if sys.byteorder == "little":
        copy.byteswap()
    return copy.tobytes()


def _sorted(keys: array[int]) -> array[int]:
    # `sorted` would hold the GIL, and so stop the event loop, for 40 ms per 100,000 keys.
    if native.compiled:
        return array("Q", native.compiled.sort_numbers(keys.tobytes()))
    return array("Q", sorted(keys))
