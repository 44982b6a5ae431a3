"""Copies stored messages to other queues.

When a message is retried, becomes due after a delay, or is committed in a transaction, its content
is copied into a new record.

Invariant: every stored message can be copied. If there is not enough room for all properties, some
of the properties added by brokers are dropped. The producer's properties are always kept.
"""

from collections.abc import Collection, Mapping
from typing import Final

from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, encode_record

DELAY_PROPERTIES: Final = (
    props.TIMER_OUT_MS,
    props.TIMER_ENQUEUE_MS,
    props.TIMER_DEQUEUE_MS,
    props.TIMER_DELAY_SEC,
    props.TIMER_DELAY_MS,
    props.TIMER_DELIVER_MS,
)
"""The properties that describe an earlier delay. A retry or dead letter must not inherit them."""

_BOOKKEEPING_PROPERTIES: Final = (
    props.UNIQ_KEY,
    props.RETRY_TOPIC,
    props.CONSUMED_TOPIC,
    props.CONSUMER_DEATHS,
    props.ATTEMPTS_MAX,
    props.CLUSTER,
    props.FIRST_POP_TIME,
    props.MSG_REGION,
    props.ORIGIN_MESSAGE_ID,
    props.REAL_TOPIC,
    props.REAL_QUEUE_ID,
    props.TRANSACTION_ID,
    props.TRANSACTION_CHECK_TIMES,
    props.TIMER_OUT_MS,
    props.TIMER_ENQUEUE_MS,
    props.TIMER_DEQUEUE_MS,
    props.DELAY,
    props.RECONSUME_TIME,
    props.MAX_RECONSUME_TIMES,
    props.WAIT,
    props.TRACE_ON,
    props.MIN_OFFSET,
    props.MAX_OFFSET,
    props.CONSUME_START_TIME,
    props.POP_CK,
    props.DEAD_LETTER_REASON,
    props.LAST_ERROR,
    props.DEAD_LETTER_TRACEBACK,
)
"""The properties that brokers and client libraries add to a message, in order of importance.

The unique id comes first, so a copy always keeps it.
"""


def fit_properties(properties: Mapping[str, str], required: Collection[str] = ()) -> bytes | None:
    """Encode the properties, keeping as many bookkeeping properties as fit in a record.

    Return None if the producer's properties and the `required` ones do not fit.
    """
    encoded_properties = props.encode(properties).encode()
    if len(encoded_properties) <= props.PROPERTIES_SIZE_MAX:
        return encoded_properties
    sizes = {
        key: len(props.encode({key: properties[key]}).encode())
        for key in _BOOKKEEPING_PROPERTIES
        if key in properties and key not in required
    }
    # The last separator is optional, and may be missing if the message was sent in a batch.
    free_bytes = props.PROPERTIES_SIZE_MAX + 1 - len(encoded_properties) + sum(sizes.values())
    if free_bytes < 0:
        return None
    kept_properties = dict(properties)
    for key, size in sizes.items():
        if size <= free_bytes:
            free_bytes -= size
        else:
            del kept_properties[key]
    return props.encode(kept_properties).encode()[: props.PROPERTIES_SIZE_MAX]


def fit_stored_properties(properties: Mapping[str, str]) -> bytes:
    """Encode a stored message's properties with `fit_properties`, which always succeeds here."""
    encoded_properties = fit_properties(properties)
    assert (
        encoded_properties is not None
    )  # The producer's properties fit, because they were stored before.
    return encoded_properties


def copy_record(
    record: Record,
    topic: str,
    queue_id: int,
    properties: bytes,
    *,
    now_ms: int,
    store_host: bytes,
    sys_flag: int | None = None,
    reconsume_times: int | None = None,
    prepared_offset: int = 0,
) -> bytes:
    """Encode a copy of a record for another queue.

    The offsets are filled in when the copy is stored. Arguments that are None default to the values
    in the original record.
    """
    return encode_record(
        queue_id=queue_id,
        flag=record.flag,
        sys_flag=record.sys_flag if sys_flag is None else sys_flag,
        born_timestamp_ms=record.born_timestamp_ms,
        born_host=record.born_host,
        store_timestamp_ms=now_ms,
        store_host=store_host,
        reconsume_times=record.reconsume_times if reconsume_times is None else reconsume_times,
        prepared_offset=prepared_offset,
        body=record.body,
        topic=topic,
        properties=properties,
    )


def encode_for_client(record: Record) -> bytes:
    """Encode a record that was modified for a response, keeping its original offsets."""
    return encode_record(
        queue_id=record.queue_id,
        flag=record.flag,
        sys_flag=record.sys_flag,
        born_timestamp_ms=record.born_timestamp_ms,
        born_host=record.born_host,
        store_timestamp_ms=record.store_timestamp_ms,
        store_host=record.store_host,
        reconsume_times=record.reconsume_times,
        prepared_offset=record.prepared_offset,
        body=record.body,
        topic=record.topic,
        properties=record.properties.encode(),
        queue_offset=record.queue_offset,
        physical_offset=record.physical_offset,
    )
