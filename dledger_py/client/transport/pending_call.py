"""Pending calls and other primitives, implemented directly on the running event loop.

AnyIO's events and clock look up the running loop on every use, which would account for a third of
the cost of a send. With this module, a connection looks up the loop only once.
"""

import sys
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, Protocol

from dledger_py.remoting.wire.frame import Frame


class Timed(Protocol):
    """The times of a request in flight."""

    sent_at: float
    due: float
    """When the request times out, unless a slow transfer postpones that."""
    deadline: float
    """The limit for postponing `due`."""


class PendingCall(Timed, Protocol):
    """A request in flight. One task waits for it, and another task sets the response or error."""

    def __init__(self, sent_at: float, due: float, deadline: float = inf) -> None: ...

    def wait(self) -> Awaitable[Frame]:
        """Return an awaitable for the response or error. It must be awaited immediately."""

    def set_response(self, frame: Frame) -> None:
        """Deliver the response, unless the waiting task was cancelled or already woken."""

    def fail(self, error: Exception) -> None:
        """Raise *error* in the waiting task, unless the task was cancelled or already woken."""


class Unawaited:
    """A request in flight whose only purpose is to time out if the server is silent."""

    sent_at = due = deadline = 0.0

    def set_response(self, frame: Frame) -> None: ...

    def fail(self, error: Exception) -> None: ...


class Event(Protocol):
    """The event loop's own event. Waiting for one that is set need not be a checkpoint."""

    def set(self) -> object: ...

    def is_set(self) -> bool: ...

    async def wait(self) -> object: ...


class Backend(Protocol):
    """The module that implements these for one kind of event loop."""

    @property
    def Call(self) -> type[PendingCall]: ...

    @property
    def Event(self) -> Callable[[], Event]: ...

    @property
    def CancelScope(self) -> Callable[[], Any]:
        """The cheapest class that works like `anyio.CancelScope`."""

    @property
    def create_task_group(self) -> Callable[[], Any]:
        """The cheapest function that works like `anyio.create_task_group`."""

    def clock(self) -> Callable[[], float]:
        """Return a faster `anyio.current_time` for the running loop."""

    def scheduler(self) -> Callable[[Callable[[], object]], object]:
        """Return a function with which any thread can schedule a callback in the running loop.

        That function **raises** RuntimeError if the loop has ended.
        """


def running_backend() -> Backend:
    """Return the implementation for the running event loop."""
    lowlevel = getattr(sys.modules.get("trio"), "lowlevel", None)  # A thread may be importing it.
    if lowlevel is not None and lowlevel.in_trio_run():
        from dledger_py.client.transport import pending_call_trio

        return pending_call_trio
    from dledger_py.client.transport import pending_call_asyncio

    return pending_call_asyncio
