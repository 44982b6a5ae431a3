"""Hands out one popped message of a queue after the other. Pure.

Invariants:

* The broker gives out no more of a queue until all that was popped of it is acknowledged or visible
  again. So the messages here of one queue come from one pop. A later pop replaces them: another
  member had the queue in between.
* The first message of each queue is handed out; the others follow it one by one.
* If the first message was not handled, all behind it are given back with it: they come again after
  it.
"""

from collections import deque
from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

from attrs import define, field

ItemT = TypeVar("ItemT")


@define
class PopOrder(Generic[ItemT]):
    """The messages popped in order that are not complete. Items are compared by identity."""

    _by_queue: dict[Hashable, deque[ItemT]] = field(factory=dict)

    @property
    def behind(self) -> int:
        """How many messages wait for another one."""
        return sum(map(len, self._by_queue.values())) - len(self._by_queue)

    def put(self, queue: Hashable, items: Iterable[ItemT]) -> ItemT | None:
        """Add the *items* of one pop; returns the first, which is to be handed out."""
        waiting = deque(items)
        if not waiting:
            self._by_queue.pop(queue, None)
            return None
        self._by_queue[queue] = waiting
        return waiting[0]

    def done(self, queue: Hashable, item: ItemT) -> ItemT | None:
        """*item* was acknowledged; returns the next one to hand out, unless *item* was not the
        first."""
        waiting = self._by_queue.get(queue)
        if waiting is None or waiting[0] is not item:
            return None
        waiting.popleft()
        if not waiting:
            del self._by_queue[queue]
            return None
        return waiting[0]

    def release(self, queue: Hashable, item: ItemT) -> list[ItemT]:
        """*item* was not handled; returns the messages that waited for it, which are dropped
        here."""
        waiting = self._by_queue.get(queue)
        if waiting is None or waiting[0] is not item:
            return []
        del self._by_queue[queue]
        waiting.popleft()
        return list(waiting)
