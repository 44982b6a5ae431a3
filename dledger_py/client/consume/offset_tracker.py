"""Computes the offset to commit for one queue. This module does no I/O.

Invariant: the offset to commit is the lowest unfinished offset, or the next offset to read if all
messages are complete. This offset never passes an unacknowledged message, so a crash may cause
duplicates but never loses messages.
"""

from collections import deque

from attrs import define, field


@define
class OffsetTracker:
    """Tracks the unfinished messages of one queue, oldest first."""

    next_offset: int
    """The next offset to pull."""

    _open: deque[int] = field(factory=deque)
    _completed: set[int] = field(factory=set)

    def record_read(self, offsets: list[int], next_offset: int) -> None:
        """Record the *offsets* that were read, in ascending order, and the next offset to pull."""
        for offset in offsets:
            assert not self._open or offset > self._open[-1], (offset, self._open[-1])
            self._open.append(offset)
        self.next_offset = next_offset

    def complete(self, offset: int) -> None:
        """Mark the message at *offset* as complete."""
        self._completed.add(offset)
        while self._open and self._open[0] in self._completed:
            self._completed.remove(self._open.popleft())

    @property
    def commit_offset(self) -> int:
        """The offset at which a new reader would resume."""
        return self._open[0] if self._open else self.next_offset

    @property
    def stragglers(self) -> list[int]:
        """The unfinished offsets that precede a completed offset.

        The committed offset cannot move past these offsets, so another reader would receive the
        completed messages again.
        """
        last = max(self._completed, default=-1)
        return [offset for offset in self._open if offset < last and offset not in self._completed]

    @property
    def span(self) -> int:
        """The distance from the oldest unfinished message to the read position."""
        return self.next_offset - self.commit_offset

    @property
    def unfinished(self) -> int:
        """The number of messages that have been read but not completed."""
        return len(self._open) - len(self._completed)
