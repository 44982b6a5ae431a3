"""Recognises the copies that Apache's broker has already made of a waiting message.

Apache saves its progress every few seconds, so its checkpoints are out of date after a kill. The
log is not: whenever a message stops waiting, the broker appends a copy of it.

Invariant: A message without a unique id is never recognised, so it may be repeated but is not lost.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, Protocol

from dledger_py.broker.state import names
from dledger_py.migration.pending.scratch import Scratch
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

EARLY_MS: Final = 2_000
"""How long before its due time a message may have been delivered. Apache's RocksDB timers fire up
to a second early.
"""

_ANY_TIME_MS: Final = 2**63 - 1


class SurveyedLog(Protocol):
    """Apache's commit log, once the survey has read all of it."""

    @property
    def last_stored_ms(self) -> int:
        """The highest store time in the log, or 0 if the log is empty."""

    def queue_range(self, topic: str, queue_id: int) -> tuple[int, int]:
        """Return a queue's first and next offset."""

    def records_since(self, stored_ms: int) -> Iterable[Record]:
        """Return the records of all topics in log order, starting no later than this store time."""

    def record_at(self, physical_offset: int) -> Record | None:
        """Return the record at this position, or None if there is none."""


def digest(*parts: object) -> bytes:
    """Return a hash that is long enough not to collide among billions of messages."""
    return blake2b(repr(parts).encode(), digest_size=12).digest()


def identity(record: Record, topic: str, queue_id: int, reconsume_times: int) -> bytes | None:
    """Return what identifies the copy of a record in this queue, or None if it has no unique id.

    The unique id is not sufficient, because a Java message keeps it when it is sent again.
    """
    unique_id = record.property(props.UNIQ_KEY)
    if unique_id is None:
        return None
    # Apache 5.5 chooses among the queues of a retry topic when it stores the copy.
    queue = (topic, 0 if names.is_retry_topic(topic) else queue_id)
    times = (record.born_timestamp_ms, record.property(props.TIMER_OUT_MS))
    return digest(queue, unique_id, times, record.body_crc, reconsume_times)


class Copies:
    """The table `copies`. A copy replaces the earlier records that are due by its `due_max_ms`."""

    def __init__(self, scratch: Scratch) -> None:
        self._scratch = scratch
        self._table = scratch.table("copies", "identity", "position", "due_max_ms")

    def add_rolled(self, record: Record, copy_identity: bytes) -> None:
        """Add a timer that was stored again in order to keep waiting."""
        self._table.add(copy_identity, record.physical_offset, _ANY_TIME_MS)

    def add_if_delivered(self, record: Record) -> None:
        """Add a record if it may be the delivery of a delayed message, or a pop retry."""
        if (
            record.property(props.TIMER_OUT_MS)
            or record.property(props.REAL_TOPIC) == record.topic
            or names.is_retry_topic(record.topic)
        ) and (own := identity(record, record.topic, record.queue_id, record.reconsume_times)):
            self._table.add(own, record.physical_offset, record.store_timestamp_ms + EARLY_MS)

    def complete(self) -> None:
        """Prepare the table for queries, after the last copy has been added."""
        self._scratch.run("CREATE INDEX by_identity ON copies (identity, position, due_max_ms)")

    def exists(self, copy_identity: bytes | None, *, after_position: int) -> bool:
        """Check whether a copy follows this log position."""
        query = "SELECT count(*) FROM copies WHERE identity = ? AND position > ?"
        return bool(self._scratch.number(query, copy_identity, after_position))
