"""Identifies a loop's pops, so that the broker can recover the messages of a lost response."""

from collections.abc import Callable
from typing import TypedDict

from attrs import frozen

from dledger_py.client.queues import Queue


@frozen(eq=False)
class PendingPop:
    """A pop in flight."""

    queue: Queue
    messages_max: int
    started_at: float


class SequenceFields(TypedDict):
    """The fields of a pop that identify it."""

    attempt_id: str | None
    sequence_id: int
    sequence_number: int
    unanswered: int | None


class PopSequence:
    """The pops of one loop, each of which starts after the previous one has ended."""

    def __init__(self, randbits: Callable[[int], int], *, ordered: bool) -> None:
        self._ordered = ordered
        self._id = randbits(63)
        self._number = self._answered_number = 0

    def next_fields(self) -> SequenceFields:
        """Start the next pop. An ordered pop repeats the id of an unanswered one."""
        unanswered = self._number - self._answered_number
        self._number += 1
        return SequenceFields(
            attempt_id=f"{self._id:x}-{self._answered_number}" if self._ordered else None,
            sequence_id=self._id,
            sequence_number=self._number,
            unanswered=unanswered or None,
        )

    def record_response(self) -> None:
        """Record that the consumer has received the result of the latest pop."""
        self._answered_number = self._number
