"""One request that waits for its answer, by the means of the event loop itself; and the loop's
clock.

AnyIO's events and clock look up the running loop each time. For every message that costs a third of
a send, so a connection looks it up once, here.
"""

import sys
from collections.abc import Awaitable, Callable
from typing import Protocol

from dledger_py.remoting.wire.frame import Frame


class PendingCall(Protocol):
    """Made and awaited by one task; answered or failed later by another."""

    asked_at: float
    due: float

    def __init__(self, asked_at: float, due: float) -> None: ...

    def wait(self) -> Awaitable[Frame]:
        """Await this at once for the answer; it **raises** what the call failed with."""

    def answer(self, frame: Frame) -> None:
        """Wake the waiting task; does nothing if it was cancelled or is awake already."""

    def fail(self, error: Exception) -> None:
        """As `answer`, with an exception."""


def of_this_loop() -> tuple[type[PendingCall], Callable[[], float]]:
    """The `PendingCall` class for the running event loop, and its clock, which is that of
    `anyio.current_time`."""
    trio = sys.modules.get("trio")
    if trio is not None and trio.lowlevel.in_trio_run():
        from dledger_py.client.transport import pending_call_trio

        return pending_call_trio.TrioCall, pending_call_trio.clock()
    from dledger_py.client.transport import pending_call_asyncio

    return pending_call_asyncio.AsyncioCall, pending_call_asyncio.clock()
