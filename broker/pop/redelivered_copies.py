"""Decides where a popped message goes after its delivery has ended without an acknowledgement.

| The delivery | Counts as an attempt | The copy goes to |
|---|---|---|
| expired or failed | yes | the retry topic, or the dead letters after the last attempt |
| was released | no | the retry topic |
| ended with the consumer's death | only if the message was alone | as above (see `suspects`) |

See also: `retry_queues` lists the queues of the retry topic, and `redelivery` stores the copies.
"""

from collections.abc import Sequence
from typing import Final

from attrs import define, evolve, field, frozen

from dledger_py.broker.consume.retry_filters import own_retries_filter
from dledger_py.broker.consume.retry_messages import RetryEncoder, failed_properties
from dledger_py.broker.original_topics import with_retried_topic
from dledger_py.broker.pop.retry_queues import FIRST_PRIORITY, ORDINARY, SUSPECTS, retry_queue_count
from dledger_py.broker.produce.message_types import PRIORITY, topic_type
from dledger_py.broker.state import names
from dledger_py.broker.state.failures import Judgement, is_retried, recorded_attempts_max
from dledger_py.broker.state.pops import GroupQueue
from dledger_py.broker.state.put_messages import Message
from dledger_py.remoting.commands.pop import ALONE_DEATHS, SUSPECT_DEATHS, parse_count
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
    was_attempted: bool = True
    has_failed: bool = True
    """Whether the consumer reported a failure."""
    was_interrupted: bool = False
    """Whether the consumer's connection closed."""
    error: str = ""
    """The reason that the consumer gave."""
    traceback: str = ""
    judgement: Judgement | None = None
    """The final judgement of the consumer's report. Without one, the record's attempts decide."""
    earlier_attempts: int = 0
    """The attempts of an ordered message, which its record does not count."""


@define(eq=False)
class RedeliveredCopies:
    """Creates the copies of messages that one consumer group has popped from one queue."""

    encoder: RetryEncoder
    group_queue: GroupQueue
    queue_counts: dict[str, int] = field(factory=dict, init=False)
    """The number of queues that each destination topic needs."""
    dead_letters: int = field(default=0, init=False)
    original_topic: str = field(init=False)
    _retry_topic: str = field(init=False)
    _has_queues: bool = field(init=False)
    """Whether the retry topic may have queues for suspects and priorities."""

    def __attrs_post_init__(self) -> None:
        group, topic, _queue_id = self.group_queue
        self.original_topic = self._retry_topic = names.popped_topic(group, topic)
        self._has_queues = not names.is_retry_topic(self.original_topic)
        if self._has_queues:  # Otherwise, the group has popped a retry topic directly.
            self._retry_topic = names.pop_retry_topic_name(group, self.original_topic)

    def copy_all(self, ended: Sequence[tuple[Record, Delivery]]) -> list[Message]:
        """Return the retries and dead letters that replace the messages."""
        group, topic, _queue_id = self.group_queue
        retry_filter = own_retries_filter(self.encoder.state, group, topic)
        copies = []
        for stored, delivery in ended:
            record = with_retried_topic(stored, self.original_topic)
            # An older release may have popped another group's retry, which that group still gets.
            is_own = retry_filter is None or retry_filter.matches(props.decode(record.properties))
            if is_own and (copy := self._copy(record, delivery)):
                copies.append(copy)
        return copies

    def _copy(self, record: Record, delivery: Delivery) -> Message | None:
        _group, topic, _queue_id = self.group_queue
        property_map = failed_properties(record)
        property_map.setdefault(props.FIRST_POP_TIME, str(delivery.pop_ms))
        deaths = parse_count(record.property(props.CONSUMER_DEATHS))
        if delivery.has_failed or topic != self._retry_topic:
            deaths = 0
        counts = delivery.was_attempted
        if delivery.was_interrupted and self._has_queues:
            counts, deaths = deaths >= ALONE_DEATHS, deaths + 1
        attempts = failed_pops(record) + delivery.earlier_attempts + counts
        record = evolve(record, reconsume_times=attempts - 1)  # The copy increments the count.
        judgement = delivery.judgement or self._judge(record, attempts, counts=counts)
        if judgement.is_dead_letter:
            return self._dead_letter(record, property_map, delivery)
        if delivery.has_failed or delivery.error:
            error = props.clean_reason(delivery.error, props.LAST_ERROR_BYTES_MAX)
            property_map[props.LAST_ERROR] = error
        if judgement.attempts_max is not None:
            property_map[props.ATTEMPTS_MAX] = str(judgement.attempts_max)
        if deaths:
            property_map[props.CONSUMER_DEATHS] = str(deaths)
        queue_id = SUSPECTS if deaths >= SUSPECT_DEATHS else self._queue_id(property_map)
        return self._retry(record, property_map, queue_id, delivery.until_ms)

    def _judge(self, record: Record, attempts: int, *, counts: bool) -> Judgement:
        """Judge a delivery by what the broker has recorded. If it does not count, it is retried."""
        group = self.encoder.state.groups.get_or_default(self.group_queue[0])
        attempts_max = recorded_attempts_max(group, record)
        if counts and not is_retried(group, attempts, attempts_max):
            return Judgement(is_dead_letter=True)
        return Judgement(is_dead_letter=False, attempts_max=attempts_max)

    def _queue_id(self, property_map: dict[str, str]) -> int:
        """Return the retry queue of a message that is not a suspect."""
        state, (group, topic, queue_id) = self.encoder.state, self.group_queue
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
        topic, delay_ms = self._retry_topic, max(0, due_ms - self.encoder.now_ms)
        self.queue_counts[topic] = max(self.queue_counts.get(topic, 0), queue_id + 1)
        if delay_ms == 0:
            return self.encoder.retry(record, property_map, (topic, queue_id))
        return self.encoder.delayed_retry(record, property_map, (topic, queue_id), delay_ms)

    def _dead_letter(
        self, record: Record, property_map: dict[str, str], delivery: Delivery
    ) -> Message | None:
        group = self.group_queue[0]
        topic = names.dead_letter_topic_name(group)
        if topic == self.original_topic:
            return None  # It is a dead letter already, and the group would receive a copy again.
        self.queue_counts[topic] = 1
        self.dead_letters += 1
        reason = DEATH_REASON if delivery.was_interrupted else delivery.error
        property_map.setdefault(props.REAL_TOPIC, record.topic)
        property_map.setdefault(props.REAL_QUEUE_ID, str(record.queue_id))
        return self.encoder.dead_letter(record, property_map, group, reason, delivery.traceback)


def _number(text: str) -> int | None:
    """Parse a property that a producer may have set to any text."""
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 10 else None
