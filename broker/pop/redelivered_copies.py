"""Decides where a popped message goes after its delivery has ended without an acknowledgement.

| The delivery | Counts as an attempt | The copy goes to |
|---|---|---|
| expired or failed | yes | the retry topic, or the dead letters after the last attempt |
| was released | no | the retry topic |
| ended with the consumer's death | only if the message was alone | as above (see `suspects`) |

See also: `retry_queues` lists the queues of the retry topic, and `redelivery` stores the copies.
"""

from typing import Final

from attrs import define, evolve, field, frozen

from dledger_py.broker.consume.retry_messages import dead_letter_properties, retry_message
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.delay.lanes import timer_lane
from dledger_py.broker.original_topics import retried_topic
from dledger_py.broker.pop.death_counts import alone_deaths
from dledger_py.broker.pop.retry_queues import FIRST_PRIORITY, ORDINARY, SUSPECTS, retry_queue_count
from dledger_py.broker.produce.message_types import PRIORITY, topic_type
from dledger_py.broker.record_copies import DELAY_PROPERTIES
from dledger_py.broker.state import names
from dledger_py.broker.state.feature_level import POP_FAILURES
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.put_messages import Message
from dledger_py.broker.state.timer_wheel import queue_for_time
from dledger_py.broker.state.topics import pop_retry_topic
from dledger_py.remoting.commands.pop import SUSPECT_DEATHS, parse_deaths
from dledger_py.remoting.consumed_topics import failed_pops
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

DEATH_REASON: Final = "its consumer died while handling it"


@frozen(kw_only=True)
class Delivery:
    """Describes how the last delivery of a message ended."""

    pop_ms: int
    until_ms: int
    """When the message may be delivered again."""
    was_attempted: bool
    has_failed: bool
    """Whether the consumer reported a failure."""
    was_interrupted: bool
    """Whether the consumer's connection closed."""
    error: str = ""
    """The reason that the consumer gave."""


@define(eq=False)
class RedeliveredCopies:
    """Creates the copies of messages that one consumer group has popped from one queue."""

    broker: BrokerContext
    group_queue: GroupQueue
    queue_counts: dict[str, int] = field(factory=dict, init=False)
    """The number of queues that each destination topic needs."""
    dead_letters: int = field(default=0, init=False)
    original_topic: str = field(init=False)
    _retry_topic: str = field(init=False)
    _has_queues: bool = field(init=False)
    """Whether the retry topic may have queues for suspects and priorities."""

    def __attrs_post_init__(self) -> None:
        (group, topic, _queue_id), level = self.group_queue, self.broker.state.feature_level
        self.original_topic = self._retry_topic = names.popped_topic(group, topic)
        self._has_queues = False
        if not names.is_retry_topic(self.original_topic):  # A group can pop one directly.
            self._retry_topic = pop_retry_topic(group, self.original_topic, level).name
            self._has_queues = level.has(POP_FAILURES)

    def copy(self, record: Record, delivery: Delivery) -> Message:
        """Return the retry or the dead letter that replaces the message."""
        group, topic, _queue_id = self.group_queue
        property_map = props.decode(record.properties)
        property_map.setdefault(props.FIRST_POP_TIME, str(delivery.pop_ms))
        property_map[props.RETRY_TOPIC] = retried_topic(record)
        property_map.setdefault(props.ORIGIN_MESSAGE_ID, record.offset_message_id)
        if delivery.has_failed or delivery.error:
            property_map[props.LAST_ERROR] = delivery.error
        deaths = parse_deaths(property_map.pop(props.CONSUMER_DEATHS, None))
        if delivery.has_failed or topic != self._retry_topic:
            deaths = 0
        counts = delivery.was_attempted
        if delivery.was_interrupted and self._has_queues:
            counts, deaths = deaths >= alone_deaths(self.broker.state.feature_level), deaths + 1
        settings = self.broker.state.groups.get(group) or GroupConfig(name=group)
        failures = failed_pops(record)  # The copy increments the count.
        record = evolve(record, reconsume_times=failures if counts else failures - 1)
        if counts and failures >= settings.retry_max_times:
            return self._dead_letter(record, property_map, delivery)
        if deaths:
            property_map[props.CONSUMER_DEATHS] = str(deaths)
        queue_id = SUSPECTS if deaths >= SUSPECT_DEATHS else self._queue_id(property_map)
        return self._retry(record, property_map, queue_id, delivery.until_ms)

    def _queue_id(self, property_map: dict[str, str]) -> int:
        """Return the retry queue of a message that is not a suspect."""
        state, (group, topic, queue_id) = self.broker.state, self.group_queue
        config = state.topics.get(self.original_topic)
        if not self._has_queues or config is None or topic_type(config) != PRIORITY:
            return ORDINARY
        if not state.groups.options(group).retries_keep_priority:
            return ORDINARY
        priority: int | None = queue_id
        if topic != self.original_topic:
            stated_priority = _number(property_map.get(props.PRIORITY, ""))
            priority = queue_id - FIRST_PRIORITY if queue_id >= FIRST_PRIORITY else stated_priority
        if priority is None:
            return ORDINARY
        return min(FIRST_PRIORITY + priority, retry_queue_count(config) - 1)

    def _retry(
        self, record: Record, property_map: dict[str, str], queue_id: int, due_ms: int
    ) -> Message:
        topic, now_ms, delay_queue = self._retry_topic, self.broker.now_ms(), None
        self.queue_counts[topic] = max(self.queue_counts.get(topic, 0), queue_id + 1)
        if due_ms > now_ms:
            _remove_delay(property_map)
            property_map[props.TIMER_OUT_MS] = str(due_ms)
            delay_queue = queue_for_time(due_ms, now_ms, timer_lane(self.broker.state, topic))
        return retry_message(self.broker, record, (topic, queue_id), property_map, delay_queue)

    def _dead_letter(
        self, record: Record, property_map: dict[str, str], delivery: Delivery
    ) -> Message:
        topic = names.dead_letter_topic_name(self.group_queue[0])
        self.queue_counts[topic] = 1
        self.dead_letters += 1
        _remove_delay(property_map)
        reason = DEATH_REASON if delivery.was_interrupted else delivery.error
        property_map |= dead_letter_properties(reason)
        property_map.setdefault(props.REAL_TOPIC, record.topic)
        property_map.setdefault(props.REAL_QUEUE_ID, str(record.queue_id))
        return retry_message(self.broker, record, (topic, 0), property_map, None)


def _remove_delay(property_map: dict[str, str]) -> None:
    for name in DELAY_PROPERTIES:
        property_map.pop(name, None)
    property_map[props.DELAY] = "0"


def _number(text: str) -> int | None:
    """Parse a property that a producer may have set to any text."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 10 else None
