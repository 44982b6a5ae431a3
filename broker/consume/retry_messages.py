"""Encodes the copy of a failed message, for send-backs and for popped messages."""

from attrs import evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.delayed_records import delayed_record_content
from dledger_py.broker.original_topics import origin_digest
from dledger_py.broker.record_copies import copy_for_retry, fit_stored_properties
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.timer_wheel import DelayQueue
from dledger_py.remoting.consumed_topics import set_consumed_topic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record, tags_code


def dead_letter_properties(reason: str = "", traceback: str = "") -> dict[str, str]:
    """Return the properties that describe a dead letter's last failure.

    An empty value is not encoded, so it removes the description of an earlier failure.
    """
    return {
        props.DEAD_LETTER_REASON: props.clean_reason(reason),
        props.DEAD_LETTER_TRACEBACK: props.clean_traceback(traceback),
        props.LAST_ERROR: "",
    }


def retry_message(
    broker: BrokerContext,
    record: Record,
    queue: tuple[str, int],
    property_map: dict[str, str],
    delay_queue: DelayQueue | None,
) -> Message:
    """Return a retry or dead letter for `queue`, which first waits in `delay_queue` if given."""
    set_consumed_topic(property_map, record.topic)
    tag = property_map.get(props.TAGS)
    code, content = tags_code(tag) if tag else 0, None
    if delay_queue is not None:
        property_map[props.REAL_TOPIC], property_map[props.REAL_QUEUE_ID] = queue[0], str(queue[1])
        content = delayed_record_content(property_map, record.body, broker.state.feature_level)
    if delay_queue is not None and content is not None:
        queue, code = (delay_queue.topic, delay_queue.queue_id), delay_queue.due_ms
        properties, record = content.properties, evolve(record, body=content.body)
    else:  # It is better to retry without the delay than to lose the retry.
        properties = fit_stored_properties(property_map)
    copy = copy_for_retry(
        record,
        *queue,
        properties,
        now_ms=broker.now_ms(),
        store_host=broker.store_host,
        origin_digest=origin_digest(record),
    )
    return Message(*queue, code, copy)
