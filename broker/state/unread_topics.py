"""Records the exceptions to the rule that a topic without a reader keeps its messages.

Invariant: A topic without a row keeps every message until it has a reader. Removing a row is
therefore always safe, and an upgraded broker group starts with none. Only existing topics have one.

See also: `readers.first_unread_offsets` reads the table, and `commands.unread_topics` changes it.
"""

from collections.abc import Mapping
from typing import NamedTuple

from attrs import define, field


class UnreadTopicRow(NamedTuple):
    """What a snapshot stores about one topic. `UnreadTopics` describes the fields."""

    topic: str
    is_broadcast: bool
    released: tuple[tuple[int, int], ...]


@define
class UnreadTopics:
    """The messages that do not wait for a first reader."""

    broadcast: set[str] = field(factory=set)
    """The topics that are read by consumers that keep their own offsets."""
    released: dict[str, Mapping[int, int]] = field(factory=dict)
    """The ends of a topic's queues at the time when an operator removed its last reader."""

    def drop_topic(self, topic: str) -> None:
        """Forget a deleted topic."""
        self.broadcast.discard(topic)
        self.released.pop(topic, None)

    def rows(self) -> list[UnreadTopicRow]:
        """Return all rows, sorted."""
        return [
            UnreadTopicRow(
                topic, topic in self.broadcast, tuple(sorted(self.released.get(topic, {}).items()))
            )
            for topic in sorted({*self.broadcast, *self.released})
        ]

    def restore(self, row: UnreadTopicRow) -> None:
        """Add a row of a snapshot."""
        if row.is_broadcast:
            self.broadcast.add(row.topic)
        if row.released:
            self.released[row.topic] = dict(row.released)
