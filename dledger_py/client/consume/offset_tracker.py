"""How far one queue has been consumed. Pure: offsets in, the offset to commit out.

Invariant: the committed offset is the lowest one that is not complete, or the next one to read if
all are. It never passes a message that was not acknowledged, so a crash repeats messages and loses
none.
"""

from collections import deque

from attrs import define, field


@define
class OffsetTracker:
    """The messages of one queue that are not complete, oldest first."""

    next_offset: int
    """The next offset to pull."""

    _open: deque[int] = field(factory=deque)
    _completed: set[int] = field(factory=set)

    def took(self, offsets: list[int], next_offset: int) -> None:
        """Messages at *offsets* (rising) were read; the next pull begins at *next_offset*."""
        for offset in offsets:
            assert not self._open or offset > self._open[-1], (offset, self._open[-1])
            self._open.append(offset)
        self.next_offset = next_offset

    def complete(self, offset: int) -> None:
        """The message at *offset* needs no further delivery."""
        self._completed.add(offset)
        while self._open and self._open[0] in self._completed:
            self._completed.remove(self._open.popleft())

    @property
    def commit_offset(self) -> int:
        """The offset at which another reader must begin."""
        return self._open[0] if self._open else self.next_offset

    @property
    def stragglers(self) -> list[int]:
        """The offsets that are not complete and lie before the last complete one: because of them,
        another reader would repeat complete messages."""
        last = max(self._completed, default=-1)
        return [offset for offset in self._open if offset < last and offset not in self._completed]

    @property
    def span(self) -> int:
        """How many offsets lie between the oldest message that is not complete and the reading
        position."""
        return self.next_offset - self.commit_offset

    @property
    def in_hand(self) -> int:
        """How many messages are read and not complete."""
        return len(self._open) - len(self._completed)
