"""The clock of the Raft core.

The event loop can stall, for example during a long garbage collection or while the machine is
suspended. Ticks that are missed during a stall are not delivered later. A burst of ticks would make
a follower time out even though the leader's messages are waiting in the socket. Instead, the core
is notified of the stall. The notification itself can arrive late, so a leader also checks for a
stall before it relies on its lease.

An idle member sleeps through the ticks that would have no effect. These *deferred* ticks reach the
core before any later event does, so the core sees the same sequence of events as if each had
been on time. They are limited to one short sleep, however long a stall lasts.
"""

from collections.abc import Callable
from math import inf
from typing import Final

import structlog
import trio

from dledger_py.actors import SupervisedTask
from dledger_py.runtime.freezes import FREEZE_S
from dledger_py.runtime.histogram import Histogram
from dledger_py.runtime.reactor import repeat

log = structlog.get_logger()

SLEEP_MAX_S: Final = 0.1
"""The longest sleep of an idle member. A stall is measured from the end of the sleep."""


class RaftTicker(SupervisedTask):
    """Calls `tick` every `tick_s` seconds, except for the deferred ticks."""

    def __init__(
        self,
        tick_s: float,
        tick: Callable[[], None],
        *,
        stall_s: float,
        stalled: Callable[[], None],
        idle_ticks: Callable[[], int] = lambda: 0,
    ) -> None:
        """Create a ticker.

        `stalled` is called before any tick that is more than one interval late. A tick that is more
        than `stall_s` late is also counted and logged. `idle_ticks` returns the number of ticks
        that may be deferred.
        """
        self._tick_s = tick_s
        self._tick = tick
        self._stall_s = stall_s
        self._harmless_delay_s = min(tick_s, stall_s, FREEZE_S)
        self._stalled = stalled
        self._idle_ticks = idle_ticks
        self._deferred_max = max(0, round(min(SLEEP_MAX_S, stall_s) / tick_s) - 1)
        self._sleep = trio.CancelScope()
        self._next_tick_at = 0.0
        self._frozen_at = 0.0
        self._frozen_until = -inf
        self.deferred = 0
        """The number of ticks before the next call of `tick` that have not been delivered."""
        self.ticks = 0
        self.stalls = 0
        self.delays_s = Histogram()

    @property
    def frozen_until(self) -> float:
        """The Trio time at which the last freeze ended, even if no tick has followed it yet."""
        now = trio.current_time()
        return now if now >= self._frozen_at else self._frozen_until

    def check(self) -> None:
        """Call `stalled` if the next tick is more than one interval late."""
        if trio.current_time() - self._next_tick_at > self._tick_s:
            self._stalled()

    def take_deferred(self) -> int:
        """Return the number of deferred ticks that are due. The caller must deliver them."""
        not_due = max(0, int((self._next_tick_at - trio.current_time()) / self._tick_s))
        due = max(0, self.deferred - not_due)
        self.deferred -= due
        self.ticks += due
        return due

    def wake_unless_idle(self) -> None:
        """Deliver the deferred ticks on time if an event has given one of them an effect."""
        if self._idle_ticks() < self.deferred:
            self._next_tick_at -= self.deferred * self._tick_s
            self.deferred = 0
            self._sleep.cancel()

    async def work(self) -> None:
        self._next_tick_at = trio.current_time() + self._tick_s
        self._frozen_at = self._next_tick_at + FREEZE_S
        while True:
            with trio.CancelScope() as self._sleep:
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
        self._frozen_at = self._next_tick_at + FREEZE_S
        if idle_ticks := self._idle_ticks():
            self.deferred = min(idle_ticks, self._deferred_max)
            self._next_tick_at += self.deferred * self._tick_s
        return self._next_tick_at

    def _record_delay(self, now: float, late_s: float) -> None:
        if now >= self._frozen_at:
            self._frozen_until = now
        if late_s > self._stall_s:
            self.stalls += 1
            log.warning("loop.stalled", late_ms=round(late_s * 1000))
        if late_s > self._tick_s:
            self._next_tick_at = now
            self._stalled()
