"""Records every stored copy of each message. Delays, retries and commits each create a copy."""

from collections import Counter
from collections.abc import Iterable
from typing import Final, NamedTuple

from attrs import define, field

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.state import names
from dledger_py.broker.state.lite_topics import LiteTopics
from dledger_py.broker.state.timer_wheel import DELAY_TOPICS
from dledger_py.client.messages import Message, as_message
from dledger_py.client.queues import Queue
from dledger_py.remoting.commands.lite import lite_queue_name
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_records

READ_BATCH_SIZE: Final = 512
EXPIRED_QUEUE_ID: Final = -1
"""Identifies a lite topic that expired before the journal saw its messages."""
HIDDEN_TOPICS: Final = DELAY_TOPICS | {names.HALF_TOPIC, names.CHECKS_EXHAUSTED_TOPIC}
"""The internal topics that hold messages until they are moved to another topic."""


class LitePosition(NamedTuple):
    """The position of a message in its lite topic."""

    parent: str
    name: str
    queue_id: int
    """Distinguishes the lite topic from an expired one with the same name."""
    offset: int

    @property
    def queue(self) -> tuple[str, int]:
        """The topic and queue id under which the broker tracks pops of the lite topic."""
        return lite_queue_name(self.parent, self.name), self.queue_id


@define(eq=False)
class Journal:
    """All copies that were ever stored, including any that retention has since deleted.

    The journal is updated lazily, when the test advances the clock or makes an assertion.
    """

    copies: list[Message] = field(factory=list, init=False)
    """The copies in log order. Each copy's `queue.topic` is the topic that stores it."""
    lite_positions: dict[str, LitePosition] = field(factory=dict, init=False)
    """The position of each copy that belongs to a lite topic, keyed by `offset_message_id`."""
    lite_offsets: dict[tuple[str, str, int], int] = field(factory=dict, init=False)
    """The last known offset for each consumer group and `LitePosition.queue`.

    The broker deletes these offsets when a lite topic expires.
    """
    _next_offsets: dict[tuple[str, int], int] = field(factory=dict, init=False)
    _index: int = field(default=0, init=False)

    def catch_up(self, broker: BrokerContext) -> None:
        """Add the messages that *broker* has applied since the last call."""
        if broker.ledger.applied_index <= self._index:
            return
        self._index = broker.ledger.applied_index
        records = []
        for key in broker.state.queues.all():
            if (
                key[0] == names.LITE_INDEX
            ):  # It points to messages that are in their parent's queue.
                continue
            offset = max(self._next_offsets.get(key, 0), broker.queues.min_offset(*key))
            while offset < broker.queues.next_offset(*key):
                units = broker.queues.range(*key, offset, READ_BATCH_SIZE)
                count = len(units)
                batch = broker.reader.read(
                    units, range(count), messages_max=count, bytes_max=1 << 62, nowait=False
                )
                records += decode_records(batch.body)
                offset = self._next_offsets[key] = batch.next_offset
        name, known_count = broker.config.broker_name, len(self.copies)
        for record in sorted(records, key=lambda record: record.physical_offset):
            self.copies.append(as_message(record, Queue(record.topic, name, record.queue_id)))
        self._locate_lite_messages(broker.state.lite_topics, self.copies[known_count:])
        self._record_lite_offsets(broker.state.lite_topics)

    def is_stored(self, broker: BrokerContext, copy: Message) -> bool:
        """Check whether *copy* is still stored.

        Retention or an operator may have deleted it, or its lite topic may have expired.
        """
        position = self.lite_positions.get(copy.offset_message_id)
        if position is not None and broker.state.lite_topics.get(*position[:3]) is None:
            return False
        if position is not None and broker.lite_index.range(
            lite_queue_name(*position[:2]), position.queue_id, position.offset, 1
        ):
            return True  # An unfinished lite message outlives its place in the parent's queue.
        key = copy.queue.topic, copy.queue.queue_id
        offset = copy.queue_offset
        return offset in broker.queues.range(*key, offset, 1).offsets

    def _locate_lite_messages(self, lite_topics: LiteTopics, new_copies: list[Message]) -> None:
        """Record the positions of new copies, counting back from the end of each lite topic."""
        later_counts: Counter[tuple[str, str]] = Counter()
        for copy in reversed(new_copies):
            if copy.lite_topic is None or copy.queue.topic not in lite_topics.parents:
                continue
            lite_name = copy.queue.topic, copy.lite_topic
            later_counts[lite_name] += 1
            row = lite_topics.get(*lite_name)
            if row is None or row.next_offset < later_counts[lite_name]:
                position = LitePosition(*lite_name, EXPIRED_QUEUE_ID, 0)
            else:
                offset = row.next_offset - later_counts[lite_name]
                position = LitePosition(*lite_name, row.queue_id, offset)
            self.lite_positions[copy.offset_message_id] = position

    def _record_lite_offsets(self, lite_topics: LiteTopics) -> None:
        for position in {known[:3]: known for known in self.lite_positions.values()}.values():
            if (row := lite_topics.get(*position[:3])) is not None:
                totals = lite_topics.parents[position.parent]
                for group in totals.groups:
                    self.lite_offsets[group, *position.queue] = totals.offset(group, row) or 0


def destination(copy: Message) -> str:
    """Return the topic in which this copy is, or will become, visible to consumers."""
    stored_topic = copy.queue.topic
    return (
        copy.properties.get(props.REAL_TOPIC, "") if stored_topic in HIDDEN_TOPICS else stored_topic
    )


def retry_topics(group: str, topic: str) -> tuple[str, ...]:
    """Return the consumer group's retry topics for pulls and pops.

    The last name in the result is ambiguous, and may also belong to another group.
    """
    return names.retry_topic_name(group), *names.pop_retry_topic_names(group, topic)


def _is_retry_of(group: str, copy: Message, stored_topic: str) -> bool:
    *own_topics, shared_topic = retry_topics(group, copy.topic)
    return stored_topic in own_topics or (
        stored_topic == shared_topic and props.FIRST_POP_TIME in copy.properties
    )


def is_readable_by(group: str, copy: Message) -> bool:
    """Check whether *group* would read this copy if it subscribed to `copy.topic`."""
    return copy.queue.topic == copy.topic or _is_retry_of(group, copy, copy.queue.topic)


def failures(group: str, copies: Iterable[Message]) -> set[tuple[str, int]]:
    """Return `(message_id, reconsume_times)` for each delivery that failed in *group*."""
    dead_letters = names.dead_letter_topic_name(group)
    return {
        (copy.message_id, copy.reconsume_times - 1)
        for copy in copies
        if copy.reconsume_times
        and (destination(copy) == dead_letters or _is_retry_of(group, copy, destination(copy)))
    }
