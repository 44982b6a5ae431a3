"""Converts stored records to gRPC messages. Source: RocketMQ's GrpcConverter.java."""

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp

from dledger_py import native
from dledger_py.proxy.proto import definition_pb2 as pb
from dledger_py.proxy.proto import service_pb2 as rpc
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.compression import CompressionError, compression_of, decompress
from dledger_py.remoting.wire.message import (
    COMPRESSED,
    SYS_FLAG_AT,
    Record,
    decode_record,
    unpack_host,
)

BORN_HOST: Final = props.GRPC_BORN_HOST
TRACE_CONTEXT: Final = "TRACE_CONTEXT"

_RESERVED_NAMES: Final = """
    1ST_POP_TIME ARRIVE_TIME BORN_TIMESTAMP BUYER_ID CLUSTER CONSUME_START_TIME CORRECTION_FLAG
    CORRELATION_ID DELAY DLQ_ORIGIN_MESSAGE_ID DLQ_ORIGIN_TOPIC DUP_INFO EXTEND_UNIQ_INFO
    INNER_MULTI_QUEUE_OFFSET INSTANCE_ID KEYS MAX_OFFSET MAX_RECONSUME_TIMES MIN_OFFSET MQ2_FLAG
    MSG_REGION MSG_TYPE ORIGIN_MESSAGE_ID PGROUP POP_CK POP_CK_OFFSET PUSH_REPLY_TIME REAL_QID
    REAL_TOPIC RECONSUME_TIME REPLY_TO_CLIENT RETRY_TOPIC TAGS TIMER_DELAY_LEVEL TIMER_DELAY_MS
    TIMER_DELAY_SEC TIMER_DELIVER_MS TIMER_DEL_UNIQKEY TIMER_DEQUEUE_MS TIMER_ENQUEUE_MS
    TIMER_OUT_MS TIMER_ROLL_TIMES TRACE_ON TRANSFER_FLAG TRAN_MSG TRAN_PREPARED_QUEUE_OFFSET TTL
    UNIQ_KEY WAIT __CRC32#
"""
RESERVED: Final = frozenset({*_RESERVED_NAMES.split(), BORN_HOST, props.PRIORITY, props.LITE_TOPIC})
"""The system properties, which clients can neither set nor see as user properties."""

_HIDDEN: Final = RESERVED | {props.MULTI_DISPATCH}  # Brokers add this one to lite messages.
_DELAYS: Final = (props.DELAY, props.TIMER_DELIVER_MS, props.TIMER_DELAY_SEC, props.TIMER_DELAY_MS)
_TIME_MS_MAX: Final = 253_402_300_799_999  # Clients fail on a Timestamp after the year 9999.

DECOMPRESSED_BYTES_MAX: Final = 4 * 1024 * 1024
"""The largest body that the proxy decompresses. Producers apply this limit before compressing."""

_FORMAT_BYTE: Final = slice(SYS_FLAG_AT + 2, SYS_FLAG_AT + 3)
_LZ4_OR_ZSTD: Final = (b"\x01", b"\x02")
"""The values of a record's `_FORMAT_BYTE` for which the compiled code is not used."""

_UNCOMMON: Final = (
    *_DELAYS,
    props.TIMER_OUT_MS,
    props.TRANSACTION_PREPARED,
    props.PRIORITY,
    props.LITE_TOPIC,
    "DLQ_ORIGIN_TOPIC",
)
"""The properties that affect the conversion, but that the compiled code does not interpret."""

_SPECIAL_PROPERTIES: Final = {name.encode(): name in _UNCOMMON for name in (*_HIDDEN, *_UNCOMMON)}


def encode_received_message(
    record: bytes,
    topic: str,
    receipt_handle: str,
    earlier_pops: int | None,
    lite_offset: int | None = None,
) -> bytes:
    """Convert an encoded record to a serialised `ReceiveMessageResponse`.

    If `earlier_pops` is not None, it replaces the record's retry count. `lite_offset` replaces the
    record's queue offset.

    **Raises** MalformedRecord if the record is invalid.
    """
    attempt = 0 if earlier_pops is None else earlier_pops + 1
    if native.compiled and lite_offset is None and record[_FORMAT_BYTE] not in _LZ4_OR_ZSTD:
        response = native.compiled.encode_received_message(
            record, topic, receipt_handle, attempt, _SPECIAL_PROPERTIES, _md5
        )
        if response is not None:
            return response
    message = to_grpc_message(decode_record(record))
    message.topic.name = topic
    system = message.system_properties
    system.receipt_handle = receipt_handle
    if lite_offset is not None:
        system.queue_offset = lite_offset
    if attempt:
        system.delivery_attempt = attempt
    return rpc.ReceiveMessageResponse(message=message).SerializeToString()


