"""Creates the retry or the dead letter of a failed message, for push and pop consumers."""

from attrs import evolve, frozen

from dledger_py.broker.delay.delayed_records import delayed_record_content
from dledger_py.broker.delay.lanes import timer_lane
from dledger_py.broker.original_topics import origin_digest, retried_topic
from dledger_py.broker.record_copies import DELAY_PROPERTIES, copy_record, fit_stored_properties
from dledger_py.broker.state import names
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.timer_wheel import DelayQueue, queue_for_level, queue_for_time
from dledger_py.remoting.consumed_topics import set_consumed_topic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import TRANSACTION_MASK, Record, tags_code


def failed_properties(record: Record) -> dict[str, str]:
    """Return the properties with which a copy starts. They identify the original message."""
    property_map = props.decode(record.properties)
    property_map[props.RETRY_TOPIC] = retried_topic(record)
    property_map.setdefault(props.ORIGIN_MESSAGE_ID, record.offset_message_id)
    property_map.pop(props.CONSUMER_DEATHS, None)
    property_map.pop(props.ATTEMPTS_MAX, None)
    return property_map


@frozen
class RetryEncoder:
    """Encodes the copies of one moment. Each counts one more attempt than its record."""

    state: ReplicatedState
    now_ms: int
    store_host: bytes

    def dead_letter(
        self,
        record: Record,
        property_map: dict[str, str],
        group: str,
        reason: str,
        traceback: str = "",
    ) -> Message:
        """Return the dead letter of a consumer group."""
        _set_delay_level(property_map, 0)
        # An empty value is not encoded, so it removes the description of an earlier failure.
        property_map[props.DEAD_LETTER_REASON] = props.clean_reason(reason)
        property_map[props.DEAD_LETTER_TRACEBACK] = props.clean_traceback(traceback)
        property_map[props.LAST_ERROR] = ""
        return self._encode(record, property_map, (names.dead_letter_topic_name(group), 0), None)

    def retry(
        self, record: Record, property_map: dict[str, str], queue: tuple[str, int]
    ) -> Message:
        """Return a retry that is stored in `queue` immediately."""
        return self._encode(record, property_map, queue, None)

    def delayed_retry(
        self,
        record: Record,
        property_map: dict[str, str],
        queue: tuple[str, int],
        delay_ms: int,
        *,
        level: int = 0,
    ) -> Message:
        """Return a retry that moves to `queue` after `delay_ms`, or else after a delay `level`.

        For both, 0 means none. The retry's properties state the level even if `delay_ms` applies.
        """
        _set_delay_level(property_map, level)
        now_ms, delay_queue = self.now_ms, None
        if delay_ms:
            property_map[props.TIMER_OUT_MS] = str(now_ms + delay_ms)
            lane = timer_lane(self.state, queue[0])
            delay_queue = queue_for_time(now_ms + delay_ms, now_ms, lane)
        elif level:
            delay_queue = queue_for_level(level, now_ms)
        return self._encode(record, property_map, queue, delay_queue)

    def _encode(
        self,
        record: Record,
        property_map: dict[str, str],
        queue: tuple[str, int],
        delay_queue: DelayQueue | None,
    ) -> Message:
        set_consumed_topic(property_map, record.topic)
        tag = property_map.get(props.TAGS)
        code, content = tags_code(tag) if tag else 0, None
        if delay_queue is not None:
            property_map |= {props.REAL_TOPIC: queue[0], props.REAL_QUEUE_ID: str(queue[1])}
            content = delayed_record_content(property_map, record.body)
        if delay_queue is not None and content is not None:
            queue, code = (delay_queue.topic, delay_queue.queue_id), delay_queue.due_ms
            properties, record = content.properties, evolve(record, body=content.body)
        else:  # It is better to retry without the delay than to lose the retry.
            properties = fit_stored_properties(property_map)
        copy = copy_record(
            record,
            *queue,
            properties,
            now_ms=self.now_ms,
            store_host=self.store_host,
            sys_flag=record.sys_flag & ~TRANSACTION_MASK,
            reconsume_times=record.next_reconsume_times,
            prepared_offset=origin_digest(record),
        )
        return Message(*queue, code, copy)


def _set_delay_level(property_map: dict[str, str], level: int) -> None:
    """Replace the delay that the producer or an earlier retry has set."""
    for name in DELAY_PROPERTIES:
        property_map.pop(name, None)
    property_map[props.DELAY] = str(level)
