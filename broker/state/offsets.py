"""The committed offset of each consumer group in each queue.

Invariants: The last commit wins even if its offset is lower, because the consumer is the authority
on its own progress. A negative offset means *not set* and removes the stored offset. A queue that
was never consumed has no offset. Offsets are deleted together with their topic.

**Source**: RocketMQ's `ConsumerOffsetManager.java`.
"""

from collections.abc import Mapping
from types import MappingProxyType

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.cbor import Primitives

_NO_OFFSETS: Mapping[int, int] = MappingProxyType({})


@define
class Offsets:
    """The consumer offsets, keyed by group, topic and queue id."""

    _groups: dict[str, dict[str, dict[int, int]]] = field(factory=dict)
    _pairs: IndexedDict[tuple[str, str], None] = field(factory=IndexedDict)
    """Every (group, topic) pair that has offsets."""

    def get(self, group: str, topic: str, queue_id: int) -> int | None:
        """Return the next offset that the group will consume, or None if it is not set."""
        return self.of_topic(group, topic).get(queue_id)

    def of_topic(self, group: str, topic: str) -> Mapping[int, int]:
        """Return the group's offsets in a topic, keyed by queue id.

        The result is a live view. Copy it if you need to keep it.
        """
        return self._groups.get(group, {}).get(topic, _NO_OFFSETS)

    def topics_of(self, group: str) -> tuple[str, ...]:
        """Return the topics in which the group has offsets."""
        return tuple(self._groups.get(group, ()))

    def groups_of(self, topic: str) -> tuple[str, ...]:
        """Return the groups that have offsets in the topic."""
        return tuple(group for group, _topic in self._pairs.keys_with(1, topic))

    def groups(self) -> tuple[str, ...]:
        """Return every group that has an offset, including groups whose settings were deleted."""
        return tuple(self._groups)

    def state(self) -> Primitives:
        """Return all rows as sorted primitives."""
        return [
            [group, topic, queue_id, offset]
            for group, topics in sorted(self._groups.items())
            for topic, queues in sorted(topics.items())
            for queue_id, offset in sorted(queues.items())
        ]

    def put(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        """Store an offset, or remove the stored offset if the value is negative."""
        if offset >= 0:
            topics = self._groups.setdefault(group, {})
            if topic not in topics:
                topics[topic] = {}
                self._pairs[group, topic] = None
            topics[topic][queue_id] = offset
            return
        queues = self._groups.get(group, {}).get(topic, {})
        if queues.pop(queue_id, None) is not None and not queues:
            self._forget(group, topic)

    def drop(self, group: str, topic: str) -> None:
        """Remove a group's offsets in one topic."""
        if self.of_topic(group, topic):
            self._forget(group, topic)

    def drop_topic(self, topic: str) -> None:
        """Remove every group's offsets for a deleted topic."""
        for group in self.groups_of(topic):
            self._forget(group, topic)

    def drop_group(self, group: str) -> bool:
        """Remove all offsets of a group. Return False if it had none."""
        topics = self.topics_of(group)
        for topic in topics:
            self._forget(group, topic)
        return bool(topics)

    def _forget(self, group: str, topic: str) -> None:
        del self._groups[group][topic], self._pairs[group, topic]
        if not self._groups[group]:
            del self._groups[group]
