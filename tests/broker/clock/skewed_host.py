"""A host whose wall clock is wrong."""

import time

from dledger_py.runtime.host import RealHost

FOUR_DAYS_MS = 4 * 86_400_000


class SkewedHost(RealHost):
    error_ms = 0

    def now_ns(self):
        return time.time_ns() + self.error_ms * 1_000_000
