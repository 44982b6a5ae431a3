"""Finds the topics that have consume queues, to recover definitions that Apache did not save.

Deleting a topic also deletes its consume queues, so a topic that has some was still in use.
"""

import struct
from collections.abc import Iterator
from pathlib import Path

from dledger_py.migration.errors import UnreadableStore
from dledger_py.migration.metadata.directories import list_directory
from dledger_py.migration.metadata.rocksdb import is_database, open_database


def queue_counts(store: Path) -> dict[str, int]:
    """Return the highest queue id plus one for each topic that has consume queues."""
    counts: dict[str, int] = {}
    for topic, queue_id in (*_queues_in_files(store), *_queues_in_rocksdb(store)):
        counts[topic] = max(counts.get(topic, 0), queue_id + 1)
    return counts


def may_have_lost_queues(store: Path) -> bool:
    """Check whether the broker crashed with its consume queues in RocksDB.

    That database has no write-ahead log, because the broker rebuilds it from the commit log.
    """
    return (store / "abort").exists() and is_database(store / "consumequeue")


def _queues_in_files(store: Path) -> Iterator[tuple[str, int]]:
    for directory in ("consumequeue", "batchconsumequeue"):
        for topic in list_directory(store / directory):
            for queue in list_directory(topic):
                if queue.name.isdecimal() and list_directory(queue):
                    yield topic.name, int(queue.name)


def _queues_in_rocksdb(store: Path) -> Iterator[tuple[str, int]]:
    """Yield the queues in the table of `RocksDBConsumeQueueOffsetTable.java`.

    A key consists of the topic's length, the topic, `max` or `min`, and the queue id, with one
    byte between the fields.
    """
    for path in (store / "consumequeue", store / "consumequeue_rocksdb"):
        if not is_database(path):
            continue
        with open_database(path) as database:
            for key, _value in database.items("offset"):
                try:
                    (length,) = struct.unpack_from(">I", key)
                    topic, queue_id = struct.unpack(f">5x{length}s5xi", key)
                except struct.error as error:
                    raise UnreadableStore(path, f"the key {key!r} has an unknown format") from error
                yield topic.decode(errors="replace"), queue_id
