"""Tests the measurement, the tiers and the shares with real pytest runs, in a small project."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

CONFTEST = """
from tests.budget import plugin
pytest_plugins = ["tests.budget.plugin"]

def pytest_collection(session):
    plugin.collect_only(session.config, plugin.requested_files(session.config))

def pytest_collection_modifyitems(items):
    items[:] = filter(plugin.is_in_tier, items)
"""
BUSY_CHILD = """
import subprocess, sys, pytest

@pytest.fixture(scope="module")
def server():
    program = "import time\\nwhile time.process_time() < 1: pass\\nprint(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", program], stdin=-1, stdout=-1) as child:
        yield child.stdout.readline()

def test_busy(server): pass

class TestCheap:
    def test_cheap(self): pass
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs pytest, and returns its status and the tests that passed."""
    ignored = shutil.ignore_patterns("test_*", "costs.txt", "__pycache__")
    shutil.copytree(Path(__file__).parent, tmp_path / "tests/budget", ignore=ignored)
    (tmp_path / "tests/budget/costs.txt").touch()
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -rp -p xdist.plugin")
    (tmp_path / "conftest.py").write_text(CONFTEST)
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def run(arguments):
        command = [sys.executable, "-m", "pytest", *arguments.split()]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True)
        print(output := (done.stdout + done.stderr).decode())
        return done.returncode, sorted(re.findall(r"^PASSED \S+::(\w+)", output, re.MULTILINE))

    return run


def test_the_work_of_a_shared_server_moves_its_users_to_the_second_tier(run, tmp_path):
    (tmp_path / "tests/test_a.py").write_text(BUSY_CHILD)

    assert (0, ["test_busy", "test_cheap"]) == run("--tier first -p tests.budget.meter")

    assert (0, ["test_cheap"]) == run("--tier first")
    assert (0, ["test_busy", "test_cheap"]) == run("--tier first --whole=tests/test_a.py")
    busy_line = (tmp_path / "tests/budget/costs.txt").read_text().splitlines()[-1]
    assert float(busy_line.split()[0]) > 0.1


def test_new_and_renamed_tests_run_in_the_first_tier_although_the_record_is_stale(run, tmp_path):
    record = "9 9 tests/test_a.py 1\n9 9 test_old\n9 9 tests/test_deleted.py 1\n9 9 test_deleted\n"
    (tmp_path / "tests/budget/costs.txt").write_text(record)
    (tmp_path / "tests/test_a.py").write_text("def test_renamed(): pass")
    (tmp_path / "tests/test_b.py").write_text("def test_new(): pass")

    assert (0, ["test_new", "test_renamed"]) == run("--tier first")


@pytest.mark.parametrize("paths", ["tests", "tests/test_a.py tests/test_b.py::test_b"])
def test_every_test_runs_once_even_with_more_workers_than_files(run, tmp_path, paths):
    for name in "ab":
        (tmp_path / f"tests/test_{name}.py").write_text(f"def test_{name}(): pass")

    assert (0, ["test_a", "test_b"]) == run(f"--dist each -n 3 {paths}")


@pytest.mark.parametrize(
    "source", ["import missing", "import os\ndef test_b(): os._exit(0)\ndef test_c(): pass"]
)
def test_a_broken_file_or_a_crash_in_one_share_fails_the_run(run, tmp_path, source):
    (tmp_path / "tests/test_a.py").write_text("def test_a(): pass")
    (tmp_path / "tests/test_b.py").write_text(source)

    assert (1, ["test_a"]) == run("--dist each -n 2")
