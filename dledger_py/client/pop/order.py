"""Delivers each queue's popped messages one at a time. This module does no I/O.

A *queue* here is whatever the broker keeps in order: a queue of a topic, a message group or a lite
topic.

Invariants:

* The broker withholds the rest of a queue until every popped message has been acknowledged or has
  become visible again. The buffered messages of a queue therefore all come from one pop. Messages
  from a later pop replace the buffered ones, because another consumer may have read the queue
  between the two pops.
* The messages of each queue are delivered one at a time, in order.
* If the first message is not handled, all messages of the queue are returned to the broker, which
  redelivers them in order.
"""

from collections import deque
from collections.abc import Hashable, Iterable

from attrs import define, field


@define
class PopOrder[ItemT]:
    """The unfinished messages of an ordered pop consumer. Items are compared by identity."""

    _by_queue: dict[Hashable, deque[ItemT]] = field(factory=dict)

    def __contains__(self, queue: Hashable) -> bool:
        return queue in self._by_queue

    def put(self, queue: Hashable, items: Iterable[ItemT]) -> ItemT:
        """Store the *items* of one pop, at least one, and return the first one for delivery."""
        backlog = self._by_queue[queue] = deque(items)
        return backlog[0]

    def done(self, queue: Hashable, item: ItemT) -> ItemT | None:
        """Complete *item*. If it was first in its queue, return the next message to deliver."""
        backlog = self._by_queue.get(queue)
        if backlog is None or backlog[0] is not item:
            return None
        backlog.popleft()
        if not backlog:
            del self._by_queue[queue]
            return None
        return backlog[0]

    def drop(self, queue: Hashable, item: ItemT) -> list[ItemT]:
        """Drop the unhandled *item* and its successors, and return the successors."""
        backlog = self._by_queue.get(queue)
        if backlog is None or backlog[0] is not item:
            return []
        del self._by_queue[queue]
        backlog.popleft()
        return list(backlog)
