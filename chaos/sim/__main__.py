"""Simulate a Raft cluster: `python -m chaos.sim --seed 42 --runs 100 --profile hell`.

The exit status is 1 if an invariant is violated.
"""

import argparse
import sys
from itertools import product

from chaos.sim.campaign import Totals, results
from chaos.sim.profiles import PROFILES

RUNS_PER_REPORT = 500
"""The number of runs between progress reports."""


def main() -> int:
    """Run the requested seeds. Stop at the first violation and print the last events before it."""
    parser = argparse.ArgumentParser(prog="python -m chaos.sim", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--runs", type=int, default=1, help="the number of seeds to run")
    parser.add_argument(
        "--hours", type=float, default=0.0, help="simulated hours to run (overrides --runs)"
    )
    parser.add_argument("--profile", choices=(*PROFILES, "all"), default="swarm")
    parser.add_argument("--members", type=int, choices=(1, 3, 5, 7), default=[3], nargs="+")
    parser.add_argument(
        "--seconds", type=float, default=60.0, help="simulated seconds of faults per run"
    )
    options = parser.parse_args()
    profiles = PROFILES if options.profile == "all" else (options.profile,)
    settings = tuple(product(profiles, options.members))
    totals = Totals()
    for result in results(options.seed, settings, options.runs, options.hours, options.seconds):
        totals.add(result)
        if result.violation:
            print(result.event_log)
            print(
                f"seed {result.seed} ({result.profile}, {result.members} members, "
                f"{options.seconds:g} s): {result.violation}"
            )
            return 1
        if totals.runs % RUNS_PER_REPORT == 0:
            print(totals.describe(), flush=True)
    print(totals.describe())
    return 0


if __name__ == "__main__":
    sys.exit(main())
