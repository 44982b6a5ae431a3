"""`python -m release gate|soak [PART…]`: run the checks of a release.

The exit status is 0 only if every part, selected or not, has passed on a clean commit.
"""

import argparse
import signal
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import trio

from release import gate, soak
from release.checkout import Checkout, CheckoutChanged
from release.parts import Part
from release.results import Outcome, Results, minutes
from release.runner import Runner

GATE, SOAK = "gate", "soak"


def main(arguments: Sequence[str], root: Path) -> int:
    parser = argparse.ArgumentParser(prog="python -m release", description=__doc__)
    parser.add_argument("check", choices=(GATE, SOAK))
    parser.add_argument("names", nargs="*", help="parts, or prefixes such as `chaos`")
    parser.add_argument("--install-only", action="store_true", help="do not run the parts")
    options = parser.parse_intermixed_args(arguments)
    parts = gate.PARTS if options.check == GATE else soak.PARTS
    for name in options.names:
        if not _selected(parts, [name]):
            known = ", ".join(part.name for part in parts)
            parser.error(f"the {options.check} has no part {name!r}; its parts are {known}")
    checkout, selected = Checkout.read(root), _selected(parts, options.names)
    if options.install_only:
        return _install(_open_trial(options.check, root), selected)
    if not checkout.is_clean and not options.names:
        parser.error("there are uncommitted changes; commit them, or select parts for a trial run")

    if not checkout.is_clean or (options.check == GATE and options.names):
        runner = _open_trial(options.check, root)
    elif options.check == GATE:
        runner = _open_gate(checkout)
    else:
        runner = _open_soak(checkout)
    _run(runner, selected)
    return _report(options.check, runner, parts)


def _selected(parts: Sequence[Part], names: Sequence[str]) -> list[Part]:
    return [
        part
        for part in parts
        if not names or any(f"{part.name}-".startswith(f"{name}-") for name in names)
    ]


def _open_gate(checkout: Checkout) -> Runner:
    """Start from nothing, but keep the logs of earlier runs."""
    directory = _new_directory(checkout.root / "build" / GATE, checkout.commit)
    return Runner(root=checkout.root, results=Results.open(directory, gate.SEED), pinned=checkout)


def _open_soak(checkout: Checkout) -> Runner:
    """Start the only soak of this commit, or resume it."""
    results = Results.open(checkout.root / "build" / SOAK / checkout.commit, soak.draw_seed())
    return Runner(root=checkout.root, results=results, pinned=checkout)


def _open_trial(check: str, root: Path) -> Runner:
    """Start a run whose results count for no commit."""
    seed = gate.SEED if check == GATE else soak.draw_seed()
    results = Results.open(_new_directory(root / "build" / check, "trial"), seed)
    return Runner(root=root, results=results, pinned=None)


def _new_directory(parent: Path, name: str) -> Path:
    parent.mkdir(parents=True, exist_ok=True)
    return Path(tempfile.mkdtemp(prefix=f"{name}-{time.strftime('%Y%m%d-%H%M%S')}-", dir=parent))


def _install(runner: Runner, parts: Sequence[Part]) -> int:
    ready = runner.install(parts)
    print(f"{len(ready)} of {len(parts)} parts can run, and none has run. {_logs(runner)}")
    return 0 if len(ready) == len(parts) else 1


def _run(runner: Runner, parts: Sequence[Part]) -> None:
    print(f"The seed is {runner.results.seed}. {_logs(runner)}", flush=True)
    started_s = time.monotonic()
    try:
        ready = runner.install([part for part in parts if not runner.results.has_run(part)])
        trio.run(runner.run, ready)
    except* KeyboardInterrupt:
        print("\nThe run was interrupted.")
    except* CheckoutChanged:
        print("\nThe run was stopped, because the checkout has changed.")
    print(f"The run took {minutes(time.monotonic() - started_s)}.")


def _report(check: str, runner: Runner, parts: Sequence[Part]) -> int:
    results = runner.results
    passed = sum(results.of(part).outcome is Outcome.PASSED for part in parts)
    has_passed = runner.pinned is not None and passed == len(parts)
    if runner.pinned is None:
        verdict = f"This was a trial run, which does NOT count for the {check}."
    else:
        verb = "has passed" if has_passed else "has NOT passed"
        verdict = f"Commit {runner.pinned.commit} {verb} the {check}."
    text = (
        f"{results.table(parts)}\n\n"
        f"{passed} of {len(parts)} parts passed with the seed {results.seed}. {verdict}\n"
    )
    (results.directory / "table.md").write_text(text)
    print(f"\n{text}{_logs(runner)}")
    return 0 if has_passed else 1


def _logs(runner: Runner) -> str:
    return f"The logs are in {runner.results.directory.relative_to(runner.root)}."


if __name__ == "__main__":
    # A shell's background jobs ignore SIGINT. The parts must not inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    sys.exit(main(sys.argv[1:], Path(__file__).resolve().parents[1]))
