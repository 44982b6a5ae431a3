"""Turns the counts of reached limits into a metric, and decides when each deserves an event."""

from typing import Final

import structlog
from attrs import define, field

from dledger_py.limits import ReachedLimits
from dledger_py.monitoring.samples import Samples

log = structlog.get_logger()

REPEAT_INTERVAL_S: Final = 300.0
"""How long a limit and its owner are not reported again."""

REPORTED_MAX: Final = 1_000
"""The maximum number of events in that interval."""


def collect_limits(samples: Samples, limits: ReachedLimits) -> None:
    """Add a counter for each limit and owner."""
    for limit, counts in limits.counts.items():
        for owner, count in counts.items():
            samples.counter(
                "dledger_limit_reached_total",
                "How often an owner was refused or held back by its share of a limit.",
                count,
                limit=limit,
                owner=owner,
            )


@define(eq=False)
class LimitEvents:
    """Selects the `limit.reached` events of one server."""

    _limits: ReachedLimits
    _reported_s: dict[tuple[str, str], float] = field(factory=dict, init=False)

    def due(self, now_s: float) -> list[tuple[str, str, str]]:
        """Return the limit, the owner and the text of each event to report now."""
        recent = self._limits.take_recent()
        if not recent:
            return []
        reported_s = self._reported_s = {
            key: at_s for key, at_s in self._reported_s.items() if now_s - at_s < REPEAT_INTERVAL_S
        }
        new = [key for key in recent if key not in reported_s][: REPORTED_MAX - len(reported_s)]
        reported_s.update(dict.fromkeys(new, now_s))
        return [
            (limit, owner, f"{owner} has used up its share of the limit {limit!r}")
            for limit, owner in new
        ]

    def log_due(self, now_s: float) -> None:
        """Log the events that are due, for a server that has no table of events."""
        for limit, owner, text in self.due(now_s):
            log.warning("limit.reached", subject=owner, text=text, limit=limit)
