"""Which writes are durable, and the messages that wait for them.

Invariants:
- Writes finish in the order they were issued, and numbers are never reused.
- The *number* of a finished write decides what it makes durable, and a truncation lowers the index
  that the writes in flight cover. Otherwise the completion of an overwritten write would make the
  entry that replaced it look durable:

      write 1: entry 5 of term 1      (still on its way to the disk)
      write 2: truncate at 5, entry 5 of term 2
      write 1 finishes                entry 5 is not durable: write 1 covers entry 4 at most

- A held message leaves when every write issued before it is durable, and is dropped if the term
  changes first.

See also: which messages are held (rules.py), what follows from durability (raft.py).
"""

from collections import deque

from dledger_py.raft.types import (
    AppendAccepted,
    Index,
    Message,
    NodeId,
    Round,
    Term,
    WriteId,
)

HELD_MESSAGES_MAX = 4096
"""Messages held for one disk. Further ones are dropped, which looks like a lost message to the
others: a disk that hangs must not fill memory. With a working disk a few dozen wait at most.
"""


class Writes:
    """The writes in flight and the durable end of the log."""

    __slots__ = ("_in_flight", "durable_index", "durable_write", "issued")

    def __init__(self, durable_index: Index) -> None:
        self.issued: WriteId = 0
        self.durable_write: WriteId = 0
        self.durable_index = durable_index
        # (number, last index it makes durable, tick it was issued at)
        self._in_flight: deque[tuple[WriteId, Index, int]] = deque()

    def __len__(self) -> int:
        return len(self._in_flight)

    def issue(self, last_index: Index, now: int) -> WriteId:
        """Number a write after which the disk will hold the log up to `last_index`."""
        self.issued += 1
        self._in_flight.append((self.issued, last_index, now))
        return self.issued

    def truncate(self, first: Index) -> None:
        """The log was truncated at `first`: no write issued so far can make entry `first` or a
        later one durable.
        """
        self.durable_index = min(self.durable_index, first - 1)
        self._in_flight = deque(
            (write, min(last_index, first - 1), issued_at)
            for write, last_index, issued_at in self._in_flight
        )

    def finish(self, write: WriteId) -> None:
        """Every write up to `write` is durable."""
        assert write <= self.issued, f"write {write} was never issued, the last was {self.issued}"
        in_flight = self._in_flight
        while in_flight and in_flight[0][0] <= write:
            self.durable_write, last_index, _ = in_flight.popleft()
            if last_index > self.durable_index:
                self.durable_index = last_index

    def waiting_ticks(self, now: int) -> int:
        """The age of the oldest write in flight."""
        return now - self._in_flight[0][2] if self._in_flight else 0


class HeldMessages:
    """Messages held back until the writes that they rest on are durable.

    Acknowledgements to one leader that become ready together leave as one, and so do those that
    wait for the same write. So neither a group commit nor a flood of repeated appends multiplies
    messages.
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
                waiting[-1] = (write, to, merged(last, message.match, message.round))
                return
        if len(waiting) < HELD_MESSAGES_MAX:
            waiting.append((write, to, message))

    def due(self, write: WriteId) -> list[tuple[NodeId, Message]]:
        """Take out the messages that waited for writes up to `write`."""
        waiting = self._waiting
        messages: list[tuple[NodeId, Message]] = []
        while waiting and waiting[0][0] <= write:
            _, to, message = waiting.popleft()
            if messages and type(message) is AppendAccepted:
                previous_to, previous = messages[-1]
                if previous_to == to and type(previous) is AppendAccepted:
                    messages[-1] = (to, merged(previous, message.match, message.round))
                    continue
            messages.append((to, message))
        return messages

    def clear(self) -> None:
        """Drop all messages: the term they were written in is over."""
        self._waiting.clear()


def merged(earlier: AppendAccepted, match: Index, round: Round) -> AppendAccepted:
    """One acknowledgement in place of two of the same term."""
    term: Term = earlier.term
    return AppendAccepted(
        term=term, match=max(earlier.match, match), round=max(earlier.round, round)
    )
