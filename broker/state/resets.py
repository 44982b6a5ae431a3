"""Tracks pending offset resets, from the operator's request until a consumer applies them.

Invariants: A reset stays pending until a consumer resumes from the new offset. The consumer either
commits exactly that offset or pulls from it. After such a pull, the leader proposes `EndResets`.
While a reset is pending, other commits for the queue are ignored, because they refer to messages
that were consumed before the reset. A leader change therefore neither loses nor repeats a reset.
The latest reset of a queue wins. Resets are deleted together with their topic or their group's
offsets. Below feature level 9, deleting only the group's settings deletes them too.
A reset's target always equals the group's offset, so it follows if a trim or a purge moves that.

**Source**: RocketMQ's `ConsumerOffsetManager.java`. RocketMQ loses pending resets on exit. It also
clears a reset after reporting the new offset once, even if that response is lost.
"""

from collections.abc import Iterable
from typing import Final

from attrs import define

from dledger_py.broker.state.cbor import Primitives
from dledger_py.broker.state.queue_tables import QueueTable
from dledger_py.broker.state.teams import Shares

RESETS_MAX: Final = 100_000
"""The limit on pending resets, which the groups share. A limit is needed to bound memory use,
because a reset never completes if the group has no consumers. The limit affects the results of
commands, so raising it requires a coordinated upgrade.
"""


Reset = tuple[int, int]
"""(offset, command timestamp in ms). The timestamp distinguishes resets to the same offset."""


@define
class Resets(QueueTable[Reset]):
    """The pending resets of each consumer group."""

    @property
    def count(self) -> int:
        """The number of pending resets. Readers can skip the table while this is 0."""
        return self._usage.total

    def has_room(self, group: str, topic: str, queue_ids: Iterable[int], shares: Shares) -> bool:
        """Check whether these queues can be reset within the group's share of `RESETS_MAX`."""
        resets = self._groups.get(group, {})
        new_count = sum((topic, queue_id) not in resets for queue_id in set(queue_ids))
        return not new_count or shares.has_room(RESETS_MAX, self._usage, group, new_count)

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

    def state(self) -> Primitives:
        """Return all rows as sorted primitives."""
        return [
            [group, topic, queue_id, offset, stamped_ms]
            for group, queues in sorted(self._groups.items())
            for (topic, queue_id), (offset, stamped_ms) in sorted(queues.items())
        ]
