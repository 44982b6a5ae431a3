"""The asyncio implementation of `pending_call`."""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf

import anyio

from dledger_py.remoting.wire.frame import Frame

Event = asyncio.Event
CancelScope = anyio.CancelScope
create_task_group = anyio.create_task_group


def clock() -> Callable[[], float]:
    """Return the running loop's clock function."""
    return asyncio.get_running_loop().time


def scheduler() -> Callable[[Callable[[], object]], object]:
    """Return the running loop's function that schedules a callback from any thread."""
    return asyncio.get_running_loop().call_soon_threadsafe


class Call:
    """A `PendingCall` that is based on an asyncio future."""

    __slots__ = ("_future", "deadline", "due", "sent_at")

    def __init__(self, sent_at: float, due: float, deadline: float = inf) -> None:
        self.sent_at = sent_at
        self.due = due
        self.deadline = deadline
        self._future: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()

    def wait(self) -> Awaitable[Frame]:
        return self._future

    def set_response(self, frame: Frame) -> None:
        if not self._future.done():  # The task may have been cancelled and not yet resumed.
            self._future.set_result(frame)

    def fail(self, error: Exception) -> None:
        if not self._future.done():
            self._future.set_exception(error)
