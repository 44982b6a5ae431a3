"""Makes one timeout cover all the steps of a call. This is not part of the public API.

`within` limits async code. `time_limit` limits the calls that a thread or greenlet makes to a
synchronous client.
"""

import math
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from threading import TIMEOUT_MAX
from typing import Final, Protocol

import anyio

from dledger_py.client.errors import CallTimedOut

GRACE_S: Final = 0.2
"""How long a step that has the same timeout may take to raise its own, more specific error."""

_deadline: ContextVar[float] = ContextVar("deadline", default=math.inf)


@contextmanager
def within(timeout_s: float, operation: str) -> Iterator[None]:
    """Cancel the block after *timeout_s*, and raise CallTimedOut."""
    with anyio.move_on_after(timeout_s + GRACE_S) as scope:
        yield
    if scope.cancelled_caught:
        raise CallTimedOut(f"{operation} did not complete within {max(0, timeout_s):.3g} s")


@contextmanager
def time_limit(timeout_s: float) -> Iterator[None]:
    """Make the blocking calls in the block share *timeout_s*. An earlier limit still applies."""
    token = _deadline.set(min(_deadline.get(), time.monotonic() + timeout_s))
    try:
        yield
    finally:
        _deadline.reset(token)


class _HasTimeout(Protocol):
    _timeout_s: float


def one_timeout(client: _HasTimeout, fraction: float = 1.0) -> AbstractContextManager[None]:
    """Return a `time_limit` of the default timeout of *client*, or of a *fraction* of it."""
    return time_limit(client._timeout_s * fraction)


def remaining_s() -> float:
    """Return the time that the current `time_limit` leaves, which is infinite if there is none."""
    return max(0.0, _deadline.get() - time.monotonic())


def as_lock_timeout(timeout_s: float) -> float:
    """Return the nearest timeout that the `threading` module accepts."""
    return min(max(0.0, timeout_s), TIMEOUT_MAX)


async def run_within[T](timeout_s: float, function: Callable[[], Awaitable[T]]) -> T:
    """Run a thread's call in the event loop, in the time that its `time_limit` has left."""
    _deadline.set(math.inf)  # The tasks that the call starts inherit this, and may outlive it.
    with within(timeout_s, "the call"):
        return await function()
