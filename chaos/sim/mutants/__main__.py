"""Report how often each planted bug is caught: `python -m chaos.sim.mutants --seeds 100`.

The exit status is 1 if a harmful mutant survives or a harmless one is flagged.
"""

import argparse
import sys

from chaos.sim.mutants import MUTANTS
from chaos.sim.mutants.mutant import Mutant, hunt


def main() -> int:
    """Run each mutant with its own seeds, and then count how many other seeds also catch it."""
    parser = argparse.ArgumentParser(prog="python -m chaos.sim.mutants", description=__doc__)
    parser.add_argument(
        "--seeds", type=int, default=50, help="the number of additional seeds to run"
    )
    parser.add_argument("--seed", type=int, default=1_000_000, help="the first additional seed")
    options = parser.parse_args()
    seeds = range(options.seed, options.seed + options.seeds)
    as_expected = caught = 0
    for mutant in MUTANTS:
        first = hunt(mutant)
        catches = sum(_is_caught(mutant, seed) for seed in seeds)
        print(f"{_verdict(mutant, first is not None):9} {catches:4}/{len(seeds)}  {mutant.name}")
        if first is not None:
            print(f"{'':20}seed {first.seed}: {first.violation[:100]}", flush=True)
        elif mutant.harmless:
            print(f"{'':20}{mutant.harmless}", flush=True)
        caught += first is not None and not mutant.harmless
        as_expected += (first is not None or catches > 0) != bool(mutant.harmless)
    harmless = sum(bool(mutant.harmless) for mutant in MUTANTS)
    print(f"{caught} of {len(MUTANTS) - harmless} caught, {harmless} harmless")
    return 0 if as_expected == len(MUTANTS) else 1


def _is_caught(mutant: Mutant, seed: int) -> bool:
    """Check whether a run exposes the bug, which may crash a member before any check fails.

    A crash with the mutant's own seeds is not counted, because it suggests an outdated patch.
    """
    try:
        return hunt(mutant, range(seed, seed + 1)) is not None
    except Exception:
        if mutant.harmless:
            raise
        return True


def _verdict(mutant: Mutant, caught: bool) -> str:
    if mutant.harmless:
        return "ACCUSED" if caught else "harmless"
    return "caught" if caught else "SURVIVED"


if __name__ == "__main__":
    sys.exit(main())
