"""What the commit log contains for one queue, and how its offsets map to the imported queue.

Offsets are normally consecutive and are kept. If they restart at 0, the topic was deleted and
re-created, and only the later messages belong to the queue. If they skip or repeat, all messages
are kept and numbered consecutively, so that the newest ones keep their offsets where possible.
"""

from array import array
from typing import Final

from attrs import define, field

NEXT_OFFSET: Final = 0
CHECKSUM: Final = 1
SIZE_BYTES: Final = 2
LAST_POSITION: Final = 3
LAST_STORED_MS: Final = 4
COUNTERS: Final = 5
"""The indexes and the length of `QueueHistory.counters`, as in native/apache_records.c."""


@define(eq=False)
class QueueHistory:
    """The messages of one queue since its topic was last created."""

    first_position: int
    """The commit log position of the first message."""
    run_offset: int
    """The offset of the first message after the last irregularity."""
    earlier_runs: list[range] = field(factory=list, init=False)
    counters: array[int] = field(init=False)
    """The values that change with each message. The compiled code updates them in place."""

    def __attrs_post_init__(self) -> None:
        self.counters = array("q", [0] * COUNTERS)
        self.counters[NEXT_OFFSET] = self.run_offset

    @property
    def runs(self) -> list[range]:
        """Apache's offsets of the messages, in log order."""
        return [*self.earlier_runs, range(self.run_offset, self.counters[NEXT_OFFSET])]

    @property
    def count(self) -> int:
        return sum(map(len, self.runs))

    @property
    def first_offset(self) -> int:
        """The offset of the first message in the imported queue."""
        return max(0, self.counters[NEXT_OFFSET] - self.count)

    def restarts_at(self, offset: int) -> bool:
        """Check whether a message with this offset is the first of a re-created queue."""
        return offset == 0 and self.counters[NEXT_OFFSET] > 0

    def add(self, offset: int, count: int) -> None:
        """Record `count` messages that start at one of Apache's offsets."""
        if offset != self.counters[NEXT_OFFSET]:
            self.earlier_runs.append(range(self.run_offset, self.counters[NEXT_OFFSET]))
            self.run_offset = offset
        self.counters[NEXT_OFFSET] = offset + count

    def consumed_count(self, offset: int) -> int:
        """Count the messages before the first one that a consumer at `offset` still needs."""
        count = 0
        for run in self.runs:
            if offset < run.stop:
                return count + max(0, offset - run.start)
            count += len(run)
        return count
