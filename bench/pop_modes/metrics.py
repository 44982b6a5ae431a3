"""Reads the members' metrics, including the event loop stalls of a period.

A broker samples the delay once per Raft tick (20 ms), so a stall can be up to one tick longer than
the delay that it causes. Time during which the process waits for a core counts as a stall too.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping

import trio
from attrs import frozen

from bench.cluster import TIMEOUT_S, Bench
from toolchain.children import wait_until


async def scrape(bench: Bench) -> list[str]:
    """Return the metrics page of each member."""
    return [await _get(bench.cluster.layout.metrics[node]) for node in bench.cluster.members]


async def metric(bench: Bench, name: str) -> list[float]:
    """Return each member's value of a metric, or 0 if the member does not report it."""
    return [max(samples(page, name).values(), default=0) for page in await scrape(bench)]


async def wait_metric(bench: Bench, name: str, minimum: float) -> None:
    """Wait until a metric has reached `minimum` on every member."""

    async def is_reached() -> bool:
        return min(await metric(bench, name)) >= minimum

    what = f"waiting for {name} to reach {minimum}"
    await wait_until(is_reached, what=what, explain=str, timeout_s=TIMEOUT_S)


def samples(page: str, name: str) -> dict[str, float]:
    """Return the values of one metric on a metrics page, keyed by the text of their labels."""
    lines = (line for line in page.splitlines() if line.startswith((name + "{", name + " ")))
    pairs = (line.removeprefix(name).rsplit(" ", 1) for line in lines)
    return {labels: float(value) for labels, value in pairs}


async def _get(address: str) -> str:
    host, _, port = address.rpartition(":")
    with trio.fail_after(TIMEOUT_S):
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
            return b"".join([chunk async for chunk in stream]).decode()


@frozen
class Delays:
    """A histogram of timer delays on all members."""

    at_most: Mapping[float, int]
    """The number of delays up to each bound, in seconds. The last bound is infinite."""

    @classmethod
    def from_pages(cls, pages: Iterable[str]) -> Delays:
        """Add up the histograms on the members' metrics pages."""
        counts: dict[float, int] = Counter()
        for page in pages:
            for labels, count in samples(page, "dledger_loop_delay_seconds_bucket").items():
                (bound,) = re.findall(r'\ble="([^"]+)"', labels)
                counts[float(bound)] += int(count)
        return cls(dict(sorted(counts.items())))

    def since(self, before: Delays) -> Delays:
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
