"""The core's clock: one tick after another, never several at once.

Ticks that a stalled loop missed (a long garbage collection, a suspended machine) are not made up
for: in a row they would look like silence from a leader whose messages wait unread in the socket. A
leader that relies on a lease is told that time is missing, and checks for it before it uses the
lease, since a stall delays the report as well.
"""

from __future__ import annotations

from collections.abc import Callable

import structlog
import trio

from dledger_py.actors import SupervisedTask
from dledger_py.runtime.histogram import Histogram

log = structlog.get_logger()


class RaftTicker(SupervisedTask):
    """Calls `tick` every `tick_s` seconds."""

    def __init__(
        self,
        tick_s: float,
        tick: Callable[[], None],
        *,
        stall_s: float,
        stalled: Callable[[], None],
    ) -> None:
        """`stalled` is called before a tick that comes after the next one was due; a tick later
        than `stall_s` is also counted and logged."""
        self._tick_s = tick_s
        self._tick = tick
        self._stall_s = stall_s
        self._stalled = stalled
        self._due = 0.0
        self.ticks = 0
        self.stalls = 0
        self.delays_s = Histogram()

    def check(self) -> None:
        """Call `stalled` if a tick is overdue."""
        if trio.current_time() - self._due > self._tick_s:
            self._stalled()

    async def work(self) -> None:
        self._due = trio.current_time()
        while True:
            self._due += self._tick_s
            await trio.sleep_until(self._due)
            late_s = trio.current_time() - self._due
            self.delays_s.add(late_s)
            if late_s > self._stall_s:
                self.stalls += 1
                log.warning("loop.stalled", late_ms=round(late_s * 1000))
            if late_s > self._tick_s:
                self._due += late_s
                self._stalled()
            self.ticks += 1
            self._tick()
