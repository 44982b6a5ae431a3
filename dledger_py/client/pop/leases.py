"""Renews the leases of the messages that the application holds.

Invariants:

* The application *holds* a delivered message until it settles it or drops its last reference to it.
  The variable of a loop that waits for its next message does not count as a reference.
* A message that is not held fails just before its lease expires, which frees its slot. Until then,
  it can be held again.
* Only periodic tasks look at the references, so a quick job pays nothing for them.
* No renewal waits for another, so a silent broker group affects only its own messages.

See also: docs/decisions/held-messages.md.
"""

import gc
import math
import sys
from collections.abc import Awaitable, Callable, Mapping
from types import SimpleNamespace
from typing import Any, Final, Generic, Self, TypeVar
from weakref import WeakSet

import anyio
from attrs import define, field

from dledger_py.client.errors import ClientError
from dledger_py.client.failures import FailureReport
from dledger_py.client.logs import escaping_logger
from dledger_py.client.messages import Message, Received
from dledger_py.client.pop.extensions import Extender
from dledger_py.client.pop.handles import PoppedMessage

logger = escaping_logger(__name__)

M = TypeVar("M", bound=Received)

RENEWAL_FRACTION: Final = 0.2
"""How often leases are renewed, as a fraction of the invisible time.

A lease is first renewed after one to two intervals. The remaining time is enough to repeat a
renewal that fails during a leader election.
"""

HOLD_S_MAX: Final = 12 * 3600.0
"""The longest time for which brokers hold the leases of a silent consumer."""

DROPPED_REASON: Final = "the application dropped the message without settling it"


@define(eq=False)
class Loop(Generic[M]):
    """The iterator of one `for` loop. It runs in the consumer's event loop."""

    _receive: Callable[[], Awaitable[M]]
    message: M | None = None
    """The value of the loop's variable."""
    is_waiting: bool = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> M:
        self.is_waiting = True
        try:
            self.message = message = await self._receive()
        finally:
            self.is_waiting = False
        return message


@define(eq=False, kw_only=True)
class LeaseKeeper:
    """Renews the leases of one consumer's delivered messages."""

    extender: Extender
    invisible_s: float
    in_progress: Mapping[int, PoppedMessage]
    """The messages without an outcome, by the `id` of each `Message`."""
    fail: Callable[[Message, FailureReport], None]
    sleep: Callable[[float], Awaitable[None]]
    may_have_dropped: Callable[[], bool]
    """Checks whether the application waits for a message, and so may be done with earlier ones."""
    _loops: WeakSet[Loop[Any]] = field(factory=WeakSet, init=False)

    def open_loop(self, receive: Callable[[], Awaitable[M]]) -> Loop[M]:
        """Return the iterator for a loop over the messages that *receive* returns."""
        loop = Loop(receive)
        self._loops.add(loop)
        return loop

    async def run(self) -> None:
        """Renew leases until cancelled."""
        interval_s = self.invisible_s * RENEWAL_FRACTION
        async with anyio.create_task_group() as renewals:
            renewals.start_soon(self._collect_cycles)
            while True:
                earlier = WeakSet(self.in_progress.values())
                await self.sleep(interval_s)
                left_behind = self._left_in_loop_variables()
                for popped in [old for old in self.in_progress.values() if old in earlier]:
                    remaining_s = popped.until - anyio.current_time()
                    if id(popped.message) in left_behind or not _count_references(popped):
                        if remaining_s <= interval_s:
                            self._fail_dropped(popped.message, remaining_s)
                    # The lease may have been lost, or extended further by the application.
                    elif -math.inf < remaining_s < self.invisible_s:
                        renewals.start_soon(self._renew, popped)

    async def _collect_cycles(self) -> None:
        """Free dropped messages that a reference cycle keeps, usually that of an exception.

        An idle process allocates too little for Python to start a collection by itself.
        """
        while True:
            earlier = WeakSet(self.in_progress.values())
            await anyio.sleep(self.invisible_s)
            is_overdue = any(popped in earlier for popped in self.in_progress.values())
            if is_overdue and self.may_have_dropped() and gc.isenabled():
                gc.collect()

    def _left_in_loop_variables(self) -> set[int]:
        """Return the `id` of each message to which only the variable of a waiting loop refers."""
        left_behind = set()
        for loop in self._loops:
            if loop.is_waiting and loop.message is not None:
                # The synchronous client's loop has a view, and not the consumer's own message.
                consumer_references = id(loop.message) in self.in_progress
                if _count_references(loop) <= 1 + consumer_references:
                    left_behind.add(id(loop.message._delivered()))
        return left_behind

    def _fail_dropped(self, message: Message, remaining_s: float) -> None:
        logger.warning(
            "consumer group %s counts a failed attempt for message %s, because %s. Call ack() or "
            "nack() on each message, or use ack_on_success()",
            self.extender.group,
            message.message_id,
            DROPPED_REASON,
        )
        self.fail(message, FailureReport(reason=DROPPED_REASON, delay_s=max(0.0, remaining_s)))

    async def _renew(self, popped: PoppedMessage) -> None:
        if popped.is_renewing or id(popped.message) not in self.in_progress:
            return
        try:
            await self.extender.extend(popped, self.invisible_s)
        except ClientError as error:
            logger.warning(
                "consumer group %s could not extend the invisible time of message %s, so another "
                "consumer may receive it too: %s",
                self.extender.group,
                popped.message.message_id,
                error,
            )


def _count_references(owner: PoppedMessage | Loop[Received]) -> int:
    """Return how many references to the message of *owner* exist besides its own."""
    unshared = SimpleNamespace(message=object())
    return sys.getrefcount(owner.message) - sys.getrefcount(unshared.message)
