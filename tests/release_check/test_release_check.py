"""Tests of `make release-check`, on a small repository whose targets take no time."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from release.__main__ import main
from release.inputs import Area
from release.needs import Need, provide
from release.parts import PARTS, Lane, Part
from release.results import Outcome, judge

ROOT = Path(__file__).resolve().parents[2]
MAKEFILE = """
good:
	echo $(NAME)$(SIZE) >> build/ran
mended:
	test -e build/mended
skips:
	@echo "SKIPPED [2] tests/test_x.py:3: no compiler"; echo "== 5 passed, 2 skipped in 0.10s =="
edits:
	touch -d tomorrow page.md
meet:
	$(if $(WRITE),echo > build/pipe,cat build/pipe)
"""


def part(name, target="good", lane=Lane.SHARED, **options):
    return Part(name, 1, lane, f"{target} NAME={name}", **options)


class Checkout:
    def __init__(self, root, capsys):
        self.root, self._capsys = root, capsys
        (root / "Makefile").write_text(MAKEFILE)
        (root / ".gitignore").write_text("build\n")
        (root / "page.md").touch()
        (root / "build").mkdir()
        (root / "build/ran").touch()
        subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
        self.commit()

    def commit(self):
        author = "-c user.name=Test -c user.email=test@example.org -c commit.gpgsign=false"
        script = f"git add . && git {author} commit --quiet --allow-empty --no-verify -m change"
        subprocess.run(script, shell=True, cwd=self.root, check=True)

    def check(self, parts, *arguments):
        """Return the exit status, and the result of each part in the printed table."""
        status = main(arguments, self.root, parts)
        self.output = self._capsys.readouterr().out
        return status, re.findall(r"^\| \S+ +\| (.*?) +\|", self.output, re.MULTILINE)[2:]

    @property
    def ran(self):
        return (self.root / "build/ran").read_text().split()


@pytest.fixture
def checkout(tmp_path, capsys):
    return Checkout(tmp_path, capsys)


def test_a_run_resumes_with_the_parts_that_have_not_passed(checkout) -> None:
    parts = [part("a"), part("b", "mended")]
    assert (1, ["passed", "FAILED"]) == checkout.check(parts)

    (checkout.root / "build/mended").touch()

    assert (0, ["passed", "passed"]) == checkout.check(parts)
    assert ["a"] == checkout.ran
    assert "earlier attempts that failed: 1" in checkout.output


def test_a_selection_does_not_pass_the_check(checkout) -> None:
    parts = [part("chaos-a"), part("chaos-b", lane=Lane.BACKGROUND), part("chaoss")]
    assert (1, ["passed", "passed", "not run"]) == checkout.check(parts, "chaos")
    with pytest.raises(SystemExit):
        checkout.check(parts, "chao")


@pytest.mark.parametrize(
    "change, repeated",
    [
        ("true", ""),
        ("echo typo > page.md", "b"),
        ("mv page.md other.md", "b"),
        ("chmod +x page.md", "b"),
        ("touch server.py", "ab"),
    ],
)
def test_a_result_is_kept_until_its_inputs_change(checkout, change, repeated) -> None:
    parts = [part("a"), part("b", lane=Lane.ALONE).reading(Area.MANUAL)]
    checkout.check(parts)

    subprocess.run(change, shell=True, cwd=checkout.root, check=True)
    checkout.commit()

    assert (0, ["passed", "passed"]) == checkout.check(parts)
    assert ["a", "b", *repeated] == checkout.ran


def test_a_part_with_another_command_runs_again(checkout) -> None:
    checkout.check([part("a")])
    checkout.check([part("a", "good SIZE=2")])

    assert ["a", "a2"] == checkout.ran


@pytest.mark.parametrize("is_kept, expected", [(True, (0, ["passed"])), (False, (1, ["not run"]))])
def test_a_dirty_tree_counts_only_once_it_is_committed(checkout, is_kept, expected) -> None:
    (checkout.root / "untracked").touch()
    assert (1, ["passed"]) == checkout.check([part("a")])
    assert "WITH UNCOMMITTED CHANGES" in checkout.output

    if not is_kept:
        (checkout.root / "untracked").unlink()
    checkout.commit()

    assert expected == checkout.check([part("a")], "--install-only")


def test_an_edit_during_the_run_outdates_only_the_parts_that_read_the_file(checkout) -> None:
    later = [part("b", lane=Lane.ALONE), part("c", lane=Lane.ALONE).reading("page.md")]
    parts = [part("a", "edits").reading("page.md"), *later]

    assert (1, ["OUTDATED", "passed", "OUTDATED"]) == checkout.check(parts)
    assert ["b"] == checkout.ran


def test_skipped_tests_and_missing_tools_do_not_pass(checkout) -> None:
    parts = [part("a", "skips"), part("b", needs=(Need(name="a unicorn", probe="false"),))]

    assert (1, ["INCOMPLETE", "MISSING"]) == checkout.check(parts)
    assert "2 skipped; no compiler" in checkout.output
    assert "needs a unicorn" in checkout.output
    assert [] == checkout.ran


def test_the_environment_cannot_change_what_a_part_checks(checkout, monkeypatch) -> None:
    monkeypatch.setenv("SIZE", "-small")
    monkeypatch.setenv("MAKEFLAGS", "--dry-run")

    checkout.check([part("a")])

    assert ["a"] == checkout.ran


@pytest.mark.parametrize(
    "first, second, outcome",
    [
        (Lane.SHARED, Lane.SHARED, "passed"),
        (Lane.BACKGROUND, Lane.ALONE, "passed"),
        (Lane.SHARED, Lane.ALONE, "FAILED"),
    ],
)
def test_only_some_lanes_overlap(checkout, monkeypatch, first, second, outcome) -> None:
    """The two parts can finish only while both are running. Otherwise they time out."""
    monkeypatch.setattr(Part, "limit_s", 60 if outcome == "passed" else 0.3)
    # If the tests were started in the background, their children ignore SIGINT.
    monkeypatch.setattr("release.runner.STOP_GRACE_S", 0.1)
    os.mkfifo(checkout.root / "build/pipe")
    parts = [part("a", "meet", first), part("b", "meet WRITE=1", second)]

    assert [outcome, outcome] == checkout.check(parts)[1]


@pytest.mark.parametrize(
    "output, outcome",
    [
        ("the consumer skipped 3 messages\n4 passed in 1.00s", Outcome.PASSED),
        ("SKIPPED [2] a.py:1: too old\n1 passed, 2 skipped in 61.00s (0:01:01)", Outcome.PASSED),
        ("SKIPPED [2] a.py:1: too old\n1 passed, 3 skipped in 1.00s", Outcome.INCOMPLETE),
        ("SKIPPED [1] a.py:1: no mvn", Outcome.INCOMPLETE),
        ("1 skipped, 2 deselected in 1.00s\n9 passed in 2.00s", Outcome.INCOMPLETE),
    ],
)
def test_only_inapplicable_tests_may_be_skipped(output, outcome) -> None:
    assert outcome == judge(part("a", inapplicable=("too old",)), 0, output, 1).outcome


@pytest.mark.parametrize(
    "works, installs, advice",
    [
        ({"probe"}, False, None),
        ({"id", "get"}, True, None),
        ({"id"}, True, "needs helm, but `get` did not provide it"),
        ({"get"}, False, "needs helm; run `get`, which needs root"),
    ],
)
def test_a_need_is_installed_or_explained(works, installs, advice) -> None:
    need = Need(name="helm", probe="probe", install="get", installer=Need(name="root", probe="id"))
    commands = []

    def succeeds(command):
        commands.append(command)
        return command in works or ("get" in commands and "get" in works)

    assert advice == provide(need, succeeds)
    assert installs == ("get" in commands)


def test_the_parts_cover_every_check_in_the_makefile() -> None:
    makefile = (ROOT / "Makefile").read_text()
    targets = set(re.findall(r"^([a-z-]+):.*## ", makefile, re.MULTILINE))
    checks = {target for target in targets if target.startswith(("test-", "interop"))}
    checks |= set(re.findall(r"^([a-z-]+):.*## suite: ", makefile, re.MULTILINE))
    checks -= {"interop-grpc"}  # It is a selection of the scenarios of `interop`.
    checks -= {"test-slow", "test-all"}  # The next line has their steps.
    checks |= {"check", "pytest", "pytest-pure", "pytest-sim"}
    checks |= {"sim", "chaos", "docs"}
    commands = [command for part in PARTS for command in part.targets]

    assert checks == {command.split()[0] for command in commands}
    options = set(re.findall(r" ([A-Z_]+)=", " ".join(commands)))
    assert set() == options - set(re.findall(r"\$\((\w+)\)", makefile))


def test_the_parts_cover_every_chaos_scenario() -> None:
    offered = re.search(r"\(choose from (.*)\)", chaos_usage_error())[1]
    commands = " ".join(command for part in PARTS for command in part.targets)

    assert set() == set(re.findall(r"[\w-]+", offered)) - set(
        re.findall(r"SCENARIO=(\S+)", commands)
    )


def chaos_usage_error():
    command = [sys.executable, "-m", "chaos", "no-such-scenario"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stderr
