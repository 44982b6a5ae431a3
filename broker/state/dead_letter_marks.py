"""Records which dead letters an operator has resent or discarded.

A dead letter stays in its topic until retention removes it. A marked one does not count as dead.
The table also marks the expired transactions that were resumed or discarded.

Invariants: A mark is never undone. The table is bounded, and the dead-letter topics share it. A
change that joins ranges is accepted even if the table is full.
"""

from typing import Final

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.limits import Usage
from dledger_py.remoting.commands.job_actions import QueueMarks
from dledger_py.remoting.commands.offset_ranges import Ranges

RANGES_MAX: Final = 200_000
"""The limit on ranges of offsets. Raising either limit requires a new feature level."""

QUEUE_RANGES_MAX: Final = 10_000
"""The limit for one queue. A change sorts the ranges of its queue, which takes a few ms."""


@define
class DeadLetterMarks:
    """The marks of each dead-letter queue, from feature level 8."""

    _queues: IndexedDict[tuple[str, int], QueueMarks] = field(factory=IndexedDict)
    _usage: Usage[str] = field(factory=Usage)

    def get(self, topic: str, queue_id: int) -> QueueMarks:
        """Return the marks of a queue."""
        return self._queues.get((topic, queue_id)) or QueueMarks(queue_id=queue_id)

    def has_room(self, topic: str, marks: QueueMarks) -> bool:
        """Check whether a queue's marks can be replaced by these."""
        growth = self._growth(topic, marks)
        return growth <= 0 or (
            _size(marks) <= QUEUE_RANGES_MAX and self._usage.has_room(RANGES_MAX, topic, growth)
        )

    def put(self, topic: str, marks: QueueMarks) -> None:
        """Replace the marks of a queue."""
        self._usage.add(topic, self._growth(topic, marks))
        self._queues[topic, marks.queue_id] = marks

    def drop_topic(self, topic: str) -> None:
        """Remove the marks of a deleted topic."""
        self._queues.remove_with(0, topic)
        self._usage.add(topic, -self._usage.of(topic))

    def rows(self) -> list[tuple[str, int, Ranges, Ranges]]:
        """Return sorted rows of (topic, queue id, handled offsets, discarded offsets)."""
        return sorted((*key, marks.handled, marks.discarded) for key, marks in self._queues.items())

    def restore(self, topic: str, queue_id: int, handled: Ranges, discarded: Ranges) -> None:
        """Restore a row from a snapshot."""
        self.put(topic, QueueMarks(queue_id=queue_id, handled=handled, discarded=discarded))

    def _growth(self, topic: str, marks: QueueMarks) -> int:
        return _size(marks) - _size(self.get(topic, marks.queue_id))


def _size(marks: QueueMarks) -> int:
    return len(marks.handled) + len(marks.discarded)
