"""Rate-limits log messages about closed connections.

Rejected clients retry immediately, so they would otherwise flood the log.
"""

from collections import Counter
from typing import Final

import structlog

log = structlog.get_logger()

PERIOD_S: Final = 60.0
LINES_MAX: Final = 100  # All three limits apply per period.
LINES_PER_REASON_MAX: Final = 20  # This stops one kind of failure from hiding the others.
LINES_PER_ADDRESS_MAX: Final = 3  # for each combination of address and reason


class LogRateLimiter:
    """Counts the log lines in each period, and reports how many of them were suppressed."""

    def __init__(self) -> None:
        self._addresses_by_reason: dict[str, Counter[str]] = {}
        self._lines = self._omitted_lines = 0
        self._until_s = 0.0

    def allows(self, address: str, reason: str, now_s: float) -> bool:
        """Count a log line, and return whether it should be written."""
        if not self._lines:
            self._until_s = now_s + PERIOD_S
        if self._lines < LINES_MAX:
            lines = self._addresses_by_reason.setdefault(reason, Counter())
            if lines[address] < LINES_PER_ADDRESS_MAX and lines.total() < LINES_PER_REASON_MAX:
                lines[address] += 1
                self._lines += 1
                return True
        self._omitted_lines += 1
        return False

    def advance(self, now_s: float) -> None:
        """End the current period if it has elapsed. The next log line starts a new period."""
        if now_s < self._until_s:
            return
        if self._omitted_lines:
            log.warning("remoting.lines_omitted", closed_connections=self._omitted_lines)
        self._addresses_by_reason.clear()
        self._lines = self._omitted_lines = 0
