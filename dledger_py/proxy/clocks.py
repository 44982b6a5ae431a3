"""Tracks the brokers' clocks in the proxy.

Receipt handles and delivery times refer to a broker group's clock. The proxy stores the offset
between that clock and the local monotonic clock. Errors and jumps in the proxy's own wall clock
therefore have no effect.

See also: docs/decisions/stateless-grpc-proxy.md.
"""

import time
from collections.abc import Collection
from statistics import median_low
from typing import Final

import structlog
import trio
from attrs import define, field

log = structlog.get_logger()

SKEW_MS_MAX: Final = 10_000  # A slow response cannot explain a larger difference.


@define(eq=False)
class BrokerClocks:
    """The estimated clock of each broker group. `Brokers` supplies the readings."""

    _offsets_ms: dict[str, int] = field(factory=dict, init=False)
    _skewed_brokers: set[str] = field(factory=set, init=False)

    def now_ms(self, broker: str | None = None) -> int:
        """Return the given broker group's time, or the median across all groups by default.

        Until a broker has reported its time, return this machine's time.
        """
        offsets_ms = self._offsets_ms
        if broker in offsets_ms:
            return _monotonic_ms() + offsets_ms[broker]
        return _monotonic_ms() + median_low(offsets_ms.values()) if offsets_ms else wall_ms()

    def record(self, broker: str, now_ms: int | None) -> None:
        """Record the time from a newly arrived response. Older brokers do not report a time."""
        if now_ms is None:
            self._offsets_ms.pop(broker, None)
            return
        self._offsets_ms[broker] = now_ms - _monotonic_ms()
        ahead_ms = wall_ms() - now_ms
        if abs(ahead_ms) <= SKEW_MS_MAX:
            self._skewed_brokers.discard(broker)
        elif broker not in self._skewed_brokers:
            self._skewed_brokers.add(broker)
            log.warning(
                "proxy.clock_skewed",
                broker=broker,
                ahead_ms=ahead_ms,
                advice="the proxy uses the broker's time; check the clocks of both machines",
            )

    def keep_only(self, brokers: Collection[str]) -> None:
        """Discard the clocks of broker groups that have been removed from the cluster."""
        for broker in self._offsets_ms.keys() - brokers:
            del self._offsets_ms[broker]


def wall_ms() -> int:
    """Return this machine's wall-clock time in milliseconds."""
    return int(time.time() * 1000)


def _monotonic_ms() -> int:
    return int(trio.current_time() * 1000)
