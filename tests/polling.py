"""Waits for a condition, in tests with and without an event loop."""

import inspect
import time
from collections.abc import Callable
from typing import Any

import anyio

PATIENCE_S = 90.0
"""How long a test waits on a busy machine. A failed election is retried after 10 to 20 s."""

POLL_S = 0.005
"""A shorter pause would take the GIL from the threads that the caller is waiting for."""


class WaitTimedOut(AssertionError):
    """A condition did not become true in time."""

    def __init__(self, what: object, timeout_s: float, outcome: object) -> None:
        super().__init__(f"timed out after {timeout_s:g} s: {what} (last outcome: {outcome!r})")


class Changes:
    """Wakes the callers of `wait_until`, so that they also see a state that lasts only briefly."""

    def __init__(self) -> None:
        self._event: anyio.Event | None = None

    def notify(self) -> None:
        if self._event is not None:
            self._event.set()
            self._event = None

    async def wait(self) -> None:
        self._event = self._event or anyio.Event()
        await self._event.wait()


async def wait_until(
    condition: Callable[[], Any],
    what: str = "",
    *,
    timeout_s: float = PATIENCE_S,
    interval_s: float = POLL_S,
    changes: Changes | None = None,
    retry_on: type[Exception] | tuple[type[Exception], ...] = (),
) -> Any:
    """Call `condition` until it returns a true value, and return that value.

    The condition may be asynchronous. It is checked every `interval_s`, and also after each of the
    `changes`. An interval of 0 checks it after every step of the event loop, and lets no virtual
    time pass. An exception of a type in `retry_on` counts as false.

    **Raises** WaitTimedOut after `timeout_s`. The message names `what` and the last outcome.
    """
    outcome = None
    with anyio.move_on_after(timeout_s):
        while True:
            try:
                result = condition()
                outcome = await result if inspect.isawaitable(result) else result
            except retry_on as error:
                outcome = error
            else:
                if outcome:
                    return outcome
            if changes is None:
                await anyio.sleep(interval_s)
            else:
                with anyio.move_on_after(interval_s):
                    await changes.wait()
    raise WaitTimedOut(what or condition, timeout_s, outcome)


def block_until(
    condition: Callable[[], Any],
    what: str = "",
    *,
    timeout_s: float = PATIENCE_S,
    interval_s: float = POLL_S,
) -> Any:
    """Like `wait_until`, for a test without an event loop. The condition may block."""
    deadline = time.monotonic() + timeout_s
    while not (outcome := condition()):
        if time.monotonic() > deadline:
            raise WaitTimedOut(what or condition, timeout_s, outcome)
        time.sleep(interval_s)
    return outcome


async def wait_next_poll(interval_s: float = POLL_S) -> None:
    """Pause in a loop that does more than wait for one condition."""
    await anyio.sleep(interval_s)
