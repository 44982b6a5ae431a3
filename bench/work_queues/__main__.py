"""`python -m bench.work_queues`: measure work queues, and print each result beside its goal.

    python -m bench.work_queues                    # all loads
    python -m bench.work_queues keys               # order per message group, and a failing key
    python -m bench.work_queues priority           # an urgent message after a backlog of a million
    python -m bench.work_queues lite --scale 0.1   # 100,000 lite topics instead of a million

Each load runs on a new local cluster of three members, with synchronous flush unless
`--flush async` is given. The clients run on the same machine. The exit status is 1 if a load fails
or misses a goal.

To compare the speed of pops with another checkout, use `python -m bench.versus DIR --loads pops`.
"""

import argparse
import os
import sys
import tempfile
from pathlib import Path
from typing import Final

import trio

from bench.errors import LoadFailed
from bench.work_queues import keys, lite, priority
from bench.work_queues.harness import TIMEOUT_S, Bench
from dledger_py.cluster.local import LocalCluster
from dledger_py.runtime import logs
from dledger_py.runtime.interpreter import describe_interpreter

LOADS: Final = {"keys": keys.run, "priority": priority.run, "lite": lite.run}


def main() -> int:
    """Run the selected loads and return the exit status."""
    options = _options()
    logs.configure(level="error")
    print(f"three members, {options.flush} flush, {os.cpu_count()} cores, {describe_interpreter()}")
    if options.scale != 1:
        print(f"The loads are scaled by {options.scale:g}, but the goals are for the full size.")
    results = [trio.run(_run, name, options) for name in options.loads or LOADS]
    return 0 if all(results) else 1


async def _run(name: str, options: argparse.Namespace) -> bool:
    """Run one load, and return whether it met all of its goals."""
    with tempfile.TemporaryDirectory(prefix="dledger-bench-", dir=options.scratch) as folder:
        cluster = LocalCluster(Path(folder), flush=options.flush, metrics=True, grace_s=TIMEOUT_S)
        async with cluster.running():
            bench = Bench(cluster=cluster, scale=options.scale)
            try:
                await LOADS[name](bench)
            except LoadFailed as error:
                print(f"the load {name!r} failed: {error}", file=sys.stderr)
                return False
            await bench.on_all_members(cluster.kill)  # A graceful stop would write a snapshot.
            return not bench.report.missed


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="bench.work_queues", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"any of {', '.join(LOADS)}")
    parser.add_argument("--flush", choices=("sync", "async"), default="sync")
    parser.add_argument(
        "--scale", type=float, default=1.0, help="a factor for the backlogs and the durations"
    )
    parser.add_argument("--scratch", type=Path, help="the directory for the members' data")
    options = parser.parse_args()
    if unknown := [name for name in options.loads if name not in LOADS]:
        parser.error(f"unknown load {unknown[0]!r} (expected any of {', '.join(LOADS)})")
    if not 0 < options.scale <= 1:
        parser.error(f"invalid scale {options.scale:g} (expected more than 0, and at most 1)")
    return options


if __name__ == "__main__":
    raise SystemExit(main())
