"""Encodes half messages and the records derived from them.

A producer's half message is stored in the half topic. The transaction bits in its sysFlag are
cleared, and its destination topic is recorded in its properties. As in RocketMQ, a commit stores a
second record for consumers. That record has the same properties, plus the number of checks.

See also: `half_messages` proposes the verdicts, and `check_back` decides when to query producers.

Source: docs/internals/protocol/transactions-delays-pop.md; TransactionalMessageBridge.java,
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
from dledger_py.broker.state.transactions import PendingHalfMessage
from dledger_py.broker.store.message_reader import ReadableLog, corrupt_record
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import message as records
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import MalformedRecord, Record

HALF_TOPIC: Final = TopicConfig(name=names.HALF_TOPIC, read_queues=1, write_queues=1)
EXPIRED_TOPIC: Final = TopicConfig(name=names.CHECKS_EXHAUSTED_TOPIC, read_queues=1, write_queues=1)

# The broker sets these properties on a half message, replacing any values from the producer.
BROKER_PROPERTIES: Final = frozenset({props.REAL_TOPIC, props.REAL_QUEUE_ID, props.TRANSACTION_ID})

_IMMUNITY_DIGITS_MAX: Final = 9  # Enough for about thirty years, and fast to parse.


def is_marked_as_half(properties: Mapping[str, str]) -> bool:
    """Check whether the properties mark the message as a half message."""
    return properties.get(props.TRANSACTION_PREPARED, "").lower() == "true"


def is_half(properties: Mapping[str, str], *, is_retry: bool) -> bool:
    """Check whether a message should be stored as a half message.

    A retry that a consumer sends back is still marked as a half message, but it has already been
    committed.

    **Raises** `IllegalMessage` if the producer group is missing, because such a transaction could
    never be resolved.
    """
    if not is_marked_as_half(properties) or is_retry:
        return False
    if props.PRODUCER_GROUP not in properties:
        raise IllegalMessage(
            f"transactional message is missing the producer group (property {props.PRODUCER_GROUP})"
        )
    return True


def without_inherited_transaction(request: SendMessage) -> SendMessage:
    """Remove the marks of an earlier transaction from a message that an application forwards.

    Its sender would never commit it. Only a message that was stored before has a transaction id,
    and a producer that uses it for a new transaction sets the sysFlag and names its own group.
    """
    if props.TRANSACTION_ID not in request.properties or names.is_retry_topic(request.topic):
        return request
    properties = props.decode(request.properties)
    is_own = properties.pop(props.PRODUCER_GROUP, None) == request.producer_group
    is_new = is_own and request.sys_flag & records.TRANSACTION_PREPARED
    if is_new or props.TRANSACTION_ID not in properties or not is_marked_as_half(properties):
        return request
    del properties[props.TRANSACTION_PREPARED]
    sys_flag = request.sys_flag & ~records.TRANSACTION_MASK
    return evolve(request, properties=props.encode(properties), sys_flag=sys_flag)


def added_properties(topic: str, queue_id: int, unique_id: str) -> str:
    """Return the encoded properties that the broker adds to a half message."""
    return (
        f"{props.REAL_TOPIC}\x01{topic}\x02{props.REAL_QUEUE_ID}\x01{queue_id}\x02"
        f"{props.TRANSACTION_ID}\x01{unique_id}\x02"
    )


def immunity_ms(properties: Mapping[str, str], timeout_ms: int) -> int:
    """Return the delay in ms between storing a half message and its first check."""
    text = properties.get(props.CHECK_IMMUNITY_TIME_S, "")
    if not (text.isascii() and text.isdecimal() and len(text) <= _IMMUNITY_DIGITS_MAX):
        return timeout_ms
    return max(timeout_ms, int(text) * 1000)


def read_half(
    log: ReadableLog, position: int, half: PendingHalfMessage, *, nowait: bool = False
) -> Record:
    """Read the record of a pending half message.

    This function blocks unless `nowait` is set.

    **Raises** `BlockingIOError` if `nowait` is set and the read would block, or `Reopen` if the
    record is corrupt.
    """
    data = log.read_bytes(position, half.size, nowait=nowait)
    if not records.is_intact(memoryview(data), 0, half.size):
        raise corrupt_record(position)
    try:
        return records.decode_record(data)
    except MalformedRecord as error:
        raise corrupt_record(position) from error


def destination_queue(properties: Mapping[str, str]) -> tuple[str, int]:
    """Return the destination topic and queue id of a half message."""
    return properties[props.REAL_TOPIC], int(properties[props.REAL_QUEUE_ID])


def expired_message(
    record: Record, half: PendingHalfMessage, now_ms: int, store_host: bytes
) -> Message:
    """Return the copy to store for an expired half message."""
    tag = record.property(props.TAGS)
    properties = with_check_count(record.properties, half)
    copy = copy_record(
        record, EXPIRED_TOPIC.name, 0, properties.encode(), now_ms=now_ms, store_host=store_host
    )
    return Message(EXPIRED_TOPIC.name, 0, records.tags_code(tag) if tag else 0, copy)


def with_check_count(text: str, half: PendingHalfMessage) -> str:
    """Return a half message's properties, plus its check count if the count is nonzero."""
    if not half.checks:
        return text
    new_text = props.append(text, props.TRANSACTION_CHECK_TIMES, str(half.checks))
    return new_text if len(new_text.encode()) <= props.PROPERTIES_SIZE_MAX else text


def check_body(record: Record, position: int, half: PendingHalfMessage) -> bytes:
    """Encode the body of a check request: the half message with its destination topic and queue."""
    topic, queue_id = destination_queue(props.decode(record.properties))
    check_record = evolve(
        record,
        topic=topic,
        queue_id=queue_id,
        properties=with_check_count(record.properties, half),
        prepared_offset=0,
        queue_offset=half.queue_offset,
        physical_offset=position,
    )
    return encode_for_client(check_record)
