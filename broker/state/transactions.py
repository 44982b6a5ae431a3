"""Tracks the pending half messages, whose transactions have not been resolved yet.

A half message is a record in the half topic. It is pending from the moment its entry is applied
until it is committed, rolled back or expired. Each half message is resolved exactly once. The entry
that records the outcome (the *verdict*) also stores the resulting message, if any. A repeated
verdict therefore cannot store the message twice.

Invariants: A half message is identified by the log position of its record. The record stays in the
log or in the archive while the half message is pending. The leader enforces `HALF_MESSAGES_MAX`
before it accepts a half message. The limit is not checked when the entry is applied.

See also: `transaction.half_messages` builds and converts half messages, and
`transaction.check_back` decides when to query their producers.

**Source**: RocketMQ's `TransactionalMessageServiceImpl.java`, which stores this state in a queue of
*op* messages, and rewrites a half message at every check.
"""

from collections.abc import Iterator
from typing import Final

from attrs import define, field

from dledger_py.broker.formats import UNIT
from dledger_py.broker.state.cbor import Primitives

HALF_MESSAGES_MAX: Final = 100_000
"""The limit on pending half messages, which the topics share. Without it, a producer that never
ends its transactions could exhaust every member's memory. RocketMQ has no such limit.
"""


@define
class PendingHalfMessage:
    """One pending half message."""

    queue_offset: int
    """The offset of the message in the half topic's queue."""
    size: int
    """The size of the record in bytes."""
    stamped_ms: int
    """The time at which the message was stored."""
    checks: int = 0
    """The number of transaction checks that were sent to the producer."""
    checked_ms: int = 0
    """The time of the last check, or 0 if there was none."""


@define
class Transactions:
    """The pending half messages."""

    _pending: dict[int, PendingHalfMessage] = field(factory=dict)
    """The half messages in log order, keyed by log position."""

    def __len__(self) -> int:
        return len(self._pending)

    def get(self, position: int) -> PendingHalfMessage | None:
        """Return the pending half message at this log position, or None."""
        return self._pending.get(position)

    def lowest_offset(self) -> int | None:
        """Return the queue offset of the oldest pending half message, or None if there is none."""
        return next((half.queue_offset for half in self._pending.values()), None)

    def offsets(self) -> Iterator[int]:
        """Iterate over the queue offsets, lowest first. Do not keep this across an await."""
        return (half.queue_offset for half in self._pending.values())

    def newest_first(self) -> Iterator[tuple[int, PendingHalfMessage]]:
        """Iterate over (log position, half message) pairs, newest first.

        Do not keep the iterator across an await.
        """
        return reversed(self._pending.items())

    def begin(self, first_offset: int, units: bytes, stamped_ms: int) -> None:
        """Add a half message for each consume queue unit, with consecutive offsets."""
        for number, (position, size, _code) in enumerate(UNIT.iter_unpack(units)):
            self._pending[position] = PendingHalfMessage(first_offset + number, size, stamped_ms)

    def checked(self, position: int, stamped_ms: int) -> bool:
        """Record a transaction check. Return False if the half message is not pending."""
        half = self._pending.get(position)
        if half is None:
            return False
        half.checks += 1
        half.checked_ms = stamped_ms
        return True

    def end(self, position: int) -> None:
        """Remove the half message at this position."""
        del self._pending[position]

    def drop(self) -> None:
        """Remove all pending half messages."""
        self._pending.clear()

    def state(self) -> Primitives:
        """Return all rows as sorted primitives."""
        return [
            [position, half.queue_offset, half.size, half.stamped_ms, half.checks, half.checked_ms]
            for position, half in self._pending.items()
        ]

    def restore(self, position: int, half: PendingHalfMessage) -> None:
        """Restore one half message from a snapshot."""
        self._pending[position] = half
