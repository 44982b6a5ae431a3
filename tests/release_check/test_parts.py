"""Tests that the gate is short and deterministic, and that the soak has every other check."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from release import gate, soak

ROOT = Path(__file__).resolve().parents[2]


def targets_of(*parts):
    return [target for part in parts for target in part.targets]


TARGETS = targets_of(*gate.PARTS, *soak.PARTS)


def test_the_gate_stays_within_its_limit_even_if_no_parts_overlap() -> None:
    assert sum(part.minutes for part in gate.PARTS) <= gate.MINUTES_MAX


def test_the_gate_draws_no_sample_and_does_not_search() -> None:
    targets = targets_of(*gate.PARTS)
    tests = [target for target in targets if target.startswith(("pytest", "test"))]

    assert [] == [target for target in tests if "--sample-seed={seed}" not in target]
    assert [] == [target for target in targets if target.split()[0] in ("sim", "fuzz")]


def test_every_simulator_of_the_soak_starts_at_the_fresh_seed() -> None:
    searches = [target for target in targets_of(*soak.PARTS) if target.split()[0] == "sim"]

    assert searches
    assert [] == [target for target in searches if "SEED={seed}" not in target]


@pytest.mark.parametrize("parts", [gate.PARTS, soak.PARTS], ids=["gate", "soak"])
def test_no_two_parts_share_a_name_and_therefore_a_result(parts) -> None:
    assert len(parts) == len({part.name for part in parts})


def test_the_parts_cover_every_check_in_the_makefile() -> None:
    makefile = (ROOT / "Makefile").read_text()
    targets = set(re.findall(r"^([a-z-]+):.*## ", makefile, re.MULTILINE))
    checks = {target for target in targets if target.startswith(("test-", "interop"))}
    checks |= set(re.findall(r"^([a-z-]+):.*## suite: ", makefile, re.MULTILINE))
    checks -= {"interop-grpc"}  # It is a selection of the scenarios of `interop`.
    checks -= {"test-slow", "test-all"}  # The next line has their steps.
    checks |= {"check", "pytest", "pytest-pure", "pytest-sim"}
    checks |= {"sim", "chaos", "docs"}

    assert checks == {command.split()[0] for command in TARGETS}
    options = set(re.findall(r" ([A-Z_]+)=", " ".join(TARGETS)))
    assert set() == options - set(re.findall(r"\$\((\w+)\)", makefile))


def test_the_parts_cover_every_chaos_scenario() -> None:
    offered = re.search(r"\(choose from (.*)\)", chaos_usage_error())[1]
    commands = " ".join(TARGETS)

    assert set() == set(re.findall(r"[\w-]+", offered)) - set(
        re.findall(r"SCENARIO=(\S+)", commands)
    )


def chaos_usage_error():
    command = [sys.executable, "-m", "chaos", "no-such-scenario"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stderr
