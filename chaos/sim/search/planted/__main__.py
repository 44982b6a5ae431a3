"""Hunt the planted bugs with generated stories: `python -m chaos.sim.search.planted`.

Each story first runs without a bug, and then once with each bug that it has reached. Only the first
run counts towards the time, so each bug meets the seeds that a search of its own would have tried.
"""

import argparse
import sys
import time

from attrs import evolve

from chaos.sim.mutants.planted_bug import BrokenBug, CrashingBug, hunt, report
from chaos.sim.search.drawing import draw_story
from chaos.sim.search.planted import BUGS, SAVED_BUGS
from chaos.sim.search.planted.planting import Bug, planted
from chaos.sim.search.run import fix_hash_seed, run, seeds_from
from chaos.sim.search.story import Story

CAUGHT_SHARE_MIN = 0.6
"""The hunt of all bugs fails if it catches fewer. Some need situations that few stories have."""


def main() -> int:
    options = _parse_arguments()
    bugs = [bug for bug in BUGS if not options.bugs or bug.key in options.bugs]
    if options.saved:
        return report(bugs if options.bugs else SAVED_BUGS)
    hunted = [bug for bug in bugs if bug.edits or options.bugs]
    try:
        caught = _hunt_with_fresh_stories(hunted, options.seed, options.minutes)
    except BrokenBug as error:
        print(f"BROKEN    {error}")
        return 1
    return int(caught < len(hunted) * (1 if options.bugs else CAUGHT_SHARE_MIN))


def _hunt_with_fresh_stories(bugs: list[Bug], first_seed: int, minutes_max: float) -> int:
    """Return the number of bugs that are caught. **Raises** BrokenBug."""
    survivors, minutes = dict.fromkeys(bugs, 0), 0.0
    for seed in seeds_from(first_seed):
        if minutes >= minutes_max or not survivors:
            break
        story, started_s = draw_story(seed, crash_share=0), time.process_time()
        with planted(survivors) as reached:
            violation = run(story).violation
        minutes += (time.process_time() - started_s) / 60
        if violation:
            print(f"seed {seed} fails without a bug: {violation[:150]}", flush=True)
            continue
        for bug in [bug for bug in survivors if bug in reached or bug.patches]:
            survivors[bug] += 1
            if violation := _catch(bug, story):
                del survivors[bug]
                print(f"caught    {bug.key} by seed {seed} after {minutes:.1f} min: {bug.name}")
                print(f"{'':10}{violation[:150]}", flush=True)
    for bug, stories in survivors.items():
        print(f"SURVIVED  {bug.key} in {stories} stories that reached it: {bug.name}")
    print(f"{len(bugs) - len(survivors)} of {len(bugs)} bugs were caught before seed {seed}")
    return len(bugs) - len(survivors)


def _catch(bug: Bug, story: Story) -> str:
    """Return the violation of any rule that the bug causes in a story, or an empty string."""
    try:
        outcome = hunt(evolve(bug, finding="", fresh_story=story))
    except CrashingBug as error:
        print(f"seed {story.seed} ends with an exception, which is not a catch: {error}"[:300])
        return ""
    return outcome.violation if outcome else ""


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m chaos.sim.search.planted", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--minutes", type=float, default=10, help="the CPU time for each bug")
    parser.add_argument(
        "--bugs",
        nargs="+",
        choices=[bug.key for bug in BUGS],
        metavar="KEY",
        help="hunt only these bugs",
    )
    parser.add_argument(
        "--saved", action="store_true", help="run each bug's saved story instead of fresh ones"
    )
    return parser.parse_args()


if __name__ == "__main__":
    fix_hash_seed()
    sys.exit(main())
