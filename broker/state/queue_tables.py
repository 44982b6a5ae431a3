"""A table with at most one row for each consumer group and queue.

Invariant: A consumer group without rows has no entry.

See also: `locks` and `resets` define the contents of the tables.
"""

from collections.abc import Iterable

from attrs import define, field

from dledger_py.broker.indexed_dict import IndexedDict
from dledger_py.limits import Usage

Queue = tuple[str, int]
"""(topic, queue id)."""


@define
class QueueTable[RowT]:
    """The rows, keyed by consumer group and then by queue."""

    _groups: dict[str, dict[Queue, RowT]] = field(factory=dict)
    _keys: IndexedDict[tuple[str, str, int], None] = field(factory=IndexedDict)
    """The (group, topic, queue id) of each row."""
    _usage: Usage[str] = field(factory=Usage)

    def get(self, group: str, topic: str, queue_id: int) -> RowT | None:
        """Return the row for this group and queue, or None."""
        rows = self._groups.get(group)
        return rows.get((topic, queue_id)) if rows else None

    def put(self, group: str, topic: str, queue_id: int, row: RowT) -> None:
        """Add a row, replacing any earlier row for the same group and queue."""
        rows = self._groups.setdefault(group, {})
        self._usage.add(group, (topic, queue_id) not in rows)
        rows[topic, queue_id] = row
        self._keys[group, topic, queue_id] = None

    def drop(self, group: str, topic: str) -> None:
        """Remove a group's rows for one topic."""
        self._drop(group, [queue for queue in self._groups.get(group, ()) if queue[0] == topic])

    def drop_topic(self, topic: str) -> None:
        """Remove every group's rows for a deleted topic."""
        for group, _topic, queue_id in self._keys.keys_with(1, topic):
            self._drop(group, [(topic, queue_id)])

    def drop_group(self, group: str) -> None:
        """Remove the rows of a deleted group."""
        self._drop(group, list(self._groups.get(group, ())))

    def _drop(self, group: str, queues: Iterable[Queue]) -> None:
        rows = self._groups.get(group, {})
        for queue in queues:
            del rows[queue], self._keys[group, *queue]
            self._usage.add(group, -1)
        if not rows:
            self._groups.pop(group, None)
