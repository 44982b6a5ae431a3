"""`python -m bench [NAME] [OPTIONS]` runs a benchmark. The default is `throughput`.

`python -m bench help` lists them, and `python -m bench NAME --help` describes one and its options.
"""

import sys
from importlib import import_module
from typing import Final

from bench.runner import NOT_RUN, Benchmark

NAMES: Final = (
    "throughput", "calls", "cpu", "versus", "peers", "scale", "pop-modes", "archive", "worker",
    "quotas", "bad-jobs", "timers", "forwarding", "client", "migration", "dev", "console", "grpc",
    "standby", "groups", "tls", "scrape", "ledger-path", "fixtures", "tasks", "callers", "commands",
)  # fmt: skip
ALIASES: Final = {"work-queues": "pop-modes"}


def find(name: str) -> Benchmark:
    """Import a benchmark. The others are not imported, because some need optional packages."""
    module = import_module(f"bench.{name.replace('-', '_')}")
    if hasattr(module, "__path__"):
        module = import_module(f"{module.__name__}.__main__")
    benchmark: Benchmark = module.BENCHMARK
    return benchmark


def main(arguments: list[str]) -> int:
    if arguments[:1] in (["help"], ["-h"], ["--help"]):
        print(
            __doc__, *(f"  {n:12} {find(n).description.splitlines()[0]}" for n in NAMES), sep="\n"
        )
        return 0
    name = NAMES[0] if not arguments or arguments[0].startswith("-") else arguments.pop(0)
    name = ALIASES.get(name, name)
    if name not in NAMES:
        print(f"unknown benchmark {name!r} (expected one of {', '.join(NAMES)})", file=sys.stderr)
        return NOT_RUN
    find(name).main(arguments)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
