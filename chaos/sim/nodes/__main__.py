"""Simulate complete brokers: `python -m chaos.sim.nodes --seed 42 --runs 10`.

The exit status is 1 if an invariant is violated, or if `--all-pairs` finds a missing pair.
"""

import argparse
import sys
import time
from collections import Counter
from collections.abc import Iterator
from itertools import chain, count

from attrs import define, field

from chaos.sim.nodes.coverage import Coverage
from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.plan import shrink
from chaos.sim.nodes.run import SECONDS, Result, members_of, mix_of, plan_of, run

SHRINK_RUNS = 60
"""The maximum number of times that a failing seed is rerun with fewer faults."""

RUNS_PER_REPORT = 20

EXTRA_RUNS_MAX = 50
"""How many more seeds `--all-pairs` may run for the pairs that are still missing."""

CANDIDATE_SEEDS = 1000
"""The number of seeds from which those runs are chosen."""

SUMS = (
    "acknowledged",
    "deliveries",
    "losses",
    "leases",
    "chunks",
    "bucket_failures",
    "frames",
    "elections",
    "starts",
    "fail_stops",
    "states_compared",
    "committed_bytes",
)


@define
class Totals:
    """The accumulated statistics of many runs."""

    start_s: float = field(factory=time.process_time)
    runs: int = 0
    simulated_s: float = 0.0
    sums: Counter[str] = field(factory=Counter)
    faults: Counter[str] = field(factory=Counter)
    coverage: Coverage = field(factory=Coverage)
    trace: int = 0

    def add(self, result: Result) -> None:
        self.runs += 1
        self.simulated_s += result.simulated_s
        self.trace = result.trace
        self.sums.update({name: getattr(result, name) for name in SUMS})
        self.faults.update(dict(result.faults))
        self.coverage.add(result.exercised)

    def progress(self) -> str:
        cpu_s = time.process_time() - self.start_s
        return (
            f"{self.runs} runs passed: {self.simulated_s / 3600:.2f} simulated hours in "
            f"{cpu_s:.1f} s of CPU time ({self.simulated_s / cpu_s:.1f} times real time); "
            f"{len(self.coverage.missing())} pairs of features were not reached"
        )

    def describe(self) -> str:
        """Return a summary, including the last run's checksum for comparison with a rerun."""
        faults = ", ".join(f"{times} {kind}" for kind, times in sorted(self.faults.items()))
        sums = ", ".join(f"{number} {name.replace('_', ' ')}" for name, number in self.sums.items())
        return (
            f"Runs that exercised each pair of features:\n{self.coverage.describe()}\n"
            f"{self.progress()}\n  {sums}\n  faults: {faults or 'none'}\n"
            f"  last trace {self.trace:08x}"
        )


def main() -> int:
    """Run the seeds. At the first violation, shrink the plan and print the last events."""
    options = _parse_arguments()
    totals = Totals()
    extra = _results_for_missing_pairs(options, totals) if options.all_pairs else ()
    for result in chain(_results(options), extra):
        if result.violation:
            _print_failure(result, options)
            return 1
        totals.add(result)
        if totals.runs % RUNS_PER_REPORT == 0:
            print(totals.progress(), flush=True)
    print(totals.describe())
    if options.all_pairs and (missing := totals.coverage.missing()):
        print("never exercised together:", "; ".join(" and ".join(pair) for pair in missing))
        return 1
    return 0


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m chaos.sim.nodes", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--runs", type=int, default=1, help="the number of seeds to run")
    parser.add_argument(
        "--hours", type=float, default=0.0, help="simulated hours to run (overrides --runs)"
    )
    parser.add_argument(
        "--members", type=int, choices=(3, 5), nargs="+", help="the group sizes to use in turn"
    )
    parser.add_argument(
        "--seconds", type=float, default=SECONDS, help="simulated seconds of faults per run"
    )
    parser.add_argument(
        "--mix",
        "--workloads",
        choices=[*Workload, *Feature],
        nargs="*",
        metavar="NAME",
        help=f"use these instead of the seed's own: {', '.join([*Workload, *Feature])}",
    )
    parser.add_argument(
        "--all-pairs", action="store_true", help="fail unless every pair of features is reached"
    )
    parser.add_argument(
        "--no-shrink", action="store_true", help="do not shrink the plan of a failing run"
    )
    parser.add_argument(
        "--events", type=int, default=80, help="the number of events to print after a failure"
    )
    return parser.parse_args()


def _results(options: argparse.Namespace) -> Iterator[Result]:
    parts: list[Workload | Feature] = [*Workload, *Feature]
    mix = (
        Mix.of(*(part for part in parts if part in options.mix))
        if options.mix is not None
        else None
    )
    simulated_s = 0.0
    for number in count():
        if simulated_s >= options.hours * 3600 if options.hours else number >= options.runs:
            return
        seed = options.seed + number
        members = members_of(seed)
        if options.members:
            members = options.members[number % len(options.members)]
        result = run(seed, members, options.seconds, mix=mix)
        simulated_s += result.simulated_s
        yield result


def _results_for_missing_pairs(options: argparse.Namespace, totals: Totals) -> Iterator[Result]:
    """Run those of the following seeds that draw the most pairs which no run has exercised yet."""
    first = options.seed + totals.runs
    drawn = {seed: mix_of(seed).features for seed in range(first, first + CANDIDATE_SEEDS)}
    for _ in range(EXTRA_RUNS_MAX):
        if not (missing := totals.coverage.missing()):
            return
        gains = {seed: sum(map(features.issuperset, missing)) for seed, features in drawn.items()}
        seed = max(gains, key=gains.__getitem__)
        del drawn[seed]
        yield run(seed, members_of(seed), options.seconds)


def _print_failure(result: Result, options: argparse.Namespace) -> None:
    seed, members, seconds, mix = result.seed, result.members, options.seconds, result.mix
    faults = plan_of(seed, members, seconds, mix)
    if not options.no_shrink:
        print(f"seed {seed} failed: {result.violation}\nshrinking its plan", flush=True)
        faults = shrink(
            faults,
            lambda fewer: bool(run(seed, members, seconds, fewer, mix=mix).violation),
            SHRINK_RUNS,
        )
        result = run(seed, members, seconds, faults, mix=mix)
    print("\n".join(result.lines[-options.events :]))
    print("faults:" if options.no_shrink else "faults that reproduce the failure:")
    for fault in faults:
        print(f"  {fault}")
    print(f"mix: {mix}\nseed {seed} ({members} members, {seconds:g} s): {result.violation}")


if __name__ == "__main__":
    sys.exit(main())
