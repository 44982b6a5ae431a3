"""Cancels a handler in the way that code for its event loop expects.

A cancel scope cancels every `await` in its block, as in Trio. Code for asyncio expects a single
cancellation, and then awaits its clean-up, such as a rollback. `Task.cancel` provides that, but it
ignores AnyIO's shields, on which `anyio.to_thread.run_sync` relies. Under asyncio, the block is
therefore cancelled with a scope, and shielded from that scope once it has received a cancellation.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, TypeVar

import anyio
import anyio.lowlevel

T = TypeVar("T")

CLEAN_UP_S: Final = 3.0
"""The time after which a handler's clean-up is cancelled too.

Together with the default drain, this fits into the 30 s that Kubernetes allows for a stop.
"""

CHECKS_MAX: Final = 100
"""For how many iterations of the event loop to wait until AnyIO has delivered a cancellation.

It normally takes one or two. Code that takes longer is inside a shield, so it is written for AnyIO.
"""


class Cancellation:
    """Runs one call, which `cancel` or a time limit can end."""

    def __init__(self) -> None:
        self._scope = anyio.CancelScope()
        self._clean_up = anyio.CancelScope()
        self._task: asyncio.Task[Any] | None = None

    async def run(
        self, function: Callable[[], Awaitable[T]], timeout_s: float | None = None
    ) -> T | None:
        """Return the result of *function*, or None if it was cancelled."""
        timer = None
        if anyio.get_cancelled_exc_class() is asyncio.CancelledError:
            self._task = asyncio.current_task()
            if timeout_s is not None:
                timer = asyncio.get_running_loop().call_later(timeout_s, self.cancel)
        elif timeout_s is not None:
            self._scope.deadline = anyio.current_time() + timeout_s
        try:
            with self._scope, self._clean_up:
                try:
                    return await function()
                except asyncio.CancelledError:
                    # The clean-up may have replaced the exception that the scope would recognise.
                    self._clean_up.shield = False
                    await anyio.lowlevel.checkpoint_if_cancelled()
                    raise
        finally:
            self._task = None
            if timer is not None:
                timer.cancel()
        return None

    @property
    def is_caught(self) -> bool:
        """Whether the call has ended because of this cancellation."""
        return self._scope.cancelled_caught or self._clean_up.cancelled_caught

    def cancel(self) -> None:
        """Cancel the call, even if it has not started yet."""
        earlier_count = self._task.cancelling() if self._task else 0
        self._scope.cancel()
        self._shield_once_delivered(earlier_count, CHECKS_MAX)

    def _shield_once_delivered(self, earlier_count: int, checks_left: int) -> None:
        if self._task is None:
            return
        loop = self._task.get_loop()
        if self._task.cancelling() > earlier_count:
            self._clean_up.shield = True
            self._clean_up.deadline = loop.time() + CLEAN_UP_S
        elif checks_left:
            loop.call_soon(self._shield_once_delivered, earlier_count, checks_left - 1)