def to_grpc_message(record: Record) -> pb.Message:
    """Convert a record to a gRPC message without a receipt handle."""
    properties = props.decode(record.properties)
    get = properties.get
    body, is_compressed = _readable_body(record)
    message = pb.Message(body=body)
    message.topic.name = record.topic
    for key in properties.keys() - _HIDDEN:
        message.user_properties[key] = properties[key]
    system = message.system_properties
    system.message_id = get(props.UNIQ_KEY) or record.offset_message_id
    system.message_type = getattr(pb, type_of(properties))
    system.body_digest.type = pb.MD5
    system.body_digest.checksum = _md5(body).hex().upper()
    system.body_encoding = pb.GZIP if is_compressed else pb.IDENTITY
    system.born_host = get(BORN_HOST) or _host(record.born_host)[0]
    system.store_host = "{}:{}".format(*_host(record.store_host))
    _set_time(system.born_timestamp, record.born_timestamp_ms)
    _set_time(system.store_timestamp, record.store_timestamp_ms)
    system.queue_id = record.queue_id
    system.queue_offset = record.queue_offset
    system.delivery_attempt = record.next_reconsume_times
    _set_optional(system, properties)
    return message


def _readable_body(record: Record) -> tuple[bytes, bool]:
    """Return the body for a gRPC client, and whether it is still compressed.

    The protocol has no encoding for LZ4 or Zstandard, so these bodies are decompressed. If that is
    not possible, they are passed on unchanged, because dropping them would lose the message.
    """
    if compression_of(record.sys_flag) in ("lz4", "zstd"):
        with suppress(CompressionError):
            return decompress(record.body, record.sys_flag, DECOMPRESSED_BYTES_MAX), False
    return record.body, bool(record.sys_flag & COMPRESSED)


def type_of(properties: Mapping[str, str]) -> str:
    """Return the name of the message type that the properties imply."""
    if properties.get(props.TRANSACTION_PREPARED) == "true":
        return "TRANSACTION"
    if not properties.keys().isdisjoint(_DELAYS):
        return "DELAY"
    if props.SHARDING_KEY in properties:
        return "FIFO"
    if props.PRIORITY in properties:
        return "PRIORITY"
    return "LITE" if props.LITE_TOPIC in properties else "NORMAL"


def _set_optional(system: pb.SystemProperties, properties: Mapping[str, str]) -> None:
    get = properties.get
    if tag := get(props.TAGS):
        system.tag = tag
    if keys := get(props.KEYS):
        system.keys.extend(filter(None, keys.split(props.KEY_SEPARATOR)))
    if group := get(props.SHARDING_KEY):
        system.message_group = group
    if lite_topic := get(props.LITE_TOPIC):
        system.lite_topic = lite_topic
    if trace := get(TRACE_CONTEXT):
        system.trace_context = trace
    if (due_ms := get(props.TIMER_DELIVER_MS) or get(props.TIMER_OUT_MS)) and _is_number(due_ms):
        _set_time(system.delivery_timestamp, int(due_ms))
    if (priority := get(props.PRIORITY)) and _is_number(priority):
        system.priority = min(int(priority), 2**31 - 1)
    if (topic := get("DLQ_ORIGIN_TOPIC")) and (origin := get("DLQ_ORIGIN_MESSAGE_ID")):
        system.dead_letter_queue.topic = topic
        system.dead_letter_queue.message_id = origin


def _md5(body: bytes) -> bytes:
    return hashlib.md5(body, usedforsecurity=False).digest()


def _is_number(text: str) -> bool:
    return text.isdecimal() and len(text) <= 18


def _set_time(timestamp: Timestamp, time_ms: int) -> None:
    timestamp.seconds, timestamp.nanos = divmod(min(max(time_ms, 0), _TIME_MS_MAX) * 10**6, 10**9)


_host: Final = lru_cache(maxsize=1024)(unpack_host)
