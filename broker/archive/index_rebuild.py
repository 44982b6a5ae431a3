"""Rebuilds the index of a chunk from its records, if only the index is damaged.

Invariants: The result is used only if it has the chunk's recorded checksum, which covers the whole
index and, through it, every record. A wrong guess about a tag code can therefore do no harm.

See also: `salvage` uses the index.
"""

import struct
from contextlib import suppress

from dledger_py.archive.chunk_format import HEADER, ChunkBuilder
from dledger_py.archive.chunks import BytesSource, Source
from dledger_py.broker.formats import UNIT
from dledger_py.broker.state import names
from dledger_py.broker.state.archive import Chunk
from dledger_py.broker.state.timer_wheel import queue_for_level, queue_for_time
from dledger_py.broker.store.chunk_runs import run_of
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import MalformedRecord, Record, decode_record, tags_code


def rebuild_index(chunk: Chunk, copy: Source) -> Source | None:
    """Return the original index, or None if it cannot be derived from this copy. This blocks."""
    builder, data_bytes = ChunkBuilder(chunk.topic), chunk.size_bytes - chunk.index_bytes
    with suppress(MalformedRecord, ValueError, OverflowError, struct.error, OSError):
        data, start = bytes(copy.read(0, data_bytes)), len(HEADER)
        while start < data_bytes:
            record = decode_record(data, start)
            unit = UNIT.pack(record.physical_offset, record.size, _tags_code_of(record))
            encoded = data[start : start + record.size]
            builder.add(run_of(record.queue_id, record.queue_offset, unit, encoded))
            start += record.size
        built = builder.finish(chunk.id)
        if built.summary.checksum == chunk.checksum:
            return BytesSource(f"the rebuilt index of {copy.name}", built.index)
    return None


def _tags_code_of(record: Record) -> int:
    if record.topic == names.SCHEDULE_TOPIC:
        return queue_for_level(max(0, record.queue_id) + 1, record.store_timestamp_ms).due_ms
    if record.topic == names.TIMER_TOPIC:
        deliver_ms = int(record.property(props.TIMER_OUT_MS) or 0)
        return queue_for_time(deliver_ms, record.store_timestamp_ms).due_ms
    tag = record.property(props.TAGS)
    return tags_code(tag) if tag else 0
