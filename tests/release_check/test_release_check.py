"""Tests of `make gate` and `make soak`, on a small repository whose targets take no time."""

import os
import re
import signal
import subprocess

import pytest

from release import gate, soak
from release.__main__ import main
from release.needs import Need, provide
from release.parts import Lane, Part
from release.results import Outcome, judge

MAKEFILE = """
good:
	echo $(NAME)$(SIZE) >> build/ran
mended:
	test -e build/mended
skips:
	@echo "SKIPPED [2] tests/test_x.py:3: no compiler"; echo "== 5 passed, 2 skipped in 0.10s =="
edits:
	echo typo > page.md
commits:
	git -c user.name=T -c user.email=t@example.org commit --allow-empty --no-gpg-sign -n -m other
interrupts: good
	test -e build/mended || { kill -INT $(RUNNER); cat build/pipe; }
meet:
	$(if $(WRITE),echo > build/pipe,cat build/pipe)
"""


def part(name, target="good", lane=Lane.ALONE, **options):
    return Part(name, 1, lane, f"{target} NAME={name}", **options)


class Repository:
    def __init__(self, root, capsys, monkeypatch):
        self.root, self._capsys, self._monkeypatch = root, capsys, monkeypatch
        (root / "Makefile").write_text(MAKEFILE)
        (root / ".gitignore").write_text("build\n")
        (root / "page.md").touch()
        (root / "build").mkdir()
        (root / "build/ran").touch()
        os.mkfifo(root / "build/pipe")
        subprocess.run(["git", "init", "--quiet"], cwd=root, check=True)
        self.commit()

    def commit(self):
        author = "-c user.name=Test -c user.email=test@example.org -c commit.gpgsign=false"
        script = f"git add . && git {author} commit --quiet --allow-empty --no-verify -m change"
        subprocess.run(script, shell=True, cwd=self.root, check=True)

    def mend(self):
        (self.root / "build/mended").touch()

    def gate(self, parts, *arguments):
        self._monkeypatch.setattr(gate, "PARTS", parts)
        return self._run("gate", *arguments)

    def soak(self, parts, *arguments):
        self._monkeypatch.setattr(soak, "PARTS", parts)
        return self._run("soak", *arguments)

    def _run(self, *arguments):
        """Return the exit status, and the result of each part in the printed table."""
        status = main(arguments, self.root)
        self.output = self._capsys.readouterr().out
        return status, re.findall(r"^\| \S+ +\| (.*?) +\|", self.output, re.MULTILINE)[2:]

    @property
    def ran(self):
        return (self.root / "build/ran").read_text().split()


@pytest.fixture
def checkout(tmp_path, capsys, monkeypatch):
    # If the tests were started in the background, they and their children ignore SIGINT.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    monkeypatch.setattr("release.runner.STOP_GRACE_S", 0.1)
    yield Repository(tmp_path, capsys, monkeypatch)
    signal.signal(signal.SIGINT, previous)


def test_the_gate_carries_no_result_over_and_keeps_the_logs_of_a_failure(checkout) -> None:
    parts = [part("a"), part("b", "mended")]
    assert (1, ["passed", "FAILED"]) == checkout.gate(parts)
    assert "has NOT passed the gate" in checkout.output

    checkout.mend()

    assert (0, ["passed", "passed"]) == checkout.gate(parts)
    assert "has passed the gate" in checkout.output
    assert ["a", "a"] == checkout.ran
    assert 2 == len(list(checkout.root.glob("build/gate/*/b.log")))


def test_a_selection_does_not_pass_the_gate_even_if_it_names_every_part(checkout) -> None:
    parts = [part("chaos-a"), part("chaos-b", lane=Lane.BACKGROUND), part("chaoss")]

    assert (1, ["passed", "passed", "not run"]) == checkout.gate(parts, "chaos")
    assert (1, ["passed"] * 3) == checkout.gate(parts, "chaos", "chaoss")
    assert "has passed" not in checkout.output
    with pytest.raises(SystemExit):
        checkout.gate(parts, "chao")


