"""Extracts what a verdict needs from a half message's record, and copies the record for a commit.

Both functions run once per transaction, so they have compiled equivalents (`native/verdicts.c`).

See also: `produce.half_records` encodes half messages.
"""

from typing import Final

from msgspec import Struct

from dledger_py import native
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.requested_delays import TIMER_PROPERTIES
from dledger_py.broker.produce.half_records import destination_queue
from dledger_py.broker.record_copies import copy_record
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.state.transactions import PendingHalfMessage
from dledger_py.broker.store.message_reader import ReadableLog, corrupt_record
from dledger_py.broker.store.units import ArchivedRecords
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import MalformedRecord, decode_record, is_intact

TIMING_KEYS: Final = (
    props.CHECK_IMMUNITY_TIME_S,
    props.DELAY,
    *(key for key, _unit_ms, _is_absolute in TIMER_PROPERTIES),
)
"""The properties that make the outcome of a verdict depend on the time at which it arrives."""

_ENCODED_TIMING_KEYS: Final = tuple(key.encode() for key in TIMING_KEYS)


class StoredHalf(Struct, frozen=True, gc=False):
    """The record of a half message, decoded just enough to end its transaction."""

    data: bytes
    """The encoded record, whose checksum has been verified."""
    sys_flag: int
    body_bytes: int
    properties: str
    producer_group: str
    topic: str
    """The destination topic."""
    queue_id: int
    """The destination queue."""
    tag: str
    is_timed: bool
    """Whether the message has any of `TIMING_KEYS`."""


def source_of(broker: BrokerContext, half: PendingHalfMessage) -> ReadableLog:
    """Return the log or the chunk that contains a pending half message.

    Call this on the event loop. **Raises** `ArchiveUnavailable` if the chunk cannot be opened.
    """
    if half.queue_offset < broker.state.queues.min_offset(HALF_TOPIC, 0):
        units = broker.queues.range(HALF_TOPIC, 0, half.queue_offset, 1)
        if units.chunks is not None:
            return ArchivedRecords(units, units.chunks)
    return broker.indexed_reader


def read_stored_half(log: ReadableLog, position: int, size: int, *, nowait: bool) -> StoredHalf:
    """Read the record of a pending half message. This function blocks unless `nowait` is set.

    **Raises** `BlockingIOError` if `nowait` is set and the read would block, or `Reopen` if the
    record is corrupt.
    """
    return parse_half(bytes(log.read_bytes(position, size, nowait=nowait)), position)


def parse_half(data: bytes, position: int) -> StoredHalf:
    """Parse the record that is at this log position. **Raises** `Reopen` if it is corrupt."""
    if native.compiled and (fields := native.compiled.parse_half(data, _ENCODED_TIMING_KEYS)):
        return StoredHalf(*fields)
    if not is_intact(memoryview(data), 0, len(data)):
        raise corrupt_record(position)
    try:
        record = decode_record(data)
    except MalformedRecord as error:
        raise corrupt_record(position) from error
    properties = props.decode(record.properties)
    topic, queue_id = destination_queue(properties)
    return StoredHalf(
        data=data,
        sys_flag=record.sys_flag,
        body_bytes=len(record.body),
        properties=record.properties,
        producer_group=properties.get(props.PRODUCER_GROUP, ""),
        topic=topic,
        queue_id=queue_id,
        tag=properties.get(props.TAGS, ""),
        is_timed=not properties.keys().isdisjoint(TIMING_KEYS),
    )


def committed_record(
    data: bytes,
    topic: str,
    queue_id: int,
    properties: bytes,
    sys_flag: int,
    now_ms: int,
    store_host: bytes,
    position: int,
) -> bytes:
    """Encode the record for a commit. `data` is the `StoredHalf.data` at this log position."""
    if native.compiled and (
        record := native.compiled.committed_record(
            data, topic, queue_id, properties, sys_flag, now_ms, store_host, position
        )
    ):
        return record
    return copy_record(
        decode_record(data),
        topic,
        queue_id,
        properties,
        now_ms=now_ms,
        store_host=store_host,
        sys_flag=sys_flag,
        prepared_offset=position,
    )
