"""Converts stored records back to the messages that their producers sent."""

from typing import Final, Literal

from dledger_py.broker.delay.requested_delays import parse_delay_level
from dledger_py.broker.produce import half_records
from dledger_py.broker.produce.message_encoding import STRIPPED_PROPERTIES
from dledger_py.broker.produce.message_identity import STAGING_TOPICS
from dledger_py.broker.record_copies import DELAY_PROPERTIES
from dledger_py.broker.state import names
from dledger_py.broker.state.tables import Tables
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.remoting.commands.site_exports import ExportedMessage
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import (
    COMPRESSED,
    COMPRESSION_TYPE_MASK,
    Record,
)

_BROKER_PROPERTIES: Final = (
    STRIPPED_PROPERTIES | half_records.BROKER_PROPERTIES | {props.TRANSACTION_CHECK_TIMES}
)


def as_sent(
    broker_name: str, record: Record, code: int, position: int, *, may_be_copy: bool = False
) -> tuple[str, ExportedMessage]:
    """Undo the broker's changes to a message, and return it with the key that withdraws it.

    `may_be_copy` means that the record may be the delivered copy of a delayed message.
    """
    stored = props.decode(record.properties)
    properties = {name: value for name, value in stored.items() if name not in _BROKER_PROPERTIES}
    topic, queue_id, key = record.topic, record.queue_id, ""
    if topic in STAGING_TOPICS:
        topic, queue_id = half_records.destination_queue(stored)
    elif may_be_copy:
        code = record.store_timestamp_ms
    was_delayed = props.TIMER_OUT_MS in stored or parse_delay_level(stored) > 0
    is_delivered = may_be_copy and was_delayed and record.topic == stored.get(props.REAL_TOPIC)
    if record.topic in DELAY_TOPICS or is_delivered:
        due_ms = int(stored.get(props.TIMER_OUT_MS, code))  # A delay level's code is its due time.
        for name in (props.DELAY, *DELAY_PROPERTIES):
            properties.pop(name, None)
        properties[props.TIMER_DELIVER_MS] = str(due_ms)
        key = timer_key(topic, stored.get(props.UNIQ_KEY, ""), due_ms)
    transaction: Literal["committed", "undecided"] | None = None
    if record.topic == names.HALF_TOPIC:
        transaction, key = "undecided", str(position)
    elif half_records.is_marked_as_half(stored):
        transaction = "committed"
    return key, ExportedMessage(
        broker_name=broker_name,
        topic=topic,
        queue_id=queue_id,
        born_timestamp=record.born_timestamp_ms,
        flag=record.flag,
        sys_flag=record.sys_flag & (COMPRESSED | COMPRESSION_TYPE_MASK),
        transaction=transaction,
        properties=properties,
        body=record.body,
    )


def is_recalled(state: Tables, message: ExportedMessage) -> bool:
    """Check whether a delayed message is among the recalls that a broker group remembers."""
    unique_id = message.properties.get(props.UNIQ_KEY, "")
    due = message.properties.get(props.TIMER_DELIVER_MS, "")
    return due.isdecimal() and state.moves.recalled(message.topic, unique_id, int(due))


def timer_key(topic: str, unique_id: str, due_ms: int) -> str:
    """Return the key with which a recall withdraws a delayed message."""
    return f"{topic} {unique_id} {due_ms}"


def is_application_topic(topic: str, cluster: str) -> bool:
    """Check whether the messages of a topic are exported."""
    return names.producers_may_send(topic) and not (
        names.is_retry_topic(topic)
        or names.is_dead_letter_topic(topic)
        or topic in (names.TRACE_TOPIC, names.reply_topic_name(cluster))
    )
