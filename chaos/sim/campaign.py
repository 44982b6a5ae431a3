"""Runs many seeds and aggregates their results."""

import time
from collections.abc import Iterator, Sequence

from attrs import define, field

from chaos.sim.run import Result, run

Setting = tuple[str, int]
"""A profile and a number of members."""


@define
class Totals:
    """The accumulated statistics of many runs."""

    start_s: float = field(factory=time.monotonic)
    runs: int = 0
    simulated_s: float = 0.0
    events: int = 0
    elections: int = 0
    committed: int = 0
    acknowledged: int = 0
    reads: int = 0
    transfers: int = 0
    changes: int = 0
    drops: int = 0
    installs: int = 0
    faults: dict[str, int] = field(factory=dict)
    trace: int = 0

    def add(self, result: Result) -> None:
        self.runs += 1
        self.simulated_s += result.simulated_s
        self.events += result.events
        self.elections += result.elections
        self.committed += result.committed
        self.acknowledged += result.acknowledged
        self.reads += result.reads
        self.transfers += result.transfers
        self.changes += result.changes
        self.drops += result.drops
        self.installs += result.installs
        self.trace = result.trace
        for kind, times in result.faults:
            self.faults[kind] = self.faults.get(kind, 0) + times

    def describe(self) -> str:
        """Return a summary, including the last run's checksum for comparison with a rerun."""
        elapsed_s = time.monotonic() - self.start_s
        faults = ", ".join(f"{times} {kind}" for kind, times in sorted(self.faults.items()))
        return (
            f"{self.runs} runs passed: {self.simulated_s / 3600:.2f} simulated hours in "
            f"{elapsed_s:.1f} s ({self.simulated_s / elapsed_s:.0f} times real time, "
            f"{self.simulated_s / elapsed_s / 60:.2f} hours per minute)\n  {self.events} events, "
            f"{self.elections} elections, {self.committed} entries, {self.reads} reads, "
            f"{self.transfers} transfers, {self.changes} changes, {self.drops} trims, "
            f"{self.installs} copies\n  faults: {faults or 'none'}\n  last trace {self.trace:08x}"
        )


def results(
    first_seed: int, settings: Sequence[Setting], runs: int, hours: float, seconds: float
) -> Iterator[Result]:
    """Run consecutive seeds, cycling through `settings`, and yield their results.

    Stop after `runs` seeds or, if `hours` is not 0, after that many simulated hours.
    """
    simulated_s = 0.0
    count = 0
    while simulated_s < hours * 3600 if hours else count < runs:
        profile, members = settings[count % len(settings)]
        result = run(first_seed + count, profile, members, seconds)
        simulated_s += result.simulated_s
        count += 1
        yield result
