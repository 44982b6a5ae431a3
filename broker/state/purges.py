"""Records which of the messages in the delay queues an operator has purged.

A purge does not visit the waiting messages. It records its own log position for their destination
topic, and `delay.deliveries` drops each message that was stored before that position.

Invariants: A mark lasts until its topics are deleted, so a purged message never comes back. The
table is bounded, and the destination topics share it.
"""

from typing import Final

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.limits import Usage

PURGES_MAX: Final = 200_000
"""The limit on marks, which is twice the limit on topics. Raising it needs a new feature level."""

PurgeKey = tuple[str, str]
"""(destination topic, original topic). The original topic is empty, except in a pull retry topic,
which holds the retries from all topics of its consumer group.
"""


@define
class Purges:
    """The log position of the latest purge of each destination, from feature level 8."""

    _positions: IndexedDict[PurgeKey, int] = field(factory=IndexedDict)
    _usage: Usage[str] = field(factory=Usage)

    def position(self, topic: str, origin: str) -> int:
        """Return the position of the latest purge that covers such messages, or 0."""
        return max(self._positions.get((topic, ""), 0), self._positions.get((topic, origin), 0))

    def latest_position(self, topic: str) -> int:
        """Return the highest `position` for any original topic."""
        return max(map(self._positions.__getitem__, self._positions.keys_with(0, topic)), default=0)

    def has_room(self, key: PurgeKey) -> bool:
        """Check whether a purge can be recorded."""
        return key in self._positions or self._usage.has_room(PURGES_MAX, key[0])

    def put(self, topic: str, origin: str, position: int) -> None:
        """Record a purge."""
        self._usage.add(topic, (topic, origin) not in self._positions)
        self._positions[topic, origin] = position

    def drop_topic(self, name: str) -> None:
        """Remove the marks that name a deleted topic. The deletion itself covers their messages."""
        for part in (0, 1):
            for topic, _origin in self._positions.remove_with(part, name):
                self._usage.add(topic, -1)

    def rows(self) -> list[tuple[str, str, int]]:
        """Return sorted rows of (destination topic, original topic, position)."""
        return sorted((*key, position) for key, position in self._positions.items())
