"""`make quick`: checks the files that differ from a commit, and runs the tests closest to them."""

import re
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.budget.record import ROOT, Record, files_in

TESTS_PER_CHANGE_S = 8
"""The recorded time of the tests that one changed file adds."""

IMPORT_S = 0.1
"""The approximate time for importing a test file."""


def main(commit: str) -> int | str:
    try:
        changed = changed_files(ROOT, commit)
    except subprocess.CalledProcessError:
        return f"Git cannot compare the checkout with {commit!r}. Set SINCE to a commit."
    if not changed:
        print(f"No file differs from {commit}. Set SINCE to compare with another commit.")
        return 0
    record = Record.read()
    tests = {file: tests_for(file, record) for file in changed}
    arguments = set().union(*tests.values())
    if any(file.startswith("tests/") for file in changed):
        arguments.add("tests/budget/test_record.py")  # This also loads `tests/conftest.py`.
    commands = commands_for(changed, sorted(arguments))
    with ThreadPoolExecutor() as executor:
        passed = dict(zip(commands, executor.map(run, commands.values()), strict=True))
    for file in changed:
        if omission := omission_for(file, tests[file], record):
            print(omission)
    if failed := [name for name in commands if not passed[name]]:
        return f"These checks failed: {', '.join(failed)}."
    print(f"These checks passed: {', '.join(commands)}." if commands else "Nothing was checked.")
    return 0


def changed_files(root: Path, commit: str) -> list[str]:
    """Return the files that were edited, added or deleted since the commit."""
    listings = (
        ["git", "diff", "-z", "--name-only", "--no-renames", commit, "--"],
        ["git", "ls-files", "-z", "--others", "--exclude-standard"],
    )
    names = "".join(subprocess.check_output(command, cwd=root, text=True) for command in listings)
    return sorted(set(names.split("\0")) - {""})


def tests_for(file: str, record: Record) -> list[str]:
    """Return pytest's arguments for one changed file.

    An edited test file runs with its expensive tests. So does the closest one, if it fits.
    """
    if file.startswith("tests/") and Path(file).match("test_*.py"):
        return [file, f"--whole={file}"] if (ROOT / file).exists() else []
    if belongs_to_a_suite(file):
        return []
    related = related_tests(file)
    if related and (closest_s := record[related[0]].total.elapsed_s) <= TESTS_PER_CHANGE_S:
        others = within_budget(related[1:], record, TESTS_PER_CHANGE_S - closest_s)
        return [related[0], f"--whole={related[0]}", *others]
    return within_budget(related, record, TESTS_PER_CHANGE_S)


def omission_for(file: str, tests: Sequence[str], record: Record) -> str | None:
    """Say which of a changed file's closest tests did not run, and how to run them."""
    if not (ROOT / file).exists():
        return None
    if belongs_to_a_suite(file):
        return f"NO TEST RAN for {file}. Run its suite, which `make suite` lists."
    if not tests:
        return f"NO TEST RAN for {file}. Run `make test`."
    closest = file if file in tests else related_tests(file)[0]
    if f"--whole={closest}" in tests:
        return None
    return f"The closest tests of {file} take too long. Run `.venv/bin/pytest {closest}`."


def belongs_to_a_suite(file: str) -> bool:
    is_for_mypy = file.endswith("/check_types.py")
    return file.startswith("tests/") and Path(file).match("check_*.py") and not is_for_mypy


def related_tests(file: str) -> list[str]:
    """Return the test files that mirror a file or import it, with the closest first."""
    path = Path(file)
    mirrored = mirror_of(file)
    package, _, name = map(re.escape, module_of(file).rpartition("."))
    mention = re.compile(rf"{package}(\.| import [\w, ]*| import \([^)]*)\b{name}\b")
    if not package:
        mention = re.compile(rf"from {name} import")
    if path.suffix != ".py":
        mention = re.compile(re.escape(file))
    users = {test for test in files_in(ROOT / "tests") if mention.search((ROOT / test).read_text())}

    def closeness(test: str) -> tuple[bool, ...]:
        stem = Path(test).stem.removeprefix("test_")
        shares_a_word = not set(stem.split("_")).isdisjoint(path.stem.split("_"))
        return (
            test in mirrored and stem == path.stem,
            shares_a_word,
            test in mirrored,
            test in users,
        )

    return sorted(sorted({*mirrored, *users}), key=closeness, reverse=True)


def mirror_of(file: str) -> list[str]:
    """Return the files of the deepest test directory that mirrors one of the file's parents."""
    if file.endswith(".md") or file == "Makefile":
        return files_in(ROOT / "tests/docs")
    mirrored = re.sub(r"^(dledger_py|tests|chaos(?=/sim/))/", "", file)
    mirrored = re.sub(r"^release/", "release_check/", mirrored)
    candidates = (files_in(ROOT / "tests" / parent) for parent in Path(mirrored).parents[:-1])
    return next(filter(None, candidates), [])


def module_of(file: str) -> str:
    """Return a file's import name. The servers' directories are linked into `dledger_py`."""
    name = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
    return f"dledger_py.{name}" if file.startswith(("broker/", "namesrv/")) else name


def within_budget(tests: Sequence[str], record: Record, left_s: float) -> list[str]:
    chosen = []
    for test in tests:
        duration_s = record[test].cost_in("first").elapsed_s + IMPORT_S
        if record[test].has_tests_in("first") and duration_s <= left_s:
            chosen.append(test)
            left_s -= duration_s
    return chosen


def commands_for(changed: Sequence[str], tests: Sequence[str]) -> dict[str, list[str]]:
    """Return each check that applies, as a Python module and its arguments."""
    present = [file for file in changed if (ROOT / file).exists()]
    sources = [file for file in present if file.endswith(".py")]
    pages = [file for file in present if file.endswith(".md")]
    typed = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["mypy"]
    modules = [
        f"--module={module}"
        for module in map(module_of, sources)
        if module.partition(".")[0] in typed["packages"] or module in typed["modules"]
    ]
    checks = {
        "formatting": ("ruff format --check --force-exclude --quiet", sources + pages),
        "lint": ("ruff check --force-exclude --quiet", sources),
        "types": ("mypy --no-error-summary", modules),
        "tests": ("pytest --tier=first --quiet", tests),
    }
    return {name: [*words.split(), *files] for name, (words, files) in checks.items() if files}


def run(arguments: Sequence[str]) -> bool:
    """Run a check, and print its output in one piece, because the checks run concurrently."""
    command = [sys.executable, "-m", *arguments]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    print(done.stdout + done.stderr, end="", flush=True)
    return done.returncode == 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
