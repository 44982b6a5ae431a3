"""Tracks pending offset resets, from the operator's request until a consumer applies them.

Invariants: A reset stays pending until a consumer resumes from the new offset. The consumer either
commits exactly that offset or pulls from it. After such a pull, the leader proposes `EndResets`.
While a reset is pending, other commits for the queue are ignored, because they refer to messages
that were consumed before the reset. A leader change therefore neither loses nor repeats a reset.
The latest reset of a queue wins. Resets are deleted together with their topic or group.
A reset's target always equals the group's offset, so it follows if a trim or a purge moves that.

**Source**: RocketMQ's `ConsumerOffsetManager.java`. RocketMQ loses pending resets on exit. It also
clears a reset after reporting the new offset once, even if that response is lost.
"""

from collections.abc import Iterable
from typing import Final

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.teams import Shares
from dledger_py.limits import Usage

RESETS_MAX: Final = 100_000
"""The limit on pending resets, which the groups share. A limit is needed to bound memory use,
because a reset never completes if the group has no consumers. The limit affects the results of
commands, so raising it requires a coordinated upgrade.
"""

Queue = tuple[str, int]
"""(topic, queue id)."""

Reset = tuple[int, int]
"""(offset, command timestamp in ms). The timestamp distinguishes resets to the same offset."""


@define
class Resets:
    """The pending resets of each consumer group."""

    _groups: dict[str, dict[Queue, Reset]] = field(factory=dict)
    _keys: IndexedDict[tuple[str, str, int], None] = field(factory=IndexedDict)
    """The (group, topic, queue id) of each reset."""
    _usage: Usage[str] = field(factory=Usage)

    @property
    def count(self) -> int:
        """The number of pending resets. Readers can skip the table while this is 0."""
        return self._usage.total

    def get(self, group: str, topic: str, queue_id: int) -> Reset | None:
        """Return the pending reset for this group and queue, or None."""
        resets = self._groups.get(group)
        return resets.get((topic, queue_id)) if resets else None

    def has_room(self, group: str, topic: str, queue_ids: Iterable[int], shares: Shares) -> bool:
        """Check whether these queues can be reset within the group's share of `RESETS_MAX`."""
        resets = self._groups.get(group, {})
        new_count = sum((topic, queue_id) not in resets for queue_id in set(queue_ids))
        return not new_count or shares.has_room(RESETS_MAX, self._usage, group, new_count)

    def put(self, group: str, topic: str, queue_id: int, reset: Reset) -> None:
        """Add a reset, replacing any earlier reset of the same queue."""
        queues = self._groups.setdefault(group, {})
        self._usage.add(group, (topic, queue_id) not in queues)
        queues[topic, queue_id] = reset
        self._keys[group, topic, queue_id] = None

    def move(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        """Change the target of the queue's pending reset, if there is one."""
        if group in self._groups and (reset := self.get(group, topic, queue_id)) is not None:
            self.put(group, topic, queue_id, (offset, reset[1]))

    def end(self, group: str, topic: str, queue_id: int, offset: int) -> bool:
        """Complete the pending reset if its target is `offset`. Otherwise, return False."""
        reset = self.get(group, topic, queue_id)
        if reset is None or reset[0] != offset:
            return False
        self._drop(group, [(topic, queue_id)])
        return True

    def drop(self, group: str, topic: str) -> None:
        """Remove a group's resets in one topic."""
        self._drop(group, [queue for queue in self._groups.get(group, ()) if queue[0] == topic])

    def drop_topic(self, topic: str) -> None:
        """Remove the resets of a deleted topic from every group."""
        for group, _topic, queue_id in self._keys.keys_with(1, topic):
            self._drop(group, [(topic, queue_id)])

    def drop_group(self, group: str) -> None:
        """Remove the resets of a deleted group."""
        self._drop(group, list(self._groups.get(group, ())))

    def state(self) -> Primitives:
        """Return all rows as sorted primitives."""
        return [
            [group, topic, queue_id, offset, stamped_ms]
            for group, queues in sorted(self._groups.items())
            for (topic, queue_id), (offset, stamped_ms) in sorted(queues.items())
        ]

    def _drop(self, group: str, queues: Iterable[Queue]) -> None:
        resets = self._groups.get(group, {})
        for queue in queues:
            del resets[queue], self._keys[group, *queue]
            self._usage.add(group, -1)
        if not resets:
            self._groups.pop(group, None)
