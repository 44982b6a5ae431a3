"""Converts a record of Apache's commit log into the records that this broker stores.

The two formats are the same, so most records only have their offset fields cleared. An inner batch
becomes one record per message, because here every message has its own record. A message for a lite
topic loses the two properties with which Apache indexes it.

**Source**: RocketMQ's `MessageDecoder.decodeMessage` and `LmqDispatch.java`.
"""

from typing import Final

from dledger_py.broker.record_copies import copy_record
from dledger_py.broker.state.put_messages import Message
from dledger_py.migration.offline.commit_log import SourceRecord
from dledger_py.remoting.wire import message
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.frame import FRAME_SIZE_MAX
from dledger_py.remoting.wire.inner_batches import is_inner_batch, unwrap
from dledger_py.remoting.wire.message import Record

RECORD_BYTES_MAX: Final = FRAME_SIZE_MAX - 64 * 1024
"""The size of the largest record that fits into a response, together with its header."""

SPECIAL_PROPERTIES: Final = (props.LITE_TOPIC.encode(), props.MULTI_DISPATCH.encode())
"""The compiled code leaves records with these properties to Python."""

_OFFSETS_END: Final = message.QUEUE_OFFSET_AT + 16
_BLANK_OFFSETS: Final = bytes(16)


def takes_offset(record: Record) -> bool:
    """Check whether Apache adds the record to its queue."""
    transaction = record.sys_flag & message.TRANSACTION_MASK
    return transaction not in (message.TRANSACTION_PREPARED, message.TRANSACTION_ROLLBACK)


def queue_key(record: Record) -> bytes:
    """Return the key under which the compiled code looks up the record's queue."""
    return record.queue_id.to_bytes(4, "big", signed=True) + record.topic.encode()


def convert(source: SourceRecord) -> list[Message]:
    """Return the messages of a record, which have consecutive offsets.

    **Raises** MalformedRecord if an inner batch is invalid.
    """
    record, raw = source
    if is_inner_batch(record.sys_flag):
        return [_encode(inner, inner.properties) for inner in unwrap(record)]
    if record.property(props.LITE_TOPIC):
        dropped = (f"{props.MULTI_DISPATCH}\x01", f"{props.MULTI_QUEUE_OFFSET}\x01")
        kept = (pair for pair in record.properties.split("\x02") if not pair.startswith(dropped))
        return [_encode(record, "\x02".join(kept))]
    blanked = raw[: message.QUEUE_OFFSET_AT] + _BLANK_OFFSETS + raw[_OFFSETS_END:]
    return [Message(record.topic, record.queue_id, _tags_code(record.properties), blanked)]


def _encode(record: Record, properties: str) -> Message:
    encoded = copy_record(
        record,
        record.topic,
        record.queue_id,
        properties.encode(),
        now_ms=record.store_timestamp_ms,
        store_host=record.store_host,
        prepared_offset=record.prepared_offset,
    )
    return Message(record.topic, record.queue_id, _tags_code(properties), encoded)


def _tags_code(properties: str) -> int:
    return message.tags_code(props.find(properties, props.TAGS) or "")
