"""Remembers the chunks that a background task could not read, so that it can do its other work."""

from collections.abc import Hashable
from typing import Final

from attrs import define, field

RETRY_MS: Final = 1_000
"""How long after its last failed read a queue tries the unreadable chunks again."""


@define(eq=False)
class PassedOver:
    """The unreadable chunks of each queue. They share a deadline, so they cannot take turns."""

    _queues: dict[Hashable, tuple[int, set[Hashable]]] = field(factory=dict, init=False)

    def add(self, queue: Hashable, chunks: Hashable, now_ms: int) -> None:
        """Record a failed read. `chunks` identifies the chunks that it needed."""
        _retry_ms, failed = self._queues.get(queue) or (0, set())
        failed.add(chunks)
        self._queues[queue] = now_ms + RETRY_MS, failed

    def has(self, queue: Hashable, chunks: Hashable) -> bool:
        return queue in self._queues and chunks in self._queues[queue][1]

    def retry_ms(self, queue: Hashable) -> int | None:
        """Return when to try a queue's chunks again, or None if it has passed over none."""
        return self._queues[queue][0] if queue in self._queues else None

    def expire(self, queue: Hashable, now_ms: int) -> None:
        """Forget a queue's chunks if it is time to try again, or if the clock was set back."""
        if queue in self._queues and not 0 < self._queues[queue][0] - now_ms <= RETRY_MS:
            del self._queues[queue]

    def clear(self) -> None:
        self._queues.clear()
