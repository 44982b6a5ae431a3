"""Encodes half messages and the records that come of them: pure functions.

The half message of a producer is stored in the half topic, without the transaction bits of its
sysFlag; its properties name the topic it is meant for. A commit stores another record for
consumers, with the same properties and the number of checks, as in RocketMQ.

See also: how half messages begin and end (`half_messages`), when producers are asked
(`check_back`).

Source: docs/development/protocol/transactions-delays-pop.md; TransactionalMessageBridge.java,
EndTransactionProcessor.java.
"""

from collections.abc import Mapping
from typing import Final

from attrs import evolve

from dledger_py.broker.errors import IllegalMessage
from dledger_py.broker.record_copies import copy_record, encode_for_client
from dledger_py.broker.state import names
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.broker.state.transactions import Half
from dledger_py.broker.store.message_reader import ReadableLog, corrupt_record
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import MalformedRecord, Record

HALF_TOPIC: Final = TopicConfig(name=names.HALF_TOPIC, read_queues=1, write_queues=1)
EXPIRED_TOPIC: Final = TopicConfig(name=names.CHECKS_EXHAUSTED_TOPIC, read_queues=1, write_queues=1)

# Properties that the broker sets on a half message; those that the producer set are removed.
OWN: Final = frozenset({props.REAL_TOPIC, props.REAL_QUEUE_ID, props.TRANSACTION_ID})

_IMMUNITY_DIGITS_MAX: Final = 9  # seconds: some thirty years, and a number that is read fast


def claims_half(properties: Mapping[str, str]) -> bool:
    """Whether the properties claim that it is a half message."""
    return properties.get(props.TRANSACTION_PREPARED, "").lower() == "true"


def is_half(properties: Mapping[str, str], *, is_retry: bool) -> bool:
    """Whether to store a message as a half message.

    A retry that a consumer sends back still claims it, but was committed before. **Raises**
    IllegalMessage if the producer group is missing, without which it could never be ended.
    """
    if not claims_half(properties) or is_retry:
        return False
    if props.PRODUCER_GROUP not in properties:
        raise IllegalMessage(
            f"a transactional message needs its producer group, property {props.PRODUCER_GROUP}"
        )
    return True


def added_properties(topic: str, queue_id: int, unique_id: str) -> str:
    """What the broker adds to the properties of a half message."""
    return (
        f"{props.REAL_TOPIC}\x01{topic}\x02{props.REAL_QUEUE_ID}\x01{queue_id}\x02"
        f"{props.TRANSACTION_ID}\x01{unique_id}\x02"
    )


def immunity_ms(properties: Mapping[str, str], timeout_ms: int) -> int:
    """For how long after it was stored a half message is not checked."""
    text = properties.get(props.CHECK_IMMUNITY_TIME_S, "")
    if not (text.isascii() and text.isdecimal() and len(text) <= _IMMUNITY_DIGITS_MAX):
        return timeout_ms
    return max(timeout_ms, int(text) * 1000)


def read_half(log: ReadableLog, position: int, half: Half, *, nowait: bool = False) -> Record:
    """The record of a pending half message. **Blocks** unless `nowait`, which raises
    `BlockingIOError` instead. **Raises** `Reopen` if the record is corrupt."""
    data = log.read_bytes(position, half.size, nowait=nowait)
    if not records.is_intact(memoryview(data), 0, half.size):
        raise corrupt_record(position)
    try:
        return records.decode_record(data)
    except MalformedRecord as error:
        raise corrupt_record(position) from error


def real_queue(properties: Mapping[str, str]) -> tuple[str, int]:
    """The topic and queue that a half message is meant for."""
    return properties[props.REAL_TOPIC], int(properties[props.REAL_QUEUE_ID])


def expired_message(record: Record, half: Half, now_ms: int, store_host: bytes) -> Message:
    """The copy that is stored of an expired half message."""
    tag = record.property(props.TAGS)
    properties = with_checks(record.properties, half)
    kept = copy_record(
        record, EXPIRED_TOPIC.name, 0, properties.encode(), now_ms=now_ms, store_host=store_host
    )
    return EXPIRED_TOPIC.name, 0, records.tags_code(tag) if tag else 0, kept


def with_checks(text: str, half: Half) -> str:
    """The properties of a half message with the number of its checks, if there were any."""
    if not half.checks:
        return text
    longer = props.append(text, props.TRANSACTION_CHECK_TIMES, str(half.checks))
    return longer if len(longer.encode()) <= props.PROPERTIES_SIZE_MAX else text


def check_body(record: Record, position: int, half: Half) -> bytes:
    """The half message as a check shows it to its producer: with its own topic and queue."""
    topic, queue_id = real_queue(props.decode(record.properties))
    shown = evolve(
        record,
        topic=topic,
        queue_id=queue_id,
        properties=with_checks(record.properties, half),
        prepared_offset=0,
        queue_offset=half.queue_offset,
        physical_offset=position,
    )
    return encode_for_client(shown)
