"""Tests which parts of the release check a changed file repeats."""

import re
import subprocess
from fnmatch import filter as matching
from pathlib import Path

import pytest

from release.inputs import Area, is_input
from release.parts import MANUAL_TESTS, PARTS

ROOT = Path(__file__).resolve().parents[2]
ALL = {part.name for part in PARTS}
TESTS = {
    "manual",
    "tests",
    "dependencies",
    "awkward-follower",
    "awkward-groups",
    "awkward-gap",
    "awkward-slow-link",
}
DJANGO = {"integrations", "django", "awkward-django"}


def repeated_after(file):
    return {part.name for part in PARTS if is_input(file, Area.of(file), part.inputs)}


@pytest.fixture(scope="module")
def files():
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return [name for name in names if (ROOT / name).exists()]


@pytest.mark.parametrize(
    "file, parts",
    [
        ("README.md", {"manual"}),
        ("docs/guide/applications/worker.md", {"manual"}),
        ("docs/guide/migration/offline.md", {"manual", "migration"}),
        ("dledger_py/console/static/new.css", TESTS | {"console", "container", "helm-chart"}),
        ("dledger_py/integrations/django/new.py", TESTS | DJANGO),
        ("dledger_py/integrations/kombu/new.py", TESTS | DJANGO | {"celery"}),
        (
            "dledger_py/cluster/local.py",
            ALL - {"simulators-brokers", "simulators-site-rules", "simulators-raft-and-mutants"},
        ),
        ("release/results.py", ALL),
        ("broker/app.py", ALL),
        ("an/unknown/file", ALL),
    ],
)
def test_a_change_repeats_only_the_parts_that_depend_on_it(file, parts):
    assert parts == repeated_after(file)


def test_every_pattern_matches_a_file_and_every_suite_is_the_input_of_a_part(files):
    patterns = {given for part in PARTS for given in part.inputs if isinstance(given, str)}
    patterns |= {f"{path}*" for path in MANUAL_TESTS}
    suites = set(matching(files, "tests/*/check_*.py")) - set(matching(files, "*/check_types.py"))

    assert [] == [pattern for pattern in patterns if not matching(files, pattern)]
    assert [] == [file for file in suites if repeated_after(file) == {"manual"}]


def test_a_page_that_a_check_reads_is_an_input_of_its_part(files):
    undeclared = []
    for file in matching(files, "tests/*.py") + matching(files, "chaos/*.py"):
        if file.startswith(MANUAL_TESTS):
            continue
        # A page is read if its name is an argument or part of a path, and not if it is compared.
        for name in re.findall(r'"([\w/-]+\.md)"(?! in )', (ROOT / file).read_text()):
            readers = {
                part for page in matching(files, f"*{name}") for part in repeated_after(page)
            }
            if Path(file).match("test_*") or readers & repeated_after(file) <= {"manual"}:
                undeclared.append((file, name))

    assert [] == undeclared, "Add the page to the part's inputs, or the test to MANUAL_TESTS."
