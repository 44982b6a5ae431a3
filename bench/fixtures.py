"""Measure the cost of the pytest fixtures in a new project.

Each row is a new pytest process, whose fixtures have their default settings. The five tests are the
manual's examples. The run fails if a test fails or leaks a resource.
"""

import argparse
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from bench.errors import LoadFailed
from bench.runner import Benchmark, Run

MANUAL: Final = Path(__file__).parent.parent / "docs/guide/applications/testing.md"

MANY_TESTS: Final = """
import glob, os, threading, time
from pathlib import Path
from statistics import median
import pytest
from dledger_py.client.sync import connect

starts, startup_cpu_ms, folders = [], [], []

def open_resources():
    children = [Path(path).read_text() for path in glob.glob("/proc/self/task/*/children")]
    return threading.active_count(), len(os.listdir("/proc/self/fd")), "".join(children)

@pytest.fixture(scope="module", autouse=True)
def nothing_is_left():
    before = open_resources()
    yield
    assert before == open_resources()
    assert not any(folder.exists() for folder in folders)
    Path("start").write_text(f"{median(starts)} {median(startup_cpu_ms)}")

@pytest.mark.parametrize("number", range(TEST_COUNT))
def test_send(request, number):
    began, before = time.perf_counter(), time.process_time()
    rocketmq = request.getfixturevalue("rocketmq")
    starts.append(1000 * (time.perf_counter() - began))
    startup_cpu_ms.append(1000 * (time.process_time() - before))
    folders.append(rocketmq._bound("name_server").config.data_dir.parent)
    with connect(rocketmq.address) as mq:
        mq.send("Orders", b"%d" % number)
    assert [b"%d" % number] == [message.body for message in rocketmq.messages("Orders")]
"""


def example_tests_from_docs() -> list[str]:
    """Return the manual's five example tests (sync, then async), and its other examples."""
    return re.findall(r"```python\n(.*?)```", MANUAL.read_text(), re.DOTALL)


def run_tests(run: Run, title: str, tests: str, *arguments: str) -> None:
    """Run the tests in a new pytest process, and report how long the process took."""
    folder = run.new_directory()
    (folder / "test_it.py").write_text(tests)
    start_s, cpu_before_s = time.monotonic(), sum(os.times()[2:4])
    command = [os.path.abspath(run.options.python), "-m", "pytest", "-q", *arguments]
    completed = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    if completed.returncode:
        raise LoadFailed(completed.stdout + completed.stderr)
    figures = time.monotonic() - start_s, sum(os.times()[2:4]) - cpu_before_s
    start = folder / "start"
    startup = list(map(float, start.read_text().split())) if start.exists() else [None, None]
    run.report.table(
        "Test sessions",
        "Tests | Duration (s) | CPU time (s) | Median startup (ms) | Its CPU time (ms)",
    ).add(title, *figures, *startup)


def measure(run: Run) -> None:
    plain, with_async, *_others = example_tests_from_docs()
    run_tests(run, "five tests, plain", plain)
    run_tests(run, "five tests, Trio", with_async, "-o", "trio_mode=true")
    run_tests(run, "five tests, asyncio", with_async, "-o", "asyncio_mode=auto")
    count = run.scaled(200)
    many_tests = MANY_TESTS.replace("TEST_COUNT", str(count))
    run_tests(run, f"{count} tests", many_tests)
    run_tests(run, f"{count} tests, two workers", many_tests, "-n", "2")


def _options(parser: argparse.ArgumentParser) -> None:
    help_text = "an interpreter with this package, pytest-asyncio and pytest-xdist"
    parser.add_argument("python", nargs="?", default=sys.executable, help=help_text)


BENCHMARK = Benchmark("fixtures", __doc__, measure, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
