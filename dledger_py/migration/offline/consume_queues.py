"""Reads the end of each of Apache's consume queues.

The commit log is the authority on messages. The consume queues add two facts: where a queue ends
whose messages have all expired, and which queues were removed together with a topic.

**Source**: RocketMQ's `ConsumeQueue.java`, `BatchConsumeQueue.java` and `StoreCheckpoint.java`.
"""

import os
import re
import struct
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from attrs import frozen

from dledger_py.broker.formats import UNIT, UNIT_LOCATION
from dledger_py.broker.state.queue_tables import Queue
from dledger_py.migration.metadata.rocksdb import is_database, open_database
from dledger_py.migration.offline.store_files import LogFile, Store, numbered_files

BATCH_UNIT: Final = struct.Struct(">qi16xqh8x")
"""A unit of a BatchCQ topic: log position, size, first offset and number of messages."""

FILLER_SIZE: Final = 2**31 - 1
"""The size field of the units that precede the first message in a queue's first file."""

_CHECKPOINT: Final = struct.Struct(">8xq")  # The store time up to which the queues are flushed.
_LOCATION_BYTES: Final = 12
_ROCKSDB_KEY: Final = re.compile(rb".{4}\x01(.+)\x01max\x01(.{4})", re.DOTALL)
_ROCKSDB_VALUE: Final = struct.Struct(">qq")


@frozen(kw_only=True)
class QueueEnd:
    """The last unit of a consume queue."""

    next_offset: int
    position: int
    """The commit log position of the last message."""


@frozen(kw_only=True)
class ConsumeQueueEnds:
    """The ends of a store's consume queues."""

    by_queue: Mapping[Queue, QueueEnd]
    last_position: int
    """The position of the last record that any queue refers to, or -1."""
    flushed_ms: int | None
    """The store time up to which the queues are on disk, or None if they are complete."""

    def was_removed(self, queue: Queue, position: int, stored_ms: int) -> bool:
        """Check whether the broker indexed this record, and later removed the record's queue."""
        is_flushed = self.flushed_ms is None or stored_ms < self.flushed_ms
        return queue not in self.by_queue and position < self.last_position and is_flushed


def read_queue_ends(store: Store) -> ConsumeQueueEnds:
    """Read the last unit of every consume queue in a store."""
    ends = dict(_ends_in_rocksdb(store.directory))
    for name, unit in (("consumequeue", UNIT), ("batchconsumequeue", BATCH_UNIT)):
        for directory in (store.directory / name).glob("*/*"):
            if not (directory.name.isascii() and directory.name.isdecimal() and directory.is_dir()):
                continue
            for file in reversed(numbered_files(directory)):
                if (end := _last_unit(file, unit)) is not None:
                    ends[directory.parent.name, int(directory.name)] = end
                    break
    return ConsumeQueueEnds(
        by_queue=ends,
        last_position=max((end.position for end in ends.values()), default=-1),
        flushed_ms=None if store.stopped_cleanly else _flushed_ms(store.directory / "checkpoint"),
    )


def _ends_in_rocksdb(store: Path) -> Iterator[tuple[Queue, QueueEnd]]:
    """Yield the last messages in the table of `RocksDBConsumeQueueOffsetTable.java`."""
    for path in (store / "consumequeue", store / "consumequeue_rocksdb"):
        if not is_database(path):
            continue
        with open_database(path) as database:
            for key, value in database.items("offset"):
                if (match := _ROCKSDB_KEY.fullmatch(key)) and len(value) == _ROCKSDB_VALUE.size:
                    position, offset = _ROCKSDB_VALUE.unpack(value)
                    queue = match[1].decode(errors="replace"), int.from_bytes(match[2], "big")
                    yield queue, QueueEnd(next_offset=max(0, offset + 1), position=position)


def _last_unit(file: LogFile, unit: struct.Struct) -> QueueEnd | None:
    with file.path.open("rb", buffering=0) as opened:

        def read(number: int) -> bytes:
            return os.pread(opened.fileno(), unit.size, number * unit.size)

        numbers = range(file.size_bytes // unit.size)
        count = bisect_left(numbers, True, key=lambda n: not any(read(n)[8:_LOCATION_BYTES]))
        if not count:
            return None
        last = read(count - 1)
    if unit is BATCH_UNIT:
        position, _size, first_offset, messages = BATCH_UNIT.unpack(last)
        return QueueEnd(next_offset=max(0, first_offset + messages), position=position)
    position, size = UNIT_LOCATION.unpack(last)
    return QueueEnd(
        next_offset=file.start // UNIT.size + count,
        position=-1 if size == FILLER_SIZE else position,
    )


def _flushed_ms(path: Path) -> int:
    content = path.read_bytes() if path.is_file() else b""
    return int(_CHECKPOINT.unpack_from(content)[0]) if len(content) >= _CHECKPOINT.size else 0
