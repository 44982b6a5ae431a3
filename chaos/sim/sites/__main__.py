"""Runs the enumeration: `python -m chaos.sim.sites`."""

import gc
import sys
import time
from argparse import ArgumentParser
from typing import Final

from chaos.sim.sites.properties import KNOWN_FAULTS
from chaos.sim.sites.search import Bounds, explore

FULL_BOUNDS: Final = (
    Bounds(),
    Bounds(faults=1, steps=4),
    Bounds(replacements=1, faults=1),
    Bounds(voters=1, standbys=2, faults=1, steps=4),
    Bounds(voters=1, standbys=1, faults=2),
)
"""The full group with faults has too many states, so each search reduces something else."""


def main() -> int:
    parser = ArgumentParser(description="Enumerate the rules for sites. Options select one search.")
    for name, default in Bounds._field_defaults.items():
        choices = range(name in ("voters", "standbys", "steps"), 100)
        text = f"see search.Bounds (default: {default})"
        parser.add_argument(f"--{name}", type=int, choices=choices, metavar="N", help=text)
    given = {name: value for name, value in vars(parser.parse_args()).items() if value is not None}
    found: set[str] = set()
    gc.disable()  # Nearly every object is cached until the end of a search.
    for bounds in (Bounds(**given),) if given else FULL_BOUNDS:
        gc.collect()
        started_s, result = time.process_time(), explore(bounds)
        size = f"{result.states:,} states, {result.transitions:,} transitions"
        print(f"{bounds}: {size}, {time.process_time() - started_s:.0f} s", flush=True)
        for violation, trace in result.traces.items():
            kind = "known fault" if violation in KNOWN_FAULTS else "VIOLATION"
            print(f"  {kind}: {violation}", *trace, sep="\n    ")
        found.update(result.traces)
    return int(bool(found - KNOWN_FAULTS))


if __name__ == "__main__":
    sys.exit(main())
