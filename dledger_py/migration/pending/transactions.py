"""Finds the half messages whose transactions are undecided, and converts them.

Apache stores a half message again whenever it checks it, and a verdict may name any of the copies.
A verdict is either an op record or the committed message itself, which is stored up to three
seconds before its op record.

Invariants: A transaction is imported once, however many copies it has, and not at all if any copy
has a verdict. A rollback that had no op record yet is unknown, so its producer is asked again.

**Source**: RocketMQ's `TransactionalMessageServiceImpl.java`, `EndTransactionProcessor.java` and
`TransMessageRocksDBStore.java`.
"""

from typing import Final

from dledger_py.broker.record_copies import copy_record, fit_properties
from dledger_py.broker.state import names
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.transactions import HALF_MESSAGES_MAX
from dledger_py.migration.metadata import Metadata
from dledger_py.migration.pending.destinations import (
    Destinations,
    destination_of,
    integer_property,
)
from dledger_py.migration.pending.evidence import digest
from dledger_py.migration.pending.scratch import Positions, Scratch
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import (
    TRANSACTION_COMMIT,
    TRANSACTION_MASK,
    Record,
    tags_code,
)

CHECKING_GROUP: Final = "CID_RMQ_SYS_TRANS"
ROCKSDB_HALF_TOPIC: Final = "RMQ_SYS_ROCKSDB_TRANS_HALF_TOPIC"
ROCKSDB_OP_TOPIC: Final = "RMQ_SYS_ROCKSDB_TRANS_OP_HALF_TOPIC"
HALF_TOPICS: Final = frozenset({names.HALF_TOPIC, ROCKSDB_HALF_TOPIC})
OP_TOPICS: Final = frozenset({names.HALF_OP_TOPIC, ROCKSDB_OP_TOPIC})

_OP_TAG: Final = "d"
_OP_POSITION: Final = "TRANS_OFFSET"
_CHECK_PROPERTIES: Final = (props.TRANSACTION_CHECK_TIMES, "TRAN_PREPARED_QUEUE_OFFSET")
_HALF_PROPERTIES: Final = (props.UNIQ_KEY, props.REAL_TOPIC, props.REAL_QUEUE_ID)

_HAS_VERDICT: Final = "position IN ended_positions OR coalesce(queue_offset, -1) IN ended_offsets"


class Transactions:
    """The half messages and verdicts in the log."""

    def __init__(self, metadata: Metadata, scratch: Scratch, destinations: Destinations) -> None:
        self.pending = Positions()
        self.record_bytes = 0
        self._scratch, self._destinations = scratch, destinations
        self._checked_offset = metadata.offsets.get((CHECKING_GROUP, names.HALF_TOPIC, 0), 0)
        self._next_offset = 0
        self._first_record: Record | None = None
        """The half message at log position 0, if there is one."""
        self._halves = scratch.table(
            "halves", "position INTEGER PRIMARY KEY", "queue_offset", "identity", "topic", "size"
        )
        self._ended_positions = scratch.table("ended_positions", "position INTEGER PRIMARY KEY")
        self._ended_offsets = scratch.table("ended_offsets", "queue_offset INTEGER PRIMARY KEY")

    def observe_half(self, record: Record) -> None:
        """Note a half message or a copy of one."""
        position, destination = record.physical_offset, destination_of(record)
        queue_offset = None  # The RocksDB variant identifies half messages only by position.
        if record.topic == names.HALF_TOPIC:
            queue_offset, self._next_offset = record.queue_offset, record.queue_offset + 1
        if destination is None:
            self._destinations.malformed(record)
            return
        if position == 0:
            self._first_record = record
        transaction = digest(destination, _send_of(record))
        self._halves.add(position, queue_offset, transaction, destination[0], record.size)

    def observe_op(self, record: Record) -> None:
        """Note the verdicts in an op record."""
        if record.property(props.TAGS) != _OP_TAG:
            return
        if record.topic == ROCKSDB_OP_TOPIC:
            if (position := integer_property(record, _OP_POSITION)) is not None:
                self.observe_commit(position)
            return
        for text in record.body.split(b","):
            if text.isdigit() and len(text) <= 18:
                self._ended_offsets.add(int(text))

    def observe_commit(self, position: int) -> None:
        """Note a verdict for the half message at this log position."""
        self._ended_positions.add(position)

    def evidence_since_ms(self) -> int | None:
        """Return the store time from which `observe_recent` must see the log, if it must.

        A prepared offset of 0 also means "none", so the commit of the log's very first record has
        to be recognised by its content.
        """
        first = self._first_record
        if first is None or self._scratch.number(
            f"SELECT max({_HAS_VERDICT}) FROM halves"
            " WHERE identity = (SELECT identity FROM halves WHERE position = 0)"
        ):
            return None
        return first.store_timestamp_ms

    def observe_recent(self, record: Record) -> None:
        """Note a record if it is the commit of the log's first record."""
        if (
            self._first_record is not None
            and record.sys_flag & TRANSACTION_MASK == TRANSACTION_COMMIT
            and _send_of(record) == _send_of(self._first_record)
        ):
            self.observe_commit(0)

    def finish(self) -> None:
        """Choose the newest copy of each undecided transaction."""
        # Apache has given up on a transaction if it passed the last copy without storing another.
        # An offset beyond the log proves nothing, because that copy may be in the missing part.
        first_offset = self._checked_offset if self._checked_offset <= self._next_offset else 0
        for position, topic, size in self._scratch.rows(
            "SELECT position, topic, size FROM halves WHERE position IN ("
            " SELECT max(position) FROM halves WHERE identity IN ("
            "  SELECT identity FROM halves WHERE queue_offset IS NULL OR queue_offset >= ?)"
            f" GROUP BY identity HAVING NOT max({_HAS_VERDICT}))"
            " ORDER BY position",
            first_offset,
        ):
            if self._destinations.admit(topic):
                self.pending.add(position)
                self.record_bytes += size

    def notes(self) -> list[str]:
        """Return a warning if there are more transactions than our broker accepts."""
        if len(self.pending) < HALF_MESSAGES_MAX:
            return []
        return [
            f"All {len(self.pending)} undecided transactions are imported, but the broker rejects "
            f"new transactions until fewer than {HALF_MESSAGES_MAX} are undecided."
        ]

    def convert(self, record: Record) -> Message | None:
        """Return our half message for one of Apache's, if it is pending."""
        if record.physical_offset not in self.pending:
            return None
        properties = props.decode(record.properties)
        for key in _CHECK_PROPERTIES:
            properties.pop(key, None)
        if unique_id := properties.get(props.UNIQ_KEY):
            properties[props.TRANSACTION_ID] = unique_id  # Apache 4 does not set this property.
        encoded_properties = fit_properties(properties, required=_HALF_PROPERTIES)
        assert encoded_properties is not None  # Apache stored the required properties.
        copy = copy_record(
            record,
            names.HALF_TOPIC,
            0,
            encoded_properties,
            now_ms=record.store_timestamp_ms,
            store_host=record.store_host,
            sys_flag=record.sys_flag & ~TRANSACTION_MASK,
        )
        tag = properties.get(props.TAGS)
        return Message(names.HALF_TOPIC, 0, tags_code(tag) if tag else 0, copy)


def _send_of(record: Record) -> tuple[str | int, int, int]:
    """Return what all copies of one send have in common. Without a unique id, each is separate."""
    unique_id = record.property(props.UNIQ_KEY) or record.physical_offset
    return unique_id, record.born_timestamp_ms, record.body_crc
