"""Records which consumer groups have subscribed to which topics.

Invariants: A subscription does not depend on its topic, so it also covers a topic that is created
or re-created later. It is deleted together with the group's offsets, or by an operator. A group
that has an offset in a topic counts as subscribed even if it is not in this table.

See also: `positions` derives a group's position in each queue from this table.
"""

from collections.abc import Mapping
from typing import NamedTuple

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict


class SubscriberRow(NamedTuple):
    """A subscription in a command or a snapshot. `Subscriber` describes the fields."""

    group: str
    topic: str
    since_ms: int
    history_ends: tuple[tuple[int, int], ...] = ()


class Subscriber(NamedTuple):
    """A consumer group's subscription to one topic."""

    since_ms: int
    """When the group subscribed in any broker group, or 0 if that is unknown."""
    history_ends: Mapping[int, int]
    """The offsets before which the group's consumers may skip messages, keyed by queue id."""


@define
class Subscribers:
    """The subscriptions, keyed by consumer group and topic."""

    by_pair: IndexedDict[tuple[str, str], Subscriber] = field(factory=IndexedDict)

    def put(self, row: SubscriberRow) -> None:
        """Store a subscription."""
        self.by_pair[row.group, row.topic] = Subscriber(row.since_ms, dict(row.history_ends))

    def groups_of(self, topic: str) -> list[str]:
        """Return the groups that have subscribed to the topic."""
        return [group for group, _topic in self.by_pair.keys_with(1, topic)]

    def topics_of(self, group: str) -> list[str]:
        """Return the topics to which the group has subscribed. They need not exist."""
        return [topic for _group, topic in self.by_pair.keys_with(0, group)]

    def drop(self, group: str, topic: str) -> None:
        """Remove one subscription, if it exists."""
        self.by_pair.pop((group, topic), None)

    def drop_topic(self, topic: str) -> None:
        """Remove every subscription to a topic."""
        self.by_pair.remove_with(1, topic)

    def drop_group(self, group: str) -> bool:
        """Remove the subscriptions of a group. Return False if it had none."""
        return bool(self.by_pair.remove_with(0, group))

    def rows(self) -> list[SubscriberRow]:
        """Return all rows, sorted."""
        return [
            SubscriberRow(*pair, since_ms, tuple(sorted(history_ends.items())))
            for pair, (since_ms, history_ends) in sorted(self.by_pair.items())
        ]
