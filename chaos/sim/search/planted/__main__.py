"""Hunt the planted bugs with generated stories: `python -m chaos.sim.search.planted`.

Each story first runs without a bug, and then once with each bug that it has reached. Only the first
run counts towards the time, so each bug meets the seeds that a search of its own would have tried.
"""

import argparse
import sys
import time

from chaos.sim.search.drawing import draw_story
from chaos.sim.search.planted.bugs import BUGS
from chaos.sim.search.planted.planting import planted
from chaos.sim.search.run import fix_hash_seed, run, seeds_from

SURVIVORS_MAX = 6
"""The hunt of all bugs fails if more survive. Some need situations that few stories have."""


def main() -> int:
    options = _parse_arguments()
    hunted = [bug for bug in BUGS if not options.bugs or bug.commit in options.bugs]
    survivors, minutes = dict.fromkeys(hunted, 0), 0.0
    for seed in seeds_from(options.seed):
        if minutes >= options.minutes or not survivors:
            break
        story, started_s = draw_story(seed, crash_share=0), time.process_time()
        with planted(survivors) as reached:
            violation = run(story).violation
        minutes += (time.process_time() - started_s) / 60
        if violation:
            print(f"seed {seed} fails without a bug: {violation[:150]}", flush=True)
            continue
        for bug in [bug for bug in survivors if bug in reached]:
            survivors[bug] += 1
            with planted([bug], active=bug):
                violation = run(story).violation
            if violation:
                del survivors[bug]
                print(f"caught    {bug.commit} by seed {seed} after {minutes:.1f} min: {bug.name}")
                print(f"{'':10}{violation[:150]}", flush=True)
    for bug, stories in survivors.items():
        print(f"SURVIVED  {bug.commit} in {stories} stories that reached it: {bug.name}")
    print(f"{len(hunted) - len(survivors)} of {len(hunted)} bugs were caught before seed {seed}")
    return int(len(survivors) > (0 if options.bugs else SURVIVORS_MAX))


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m chaos.sim.search.planted", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--minutes", type=float, default=10, help="the CPU time for each bug")
    parser.add_argument(
        "--bugs",
        nargs="+",
        choices=[bug.commit for bug in BUGS],
        metavar="COMMIT",
        help="hunt only these bugs of bugs.py",
    )
    return parser.parse_args()


if __name__ == "__main__":
    fix_hash_seed()
    sys.exit(main())
