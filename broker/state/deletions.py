"""Records the end offsets of deleted topics, so that a re-created topic can continue from there.

A consumer may keep running while its topic is deleted and re-created. Such a consumer continues
from the offsets that it holds in memory or in local files. The new queues start where the old ones
ended, so the consumer does not skip any new messages. Delayed messages, half messages and retries
for the old topic may still be waiting in other topics. The broker identifies them by their log
positions, which precede the deletion.

Invariants: A queue starts after the last message of every earlier topic with the same name. The
table is bounded. When it is full, the oldest deletion is evicted. If that topic is re-created
later, its queues start at offset 0.

See also: `docs/decisions/gaps-after-a-loss.md` explains the reasons.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from attrs import define, field, frozen

from dledger_py.broker.state.cbor import Primitives

ROWS_MAX: Final = 200_000
"""The maximum number of rows, counting one per deletion and one per deleted queue. A full table
uses about 30 MB. The limit affects offsets, so raising it requires a new feature level.
"""

_NO_OFFSETS: Mapping[int, int] = MappingProxyType({})


@frozen
class Deletion:
    """The most recent deletion of a topic."""

    position: int
    """The log position of the entry that deleted the topic."""
    ends: Mapping[int, int]
    """The next offset of each queue that ever received a message, keyed by queue id."""


@define
class Deletions:
    """The most recent deletion of each topic."""

    _topics: dict[str, Deletion] = field(factory=dict)
    """The deletions by topic name, oldest first."""
    _rows: int = 0

    def deleted_after(self, topic: str, position: int) -> bool:
        """Check whether the topic was deleted after the message at this log position was stored."""
        deletion = self._topics.get(topic)
        return deletion is not None and position < deletion.position

    def position(self, topic: str) -> int:
        """Return the log position at which the topic was last deleted, or 0 if it never was."""
        deletion = self._topics.get(topic)
        return 0 if deletion is None else deletion.position

    def first_offset(self, topic: str, queue_id: int) -> int:
        """Return the initial offset of a queue: the end offset of its deleted predecessor, or 0."""
        return self.ends(topic).get(queue_id, 0)

    def ends(self, topic: str) -> Mapping[int, int]:
        """Return the initial offsets of the topic's queues, omitting those that are 0."""
        deletion = self._topics.get(topic)
        return _NO_OFFSETS if deletion is None else deletion.ends

    def put(self, topic: str, deletion: Deletion) -> None:
        """Add a deletion, replacing any earlier deletion of a topic with the same name."""
        previous = self._topics.pop(topic, None)
        if previous is not None:
            self._rows -= 1 + len(previous.ends)
        self._topics[topic] = deletion
        self._rows += 1 + len(deletion.ends)
        while self._rows > ROWS_MAX:
            oldest = next(iter(self._topics))
            self._rows -= 1 + len(self._topics.pop(oldest).ends)

    def state(self) -> Primitives:
        """Return rows of (log position, topic, (queue id, offset) pairs), oldest first."""
        return [
            [deletion.position, topic, [[*end] for end in sorted(deletion.ends.items())]]
            for topic, deletion in self._topics.items()
        ]
