"""Report how often each planted bug is caught: `python -m chaos.sim.mutants --seeds 100`.

The exit status is 1 if a harmful mutant survives, a harmless one is flagged, or one is broken.
"""

import argparse
import sys
from collections import Counter

from attrs import evolve

from chaos.sim.mutants import MUTANTS
from chaos.sim.mutants.mutant import Mutant
from chaos.sim.mutants.planted_bug import BrokenBug, CrashingBug, hunt


def main() -> int:
    """Run each mutant with its own seeds, and then count how many other seeds also catch it."""
    parser = argparse.ArgumentParser(prog="python -m chaos.sim.mutants", description=__doc__)
    parser.add_argument(
        "--seeds", type=int, default=50, help="the number of additional seeds to run"
    )
    parser.add_argument("--seed", type=int, default=1_000_000, help="the first additional seed")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.seeds)
    verdicts = Counter[str]()
    for mutant in MUTANTS:
        try:
            verdicts[_report(mutant, seeds)] += 1
        except BrokenBug as error:
            verdicts["BROKEN"] += 1
            print(f"BROKEN    {str(error)[:300]}", flush=True)
    print(", ".join(f"{count} {verdict}" for verdict, count in verdicts.items()))
    return 0 if verdicts.keys() <= {"caught", "harmless"} else 1


def _report(mutant: Mutant, seeds: range) -> str:
    """Print a mutant's results, and return its verdict. **Raises** BrokenBug."""
    first, catches, crashes = hunt(mutant), 0, 0
    for seed in seeds:
        try:
            catches += hunt(evolve(mutant, first_seed=seed, seeds=1)) is not None
        except CrashingBug:  # A real bug may crash a member before any check fails.
            if mutant.harmless:
                raise
            crashes += 1
    is_flagged = first is not None or catches > 0
    if mutant.harmless:
        verdict = "ACCUSED" if is_flagged else "harmless"
    else:
        verdict = "caught" if is_flagged else "SURVIVED"
    print(f"{verdict:9} {catches:4}/{len(seeds)}  {mutant.name}", flush=True)
    if crashes:
        print(f"{'':20}{crashes} further seeds ended with an exception, which is not a catch")
    if first is not None:
        print(f"{'':20}seed {first.seed}: {first.violation[:100]}")
    elif mutant.harmless:
        print(f"{'':20}{mutant.harmless}")
    return verdict


if __name__ == "__main__":
    sys.exit(main())
