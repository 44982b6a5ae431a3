"""The loop that repeats a failed call. Each caller decides which errors deserve another attempt.

Invariant: the loop never cancels an attempt, because that would hide its outcome. A caller that
must return in time runs the loop in a cancel scope, and then reports `last_error`.

See also: `client.transport.retry` and `admin.requests.leader_changes` classify errors.
"""

from collections.abc import Awaitable, Callable
from math import inf

import anyio


class Retries[ErrorT: Exception]:
    """The attempts of one call.

    An error of the type *on* is retried if fewer than *for_s* seconds have passed since this object
    was created, fewer than *retries_max* retries have been made, and *when* accepts it. *when* is
    called last, so it may report the retry. *pause_s* may be a function of the number of failures.
    """

    def __init__(
        self,
        on: type[ErrorT] | tuple[type[ErrorT], ...],
        *,
        when: Callable[[ErrorT], bool] = lambda _error: True,
        for_s: float = inf,
        retries_max: float = inf,
        pause_s: float | Callable[[int], float],
    ) -> None:
        self._on = on
        self._when = when
        self._retries_max = retries_max
        self._pause_s = pause_s
        self._deadline = anyio.current_time() + for_s
        self._failures = 0
        self.last_error: ErrorT | None = None

    async def run[ResultT](self, attempt: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Call *attempt* until it succeeds. **Raises** the first error that is not retried."""
        while True:
            try:
                return await attempt()
            except self._on as error:
                if not await self.pause_after(error):
                    raise

    async def run_after[ResultT](
        self, error: ErrorT, attempt: Callable[[], Awaitable[ResultT]]
    ) -> ResultT:
        """Continue like `run` after the caller's own first attempt has failed with *error*."""
        if not await self.pause_after(error):
            raise error
        return await self.run(attempt)

    async def pause_after(self, error: ErrorT) -> bool:
        """Count a failed attempt, and pause before the next one. Return False if there is none.

        The caller raises the error again, so that no frame of its traceback refers to it. Such a
        cycle would keep the variables of all those frames alive.
        """
        self._failures += 1
        self.last_error = None
        is_exhausted = self._failures > self._retries_max or anyio.current_time() >= self._deadline
        if is_exhausted or not self._when(error):
            return False
        self.last_error, pause_s = error, self._pause_s
        await anyio.sleep(pause_s(self._failures) if callable(pause_s) else pause_s)
        return True