def test_installing_runs_nothing_and_reports_what_is_missing(checkout) -> None:
    missing = part("b", needs=(Need(name="a unicorn", probe="false"),))

    assert (0, []) == checkout.gate([part("a")], "--install-only")
    assert (1, []) == checkout.gate([part("a"), missing], "--install-only")
    assert [] == checkout.ran


@pytest.mark.parametrize("check", [Repository.gate, Repository.soak])
def test_uncommitted_changes_allow_only_a_trial_run(checkout, check) -> None:
    (checkout.root / "untracked").touch()
    with pytest.raises(SystemExit):
        check(checkout, [part("a")])
    assert (1, ["passed"]) == check(checkout, [part("a")], "a")

    (checkout.root / "untracked").unlink()

    assert (0, ["passed"]) == check(checkout, [part("a")])
    assert ["a", "a"] == checkout.ran


@pytest.mark.parametrize("change", ["edits", "commits"])
def test_a_change_of_the_checkout_stops_the_run(checkout, change) -> None:
    parts = [part("a"), part("b", change), part("c")]

    assert (1, ["passed", "not run", "not run"]) == checkout.gate(parts)
    assert "the checkout has changed" in checkout.output


@pytest.mark.parametrize("target, outcome", [("mended", "FAILED"), ("skips", "INCOMPLETE")])
def test_a_failed_part_of_the_soak_stays_failed_for_its_commit(checkout, target, outcome) -> None:
    assert (1, [outcome]) == checkout.soak([part("a", target)])

    assert (1, [outcome]) == checkout.soak([part("a")])
    assert (1, [outcome]) == checkout.soak([part("a")], "a")
    assert [] == checkout.ran

    (checkout.root / "page.md").write_text("a fix")
    checkout.commit()

    assert (0, ["passed"]) == checkout.soak([part("a")])


def test_an_interrupted_soak_resumes_with_the_same_seed(checkout) -> None:
    parts = [part("a"), part("b", f"interrupts RUNNER={os.getpid()} SIZE={{seed}}")]
    assert (1, ["passed", "not run"]) == checkout.soak(parts)
    seed = re.search(r"The seed is (\d+)", checkout.output)[1]

    checkout.mend()

    assert (0, ["passed", "passed"]) == checkout.soak(parts)
    assert ["a", f"b{seed}", f"b{seed}"] == checkout.ran
    (log_path,) = checkout.root.glob("build/soak/*/b.log")
    assert 2 == log_path.read_text().count("$ make interrupts")


def test_a_part_of_the_soak_runs_once_its_needs_are_met(checkout) -> None:
    parts = [part("a", needs=(Need(name="a tool", probe="test -e build/mended"),))]
    assert (1, ["MISSING"]) == checkout.soak(parts)

    checkout.mend()

    assert (0, ["passed"]) == checkout.soak(parts)


def test_each_commit_has_a_fresh_seed_in_the_soak_and_the_same_seed_in_the_gate(checkout) -> None:
    parts = [Part("a", 1, Lane.ALONE, "good NAME={seed}")]
    for version in ("first", "second"):
        (checkout.root / "page.md").write_text(version)
        checkout.commit()
        checkout.gate(parts)
        checkout.soak(parts)

    first_gate, first_soak, second_gate, second_soak = map(int, checkout.ran)
    assert first_gate == second_gate
    assert first_soak != second_soak
    assert min(first_soak, second_soak) >= 10**7


def test_skipped_tests_and_missing_tools_do_not_pass(checkout) -> None:
    parts = [part("a", "skips"), part("b", needs=(Need(name="a unicorn", probe="false"),))]

    assert (1, ["INCOMPLETE", "MISSING"]) == checkout.gate(parts)
    assert "2 skipped; no compiler" in checkout.output
    assert "needs a unicorn" in checkout.output
    assert [] == checkout.ran


def test_the_environment_cannot_change_what_a_part_checks(checkout, monkeypatch) -> None:
    monkeypatch.setenv("SIZE", "-small")
    monkeypatch.setenv("MAKEFLAGS", "--dry-run")

    checkout.gate([part("a")])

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
    parts = [part("a", "meet", first), part("b", "meet WRITE=1", second)]

    assert [outcome, outcome] == checkout.gate(parts)[1]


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
