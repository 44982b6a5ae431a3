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

    _pending_offsets: deque[int] = field(factory=deque)
    _completed_offsets: set[int] = field(factory=set)

    def record_read(self, offsets: list[int], next_offset: int) -> None:
        """Record the *offsets* that were read, in ascending order, and the next offset to pull."""
        for offset in offsets:
            assert not self._pending_offsets or offset > self._pending_offsets[-1], (
                offset,
                self._pending_offsets[-1],
            )
            self._pending_offsets.append(offset)
        self.next_offset = next_offset

    def complete(self, offset: int) -> None:
        """Mark the message at *offset* as complete."""
        self._completed_offsets.add(offset)
        while self._pending_offsets and self._pending_offsets[0] in self._completed_offsets:
            self._completed_offsets.remove(self._pending_offsets.popleft())

    @property
    def commit_offset(self) -> int:
        """The offset at which a new reader would resume."""
        return self._pending_offsets[0] if self._pending_offsets else self.next_offset

    @property
    def stragglers(self) -> list[int]:
        """The unfinished offsets that precede a completed offset.

        The committed offset cannot move past these offsets, so another reader would receive the
        completed messages again.
        """
        last = max(self._completed_offsets, default=-1)
        return [
            offset
            for offset in self._pending_offsets
            if offset < last and offset not in self._completed_offsets
        ]

    @property
    def span(self) -> int:
        """The number of messages that have been read, starting at the oldest unfinished one."""
        return len(self._pending_offsets)

    @property
    def unfinished(self) -> int:
        """The number of messages that have been read but not completed."""
        return len(self._pending_offsets) - len(self._completed_offsets)
