"""Determines where a waiting message is going, and reports messages that cannot get there."""

from collections import Counter
from collections.abc import Mapping
from typing import Final

from attrs import define, field

from dledger_py.broker.state import names
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import Record

REVIVE_PREFIX: Final = names.revive_topic_name("")


def integer_property(record: Record, key: str) -> int | None:
    """Return a property as a number, or None if it is not a decimal number that fits in 63 bits."""
    text = record.property(key) or ""
    return int(text) if text.isascii() and text.isdecimal() and len(text) <= 18 else None


def destination_of(record: Record) -> tuple[str, int] | None:
    """Return the topic and queue id that a record is waiting for, or None if they are missing."""
    topic = record.property(props.REAL_TOPIC)
    queue_id = integer_property(record, props.REAL_QUEUE_ID)
    return None if topic is None or queue_id is None else (topic, queue_id)


@define(eq=False)
class Destinations:
    """The topics that pending messages need."""

    _topics: Mapping[str, TopicConfig]
    added_topics: dict[str, TopicConfig] = field(factory=dict, init=False)
    _undeliverable: Counter[str] = field(factory=Counter, init=False)
    _malformed: dict[str, tuple[int, int]] = field(factory=dict, init=False)
    """The number of malformed records in each topic, and the position of the first."""

    def admit(self, topic: str) -> bool:
        """Check whether a pending message can be delivered to a topic, and count it if not."""
        config = self._topics.get(topic) or self.added_topics.get(topic)
        if config is None and names.is_retry_topic(topic) and not names.topic_name_error(topic):
            config = TopicConfig(name=topic, read_queues=1, write_queues=1)
            self.added_topics[topic] = config
        if config is None:
            self._undeliverable[topic] += 1
            return False
        return True

    def malformed(self, record: Record) -> None:
        """Count a record that Apache's broker could not have processed either."""
        count, position = self._malformed.get(record.topic, (0, record.physical_offset))
        self._malformed[record.topic] = count + 1, position

    def notes(self) -> list[str]:
        """Return a sentence for each topic whose messages are left out."""
        return [
            f"Topic {topic!r} was deleted, so the delayed or transactional messages that are "
            f"waiting for it are not imported ({count} in total)."
            for topic, count in sorted(self._undeliverable.items())
        ] + [
            f"Malformed records in {topic} are not imported ({count} in total, the first at log "
            f"position {position})."
            for topic, (count, position) in sorted(self._malformed.items())
        ]
