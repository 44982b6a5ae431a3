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

from dledger_py.remoting.router import DeferredResponse, RequestContext, Response


@define(eq=False, kw_only=True)
class ForwardedWrite:
    """A write that is being forwarded to the leader and has not received a response yet."""

    context: RequestContext
    deferred: DeferredResponse[Any]
    order: ConnectionOrder
    owner: str
    repeatable: bool
    freezes_before: int
    """The number of the member's freezes that preceded the write."""
    received_at: float
    waits_until: float
    """The time until which the write waits for a leader that accepts it."""
    number: int
    """The sequence number, which increases with each write of the connection."""
    is_in_flight: bool = False
    failed_member: str = ""
    """The leader that most recently was unreachable or did not complete the write."""
    retry_at: float = 0.0
    """When `failed_member` may be tried again."""
    rejection: Response[Any] | None = None
    """The latest rejection by a leader."""
    may_be_stored: bool = False
    """Whether an earlier attempt failed with an unknown outcome."""
    was_rejected: bool = False
    """Whether the latest attempt definitely had no effect."""
    is_overtaken: bool = False
    """Whether a later write may have been executed after this one was rejected."""


@define(eq=False)
class ConnectionOrder:
    """The outstanding writes of one connection."""

    connection_id: int
    unsent: list[ForwardedWrite] = field(factory=list, init=False)
    """The writes that are waiting to be sent, oldest first."""
    has_task: bool = field(default=False, init=False)
    """Whether a task is working on `unsent`."""
    _next_number: int = 0
    _in_flight: int = 0
    _one_at_a_time: bool = False
    _probe: ForwardedWrite | None = None  # The latest write that was sent alone.
    _last_unrejected: int = -1  # The highest such number since nothing was in flight.
    _changed: trio.Event | None = None

    @property
    def is_empty(self) -> bool:
        return not self.unsent and not self._in_flight

    @property
    def may_send(self) -> bool:
        """Whether the oldest unsent write may be sent."""
        return not (self._one_at_a_time and self._in_flight)

    @property
    def may_send_run(self) -> bool:
        """Whether several new writes may be sent together."""
        return not (self._one_at_a_time or self.unsent)

    def take_number(self) -> int:
        self._next_number += 1
        return self._next_number - 1

    async def wait_changed(self) -> None:
        """Wait until an attempt ends, the leader changes, or `wake` is called."""
        self._changed = trio.Event()
        await self._changed.wait()

    def wake(self) -> None:
        if self._changed is not None:
            self._changed.set()

    def mark_sent(self, write: ForwardedWrite) -> None:
        """Record that the write is being sent to the leader in this step of the event loop."""
        self.unsent.remove(write)
        write.is_in_flight, write.was_rejected = True, False
        self._in_flight += 1
        if self._one_at_a_time:
            self._probe = write

    def mark_run_sent(self, count: int) -> int:
        """Record that new writes are being sent together, and return the number of the first."""
        self._in_flight += count
        self._next_number += count
        return self._next_number - count

    def leader_changed(self) -> None:
        """Make the next write wait for the responses to those in flight."""
        self._one_at_a_time = True
        self.wake()

    def requeue(self, write: ForwardedWrite) -> None:
        """Record that a write in flight needs another attempt. It keeps its place in the order."""
        self._one_at_a_time = True
        insort(self.unsent, write, key=attrgetter("number"))
        self._end_attempt(write)

    def end(self, write: ForwardedWrite) -> None:
        """Record that the write needs no further attempts."""
        if write.is_in_flight:
            self._end_attempt(write)
            if write is self._probe:
                self._one_at_a_time = False
        else:
            self.unsent.remove(write)
            self.wake()

    def end_attempts(self, count: int, last_unrejected: int) -> None:
        """Record the outcomes of writes in flight, and the highest number that was not rejected."""
        self._in_flight -= count
        self._last_unrejected = max(self._last_unrejected, last_unrejected)
        self.wake()
        if self._in_flight:
            return
        for earlier_write in self.unsent:
            if earlier_write.number >= self._last_unrejected:
                break
            earlier_write.is_overtaken = earlier_write.is_overtaken or earlier_write.was_rejected
        self._last_unrejected = -1

    def _end_attempt(self, write: ForwardedWrite) -> None:
        write.is_in_flight = False
        self.end_attempts(1, -1 if write.was_rejected else write.number)
