"""Preserves the order of a client connection's writes while a member forwards or queues them.

Invariants:

- A write is sent to the leader only after all earlier writes on its connection have been sent or
  have completed.
- After a failed attempt or a change of leader, the writes on that connection are sent one at a time
  until a leader executes one of them. The writes in flight therefore all go to the same leader, and
  none of them is repeated before the others have their responses.
- A rejected write is not repeated if the leader may have executed a later one.
"""

from bisect import insort
from operator import attrgetter
from typing import Any

import trio
from attrs import define, field

from dledger_py.remoting.router import DeferredResponse, RequestContext


@define(eq=False, kw_only=True)
class ForwardedWrite:
    """A write that is being forwarded to the leader and has not received a response yet."""

    context: RequestContext
    deferred: DeferredResponse[Any]
    owner: str
    repeatable: bool
    freezes_before: int
    """The number of the member's freezes that preceded the write."""
    received_at: float
    number: int
    """The sequence number, which increases with each write."""
    may_be_stored: bool = False
    """Whether an earlier attempt failed with an unknown outcome."""
    was_rejected: bool = False
    """Whether the latest attempt definitely had no effect."""
    is_overtaken: bool = False
    """Whether a later write may have been executed after this one was rejected."""
    is_in_flight: bool = False
    has_ended: bool = False
    turn: trio.Event | None = None

    def is_open(self) -> bool:
        """Return False once the client has disconnected or the write has been handled."""
        return not self.has_ended and not self.deferred.abandoned


@define(eq=False)
class ConnectionOrder:
    """The outstanding writes of one connection."""

    _unsent: list[ForwardedWrite] = field(factory=list)
    _in_flight: int = 0
    _one_at_a_time: bool = False
    _probe: ForwardedWrite | None = None  # The latest write that was sent alone.
    _last_unrejected: int = -1  # The highest such number since nothing was in flight.

    @property
    def is_empty(self) -> bool:
        return not self._unsent and not self._in_flight

    def unsent(self) -> tuple[ForwardedWrite, ...]:
        """Return the writes that are waiting to be sent, oldest first."""
        return tuple(self._unsent)

    def add(self, write: ForwardedWrite) -> None:
        self._unsent.append(write)

    async def wait_turn(self, write: ForwardedWrite) -> None:
        """Wait until the write may be sent or has completed. Yield only if waiting is necessary."""
        while not write.has_ended and not self._is_next(write):
            write.turn = trio.Event()
            await write.turn.wait()

    def mark_sent(self, write: ForwardedWrite) -> None:
        """Record that the write is being sent to the leader in this step of the event loop."""
        self._unsent.remove(write)
        write.is_in_flight = True
        self._in_flight += 1
        if self._one_at_a_time:
            self._probe = write
        self._wake_next()

    def leader_changed(self) -> None:
        """Make the next write wait for the responses to those in flight."""
        self._one_at_a_time = True

    def requeue(self, write: ForwardedWrite) -> None:
        """Record that no leader accepted the write. It keeps its position in the order."""
        self._one_at_a_time = True
        if write.is_in_flight:
            insort(self._unsent, write, key=attrgetter("number"))
            self._end_attempt(write)
            self._wake_next()

    def end(self, write: ForwardedWrite) -> None:
        """Record that the write needs no further attempts. A second call has no effect."""
        if write.has_ended:
            return
        write.has_ended = True
        if write.is_in_flight:
            self._end_attempt(write)
            if write is self._probe:
                self._one_at_a_time = False
        else:
            self._unsent.remove(write)
        if write.turn is not None:
            write.turn.set()
        self._wake_next()

    def _end_attempt(self, write: ForwardedWrite) -> None:
        write.is_in_flight = False
        self._in_flight -= 1
        if not write.was_rejected:
            self._last_unrejected = max(self._last_unrejected, write.number)
        if self._in_flight:
            return
        for earlier_write in self._unsent:
            if earlier_write.number >= self._last_unrejected:
                break
            earlier_write.is_overtaken = earlier_write.is_overtaken or earlier_write.was_rejected
        self._last_unrejected = -1

    def _is_next(self, write: ForwardedWrite) -> bool:
        return write is self._unsent[0] and not (self._one_at_a_time and self._in_flight)

    def _wake_next(self) -> None:
        if self._unsent and (turn := self._unsent[0].turn) is not None:
            turn.set()
