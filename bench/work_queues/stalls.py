"""Reads the event loop stalls of a period from the brokers' histogram of timer delays.

A broker samples the delay once per Raft tick (20 ms), so a stall can be up to one tick longer than
the delay that it causes. Time during which the process waits for a core counts as a stall too.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping

from attrs import frozen

from bench.work_queues.harness import samples


@frozen
class Delays:
    """A histogram of timer delays on all members."""

    at_most: Mapping[float, int]
    """The number of delays up to each bound, in seconds. The last bound is infinite."""

    @classmethod
    def from_pages(cls, pages: Iterable[str]) -> "Delays":
        """Add up the histograms on the members' metrics pages."""
        counts: dict[float, int] = Counter()
        for page in pages:
            for labels, count in samples(page, "dledger_loop_delay_seconds_bucket").items():
                (bound,) = re.findall(r'\ble="([^"]+)"', labels)
                counts[float(bound)] += int(count)
        return cls(dict(sorted(counts.items())))

    def since(self, before: "Delays") -> "Delays":
        return Delays({bound: n - before.at_most[bound] for bound, n in self.at_most.items()})

    def count_above(self, bound_s: float) -> int:
        """Return the number of delays above one of the histogram's bounds."""
        return self.at_most[math.inf] - self.at_most[bound_s]

    def longest(self) -> str:
        """Describe the bucket that contains the longest delay."""
        lower_s = max((bound for bound in self.at_most if self.count_above(bound)), default=0)
        upper_s = min(bound for bound in self.at_most if bound > lower_s)
        if upper_s == math.inf:
            return f"over {lower_s * 1000:g} ms"
        return f"{lower_s * 1000:g} to {upper_s * 1000:g} ms"
