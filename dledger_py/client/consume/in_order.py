"""Delivers each queue's messages one at a time. This module does no I/O.

Invariant: each queue has at most one message that is being handled or waiting for a retry. The
others wait in the order in which they were read. Queues do not block each other.
"""

from collections import deque
from collections.abc import Hashable, Iterable

from attrs import define, field


@define
class OrderedBuffer[QueueT: Hashable, ItemT]:
    """The unfinished messages of each queue. Only the first one is delivered."""

    _by_queue: dict[QueueT, deque[ItemT]] = field(factory=dict)

    @property
    def has_waiting(self) -> bool:
        """Whether any message is waiting for an earlier one to complete."""
        return any(len(backlog) > 1 for backlog in self._by_queue.values())

    def add(self, queue: QueueT, items: Iterable[ItemT]) -> ItemT | None:
        """Append *items*. Return the message to deliver, or None if *queue* is busy."""
        backlog = self._by_queue.setdefault(queue, deque())
        was_idle = not backlog
        backlog.extend(items)
        return backlog[0] if was_idle and backlog else None

    def done(self, queue: QueueT) -> ItemT | None:
        """Complete the current message of *queue*, and return the next one to deliver, if any."""
        backlog = self._by_queue.get(queue)
        if not backlog:
            return None
        backlog.popleft()
        return backlog[0] if backlog else None

    def forget(self, queue: QueueT) -> None:
        """Drop all messages of *queue*."""
        self._by_queue.pop(queue, None)
