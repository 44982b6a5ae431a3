"""Detects that the event loop was frozen, for example by SIGSTOP, swapping or a CPU limit.

Clients give up during a freeze, and continue through another server. Whatever waited in the frozen
process could undo their later requests (see docs/decisions/request-forwarding.md).
"""

from collections.abc import Callable
from math import inf
from typing import Final

from attrs import define, field

from dledger_py.runtime import reactor

FREEZE_S: Final = 1.5
"""A stall of this length is a *freeze*. Clients try another member after as little as 2 s."""

CHECK_INTERVAL_S: Final = 0.25


@define(eq=False)
class FreezeWatch:
    """Calls `on_freeze` if `FREEZE_S` has passed between two checks. A busy loop keeps checking."""

    clock_s: Callable[[], float]
    on_freeze: Callable[[], None] = lambda: None
    is_needed: Callable[[], bool] = lambda: True
    count: int = field(default=0, init=False)
    """The number of freezes so far."""
    frozen_at_s: float = field(default=inf, init=False)
    """The time from which a check reports a freeze. A hot path compares it before it checks."""

    def check(self) -> None:
        """Report a freeze that has just ended.

        Other work may run before the timer does, so call this before acting on a request.
        """
        if self.frozen_at_s == inf:
            return
        now_s = self.clock_s()
        was_frozen, self.frozen_at_s = now_s >= self.frozen_at_s, now_s + FREEZE_S
        if was_frozen and self.is_needed():
            self.count += 1
            self.on_freeze()

    async def run(self, after_check: Callable[[], None] | None = None) -> None:
        """Check periodically until cancelled. Freezes are reported only while this runs."""

        def check() -> float:
            self.check()
            if after_check is not None:
                after_check()
            return reactor.next_period(CHECK_INTERVAL_S)

        self.frozen_at_s = self.clock_s() + FREEZE_S
        try:
            await reactor.repeat(reactor.next_period(CHECK_INTERVAL_S), check)
        finally:
            self.frozen_at_s = inf
