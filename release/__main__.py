"""`python -m release [PART…]`: run the long checks that have not passed with their present inputs.

The exit status is 0 only if every part, selected or not, has passed, and everything is committed.
"""

import argparse
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

import trio

from release.parts import PARTS, Part
from release.runner import Runner


def main(arguments: Sequence[str], root: Path, parts: Sequence[Part]) -> int:
    parser = argparse.ArgumentParser(prog="make release-check", description=__doc__)
    parser.add_argument("names", nargs="*", help="parts, or prefixes such as `chaos`")
    parser.add_argument("--install-only", action="store_true", help="do not run the parts")
    options = parser.parse_args(arguments)
    for name in options.names:
        if not _selected(parts, [name]):
            known = ", ".join(part.name for part in parts)
            parser.error(f"there is no part {name!r}; the parts are {known}")
    runner = Runner.open(root, parts)
    wanted = [part for part in _selected(parts, options.names) if not runner.results.passed(part)]
    try:
        ready = runner.install(wanted)
        trio.run(runner.run, [] if options.install_only else ready)
    except* KeyboardInterrupt:
        print("\nThe run was interrupted. Run the same command again to resume.")
    return _report(Runner.open(root, parts), parts)  # The checkout may have changed meanwhile.


def _selected(parts: Sequence[Part], names: Sequence[str]) -> list[Part]:
    return [
        part
        for part in parts
        if not names or any(f"{part.name}-".startswith(f"{name}-") for name in names)
    ]


def _report(runner: Runner, parts: Sequence[Part]) -> int:
    tree, results = runner.tree, runner.results
    passed = sum(map(results.passed, parts))
    subject = f"{tree.commit} WITH UNCOMMITTED CHANGES" if tree.dirty else tree.commit
    complete = passed == len(parts) and not tree.dirty
    verdict = "has passed" if complete else "has NOT passed"
    text = (
        f"Release check of {subject}\n\n{results.table(parts)}\n\n"
        f"{passed} of {len(parts)} parts passed. The commit {verdict} the release check.\n"
    )
    (results.directory / "table.md").write_text(text)
    print(f"\n{text}The logs are in {results.directory.relative_to(runner.root)}.")
    return 0 if complete else 1


if __name__ == "__main__":
    # A shell's background jobs ignore SIGINT. The parts must not inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    sys.exit(main(sys.argv[1:], Path(__file__).resolve().parents[1], PARTS))
