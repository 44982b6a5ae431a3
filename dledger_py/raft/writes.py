"""Tracks which writes are durable, and holds back the messages that depend on them.

Invariants:
- Writes complete in the order in which they were issued, and their numbers are never reused.
- The *number* of a completed write determines which entries are durable, and a truncation lowers
  the last index of every write in flight. Otherwise a late completion could make a replacement
  entry appear durable too early. For example, suppose that write 1
  contains entry 5 of term 1, and that write 2 replaces it with entry 5 of term 2 while write 1 is
  still in flight. When write 1 completes, the log is durable only up to entry 4.
- A held message is sent once all writes that were issued before it are durable. It is dropped if
  the term changes first.

See also: rules.py for the messages that are held, and raft.py for what happens when a write
completes.
"""

from collections import deque

from dledger_py.raft.types import (
    AppendAccepted,
    Index,
    Message,
    NodeId,
    Term,
    WriteId,
)

HELD_MESSAGES_MAX = 4096
"""The maximum number of held messages, so that a hung disk cannot exhaust memory.

Further messages are dropped. To the other members, this looks like ordinary message loss. With a
working disk, at most a few dozen messages are held.
"""


class Writes:
    """Tracks the writes in flight and the last durable index of the log."""

    __slots__ = ("_in_flight", "durable_index", "durable_write", "issued")

    def __init__(self, durable_index: Index) -> None:
        self.issued: WriteId = 0
        self.durable_write: WriteId = 0
        self.durable_index = durable_index
        # Each item is (write number, last index of the write, tick at which it was issued).
        self._in_flight: deque[tuple[WriteId, Index, int]] = deque()

    def __len__(self) -> int:
        return len(self._in_flight)

    def issue(self, last_index: Index, now: int) -> WriteId:
        """Register a write that makes the log durable up to `last_index`, and return its number."""
        self.issued += 1
        self._in_flight.append((self.issued, last_index, now))
        return self.issued

    def truncate(self, first: Index) -> None:
        """Record a truncation at `first`, so that earlier writes count only up to `first - 1`."""
        self.durable_index = min(self.durable_index, first - 1)
        self._in_flight = deque(
            (write, min(last_index, first - 1), issued_at)
            for write, last_index, issued_at in self._in_flight
        )

    def finish(self, write: WriteId) -> None:
        """Record that all writes up to and including `write` are durable."""
        assert write <= self.issued, (
            f"write {write} was never issued (the last write was {self.issued})"
        )
        in_flight = self._in_flight
        while in_flight and in_flight[0][0] <= write:
            self.durable_write, last_index, _ = in_flight.popleft()
            if last_index > self.durable_index:
                self.durable_index = last_index

    def waiting_ticks(self, now: int) -> int:
        """Return the age in ticks of the oldest write in flight, or 0 if there is none."""
        return now - self._in_flight[0][2] if self._in_flight else 0


class HeldMessages:
    """Holds messages back until the writes that they depend on are durable.

    Acknowledgements to the same leader are merged if they wait for the same write or become ready
    together. A group commit or a flood of duplicate appends therefore produces only one response.
    """

    __slots__ = ("_waiting",)

    def __init__(self) -> None:
        self._waiting: deque[tuple[WriteId, NodeId, Message]] = deque()

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, write: WriteId, to: NodeId, message: Message) -> None:
        """Hold `message` until `write` is durable."""
        waiting = self._waiting
        if waiting and waiting[-1][0] == write and waiting[-1][1] == to:
            last = waiting[-1][2]
            if last == message:
                return
            if type(last) is AppendAccepted and type(message) is AppendAccepted:
                waiting[-1] = (write, to, merge_acknowledgements(last, message))
                return
        if len(waiting) < HELD_MESSAGES_MAX:
            waiting.append((write, to, message))

    def pop_ready(self, write: WriteId) -> list[tuple[NodeId, Message]]:
        """Remove and return the messages that were waiting for writes up to `write`."""
        waiting = self._waiting
        messages: list[tuple[NodeId, Message]] = []
        while waiting and waiting[0][0] <= write:
            _, to, message = waiting.popleft()
            if messages and type(message) is AppendAccepted:
                previous_to, previous = messages[-1]
                if previous_to == to and type(previous) is AppendAccepted:
                    messages[-1] = (to, merge_acknowledgements(previous, message))
                    continue
            messages.append((to, message))
        return messages

    def clear(self) -> None:
        """Drop all held messages, because the term has changed."""
        self._waiting.clear()


def merge_acknowledgements(earlier: AppendAccepted, later: AppendAccepted) -> AppendAccepted:
    """Merge two acknowledgements from the same term into one."""
    term: Term = earlier.term
    return AppendAccepted(
        term=term, match=max(earlier.match, later.match), round=max(earlier.round, later.round)
    )
