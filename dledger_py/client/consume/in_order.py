"""Hands out one message of a queue after the other. Pure.

Invariant: of each queue one message is handed out, or waits for its next attempt. The others wait
behind it in the order they were read. Queues do not wait for each other.
"""

from collections import deque
from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

from attrs import define, field

QueueT = TypeVar("QueueT", bound=Hashable)
ItemT = TypeVar("ItemT")


@define
class InOrder(Generic[QueueT, ItemT]):
    """The messages that were read and are not complete; the first of each queue is handed out."""

    _by_queue: dict[QueueT, deque[ItemT]] = field(factory=dict)

    @property
    def holds_back(self) -> bool:
        """Whether a message waits for one that is handed out."""
        return any(len(waiting) > 1 for waiting in self._by_queue.values())

    def add(self, queue: QueueT, items: Iterable[ItemT]) -> ItemT | None:
        """Add the *items* that were read; returns the one to hand out now, if none of *queue* is
        handed out."""
        waiting = self._by_queue.setdefault(queue, deque())
        idle = not waiting
        waiting.extend(items)
        return waiting[0] if idle and waiting else None

    def done(self, queue: QueueT) -> ItemT | None:
        """The message of *queue* that was handed out is complete; returns the next one to hand
        out."""
        waiting = self._by_queue.get(queue)
        if not waiting:
            return None
        waiting.popleft()
        return waiting[0] if waiting else None

    def forget(self, queue: QueueT) -> None:
        """Drop all messages of *queue*."""
        self._by_queue.pop(queue, None)
