"""Search for faults with generated stories: `python -m chaos.sim.search --seed 0 --minutes 5`.

The exit status is 1 if a story breaks a rule, or if the model misses too many forgeries.
"""

import argparse
import sys
import time
from collections import Counter
from pathlib import Path
from random import Random

from chaos.sim.search.crashes import CRASH_SHARE
from chaos.sim.search.drawing import draw_story
from chaos.sim.search.falsification.verdicts import Tally, falsify
from chaos.sim.search.run import Result, fix_hash_seed, run, seeds_from
from chaos.sim.search.shrinker import shrink
from chaos.sim.search.story import Story


def main() -> int:
    options = _parse_arguments()
    if options.story is not None:
        return _report(options.story, options)
    started_s, totals, excused = time.process_time(), Counter[str](), Counter[str]()
    forgeries = Tally()
    for seed in seeds_from(options.seed):
        minutes = (time.process_time() - started_s) / 60
        if minutes >= options.minutes if options.minutes else totals["stories"] >= options.runs:
            break
        story = draw_story(seed, options.crash_share)
        result = run(story)
        totals.update(stories=1, steps=len(story.steps), failures=1 if result.violation else 0)
        excused.update(result.excused.keys())
        if result.violation:
            print(f"seed {seed}: {result.violation[:300]}", flush=True)
            if not options.keep_going:
                return _report(story, options, result)
        elif options.falsify:
            forgeries.verdicts += falsify(result.history, Random(f"{seed}/forgeries"))
    print(
        "stories with each excuse:",
        ", ".join(f"{times} {name}" for name, times in excused.most_common()),
    )
    print(
        f"{totals['failures']} of {totals['stories']} stories failed; in each minute of CPU time, "
        f"{totals['stories'] / minutes:.0f} stories with {totals['steps'] / minutes:.0f} steps ran"
    )
    if options.falsify:
        print(*forgeries.lines(), sep="\n")
    return int(totals["failures"] > 0 or (options.falsify and not forgeries.is_strict))


def _report(story: Story, options: argparse.Namespace, result: Result | None = None) -> int:
    result = result or run(story)
    if result.violation and not options.no_shrink:
        rule = result.rule
        story = shrink(story, lambda shorter: run(shorter).rule == rule)
        result = run(story)
    print(*result.lines[max(0, len(result.lines) - options.events) :], sep="\n")
    print("excuses:", ", ".join(result.excused) or "none")
    print(f"trace {result.trace:08x}")
    verdict = " ".join(result.violation.split()) or "This story keeps all rules."
    print(f"\n# {verdict}\n{story}", end="")
    return int(bool(result.violation))


def _read_story(path: str) -> Story:
    try:
        return Story.parse(Path(path).read_text(encoding="utf-8-sig"))
    except UnicodeDecodeError as error:
        raise argparse.ArgumentTypeError(
            f"{path} is not UTF-8; save it in that encoding"
        ) from error
    except (OSError, ValueError) as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m chaos.sim.search", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--runs", type=int, default=1, help="the number of seeds to run")
    parser.add_argument("--minutes", type=float, help="CPU time to use (overrides --runs)")
    parser.add_argument(
        "--crash-share",
        type=float,
        default=CRASH_SHARE,
        help="the share of stories in which tasks crash",
    )
    parser.add_argument(
        "--falsify",
        action="store_true",
        help="also measure how many falsified copies of the histories the model notices",
    )
    parser.add_argument("--story", type=_read_story, help="run the story in this file instead")
    parser.add_argument("--keep-going", action="store_true", help="only list the seeds that fail")
    parser.add_argument("--no-shrink", action="store_true", help="do not shorten a failing story")
    parser.add_argument("--events", type=int, default=60, help="the number of events to print")
    return parser.parse_args()


if __name__ == "__main__":
    fix_hash_seed()
    sys.exit(main())
