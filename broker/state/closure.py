"""Records whether an operator has closed the broker group to producers, or is retiring it.

A closed group registers all its topics as read-only, so producers stop sending when they refresh
their routes. It rejects only the sends to ordered topics, because Apache's producers ignore the
permissions of those (see `remoting.commands.queue_lists`). It keeps its keys, whereas a retiring
group leaves all queue lists.

Invariant: A group whose stage is not `Stage.OPEN` is closed.
"""

from typing import Final

from attrs import define

from dledger_py.broker.state import names
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.commands.peers import Stage
from dledger_py.remoting.commands.queue_lists import declares_order

DRAINED_MAX: Final = 5_000
"""Further drained topics stay readable. The names then fit in one section of a snapshot."""

ClosureRow = tuple[bool, int, tuple[str, ...]]


@define
class Closure:
    """Whether the broker group is closed, and how far its retirement has progressed."""

    is_closed: bool = False
    stage: int = Stage.OPEN
    drained: frozenset[str] = frozenset()
    """The topics that routes show as unreadable here, so that no consumer gets their queues."""

    def rejects(self, topic: TopicConfig) -> bool:
        """Check whether sends to a topic must be rejected."""
        if self.stage >= Stage.SEALED:
            return not (names.is_retry_topic(topic.name) or names.is_dead_letter_topic(topic.name))
        return self.is_closed and declares_order(topic.order, dict(topic.attributes))

    def listed_queues(self, topic: TopicConfig) -> int:
        """Return the number of queues that this broker group contributes to a queue list."""
        return topic.listed_queues if self.stage == Stage.OPEN else 0

    def row(self) -> ClosureRow:
        return self.is_closed, int(self.stage), tuple(sorted(self.drained))

    def restore(self, row: ClosureRow) -> None:
        self.is_closed, self.stage, self.drained = row[0], row[1], frozenset(row[2])
