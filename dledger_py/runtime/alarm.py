"""A timer that synchronous code can set and move, and that one task waits for."""

from math import inf

import trio


class Alarm:
    """Wakes one task at `deadline`. Moving the deadline does not wake the task."""

    def __init__(self) -> None:
        self.deadline = inf
        """The time on Trio's clock at which the alarm rings. Change it with `set`."""
        self._scope: trio.CancelScope | None = None

    def set(self, deadline: float) -> None:
        """Replace the deadline. `inf` turns the alarm off."""
        self.deadline = deadline
        if self._scope is not None:
            self._scope.deadline = deadline

    async def wait(self) -> None:
        """Wait for the deadline, and then turn the alarm off."""
        try:
            with trio.CancelScope(deadline=self.deadline) as self._scope:
                await trio.sleep_forever()
        finally:
            self._scope = None
        self.deadline = inf
