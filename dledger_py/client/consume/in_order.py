"""Delivers each queue's messages one at a time. This module does no I/O.

Invariant: each queue has at most one message that is being handled or waiting for a retry. The
others wait in the order in which they were read. Queues do not block each other.
"""

from collections import deque
from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

from attrs import define, field

QueueT = TypeVar("QueueT", bound=Hashable)
ItemT = TypeVar("ItemT")


@define
class OrderedBuffer(Generic[QueueT, ItemT]):
    """The unfinished messages of each queue. Only the first one is delivered."""

    _by_queue: dict[QueueT, deque[ItemT]] = field(factory=dict)

    @property
    def holds_back(self) -> bool:
        """Whether any message is waiting for an earlier one to complete."""
        return any(len(waiting) > 1 for waiting in self._by_queue.values())

    def add(self, queue: QueueT, items: Iterable[ItemT]) -> ItemT | None:
        """Append *items*. Return the message to deliver, or None if *queue* is busy."""
        waiting = self._by_queue.setdefault(queue, deque())
        idle = not waiting
        waiting.extend(items)
        return waiting[0] if idle and waiting else None

    def done(self, queue: QueueT) -> ItemT | None:
        """Complete the current message of *queue*, and return the next one to deliver, if any."""
        waiting = self._by_queue.get(queue)
        if not waiting:
            return None
        waiting.popleft()
        return waiting[0] if waiting else None

    def forget(self, queue: QueueT) -> None:
        """Drop all messages of *queue*."""
        self._by_queue.pop(queue, None)
