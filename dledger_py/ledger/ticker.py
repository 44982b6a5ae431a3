"""The clock of the Raft core, which delivers ticks one at a time.

The event loop can stall, for example during a long garbage collection or while the machine is
suspended. Ticks that are missed during a stall are not delivered later. A burst of ticks would make
a follower time out even though the leader's messages are waiting in the socket. Instead, the core
is notified of the stall. The notification itself can arrive late, so a leader also checks for a
stall before it relies on its lease.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import structlog
import trio

from dledger_py.actors import SupervisedTask
from dledger_py.runtime.freezes import FREEZE_S
from dledger_py.runtime.histogram import Histogram
from dledger_py.runtime.reactor import repeat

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
        """Create a ticker.

        `stalled` is called before any tick that is more than one interval late. A tick that is more
        than `stall_s` late is also counted and logged.
        """
        self._tick_s = tick_s
        self._tick = tick
        self._stall_s = stall_s
        self._harmless_delay_s = min(tick_s, stall_s, FREEZE_S)
        self._stalled = stalled
        self._next_tick_at = 0.0
        self._frozen_until = -inf
        self.ticks = 0
        self.stalls = 0
        self.delays_s = Histogram()

    @property
    def frozen_until(self) -> float:
        """The Trio time at which the last freeze ended, even if no tick has followed it yet."""
        now = trio.current_time()
        return now if now - self._next_tick_at >= FREEZE_S else self._frozen_until

    def check(self) -> None:
        """Call `stalled` if the next tick is more than one interval late."""
        if trio.current_time() - self._next_tick_at > self._tick_s:
            self._stalled()

    async def work(self) -> None:
        self._next_tick_at = trio.current_time() + self._tick_s
        await repeat(self._next_tick_at, self._deliver_tick)

    def _deliver_tick(self) -> float:
        """Deliver the tick that is due, and return the time of the next one."""
        now = trio.current_time()
        late_s = now - self._next_tick_at
        self.delays_s.add(late_s)
        if late_s > self._harmless_delay_s:
            self._record_delay(now, late_s)
        self.ticks += 1
        self._tick()
        self._next_tick_at += self._tick_s
        return self._next_tick_at

    def _record_delay(self, now: float, late_s: float) -> None:
        if late_s >= FREEZE_S:
            self._frozen_until = now
        if late_s > self._stall_s:
            self.stalls += 1
            log.warning("loop.stalled", late_ms=round(late_s * 1000))
        if late_s > self._tick_s:
            self._next_tick_at = now
            self._stalled()
