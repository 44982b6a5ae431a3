"""A pytest plugin that measures each test, and updates the record. `make costs` loads it.

Every measurement travels to the main process as an attribute of the test's last report.
"""

import os
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any

import pytest
from attrs import astuple

from tests.budget.record import Cost, Entry, Record, function_of

REFERENCE_CPU_S = 0.0013
"""The record is scaled to a machine on which `time_reference_work` returns this."""


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Meter())
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())


class Meter:
    """Measures the tests of one process."""

    def __init__(self) -> None:
        self._start = Cost()
        self._fixtures: dict[str, Cost] = {}

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self) -> None:
        self._start, self._fixtures = spent(), {}

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: Any) -> Generator[None, object, object]:
        if fixturedef.scope == "function":
            return (yield)
        start = spent()
        result = yield
        self._fixtures[fixturedef.argname] = spent() - start
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Function) -> Generator[None, Any, Any]:
        report = yield
        if report.when == "teardown":
            report.cost = astuple(spent() - self._start - sum(self._fixtures.values(), Cost()))
            report.fixture_costs = {name: astuple(cost) for name, cost in self._fixtures.items()}
            report.fixture_names = list(item.fixturenames)
            report.reference_cpu_s = time_reference_work()
        return report


class Recorder:
    """Updates the entries of the files in which no test has failed."""

    def __init__(self) -> None:
        self._reports: dict[str, list[Any]] = defaultdict(list)
        self._failed: set[str] = set()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(report.fspath)
        elif report.when == "teardown":
            self._reports[report.fspath].append(report)

    def pytest_sessionfinish(self, exitstatus: int) -> None:
        if exitstatus == pytest.ExitCode.INTERRUPTED or not self._reports:
            return
        record = Record.read()
        timings_s = (report.reference_cpu_s for found in self._reports.values() for report in found)
        speed = REFERENCE_CPU_S / median(timings_s)
        for file in self._reports.keys() - self._failed:
            record[file] = entry_of(file, self._reports[file], speed)
        record.write()


def entry_of(file: str, reports: list[Any], speed: float) -> Entry:
    """Add up each function's parameter sets. The users of a shared fixture pay equal parts."""

    def scaled(cpu_s: float, elapsed_s: float) -> Cost:
        return Cost(cpu_s * speed, elapsed_s)

    user_counts = Counter(name for report in reports for name in report.fixture_names)
    fixtures: dict[str, Cost] = defaultdict(Cost)
    for report in reports:
        for name, cost in report.fixture_costs.items():
            fixtures[name] += scaled(*cost)
    costs: dict[str, Cost] = defaultdict(Cost)
    with_setup = set()
    for report in reports:
        function = function_of(report.nodeid)
        costs[function] += scaled(*report.cost)
        for name in report.fixture_names:
            costs[function] += fixtures[name] * (1 / user_counts[name])
            if fixtures[name].is_expensive:
                with_setup.add(function)
    return Entry.measured(file, costs, with_setup)


def spent() -> Cost:
    """Return the running totals of this process and all its descendants."""
    times = os.times()
    exited_s = times.children_user + times.children_system
    queued_s = 0.0
    with suppress(FileNotFoundError):  # Some kernels keep no statistics of their scheduler.
        queued_s = int(Path("/proc/self/schedstat").read_text().split()[1]) / 1e9
    cpu_s = time.process_time() + exited_s + _cpu_of_descendants_s("self")
    return Cost(cpu_s, time.monotonic() - queued_s)


def _cpu_of_descendants_s(pid: str) -> float:
    total_s = 0.0
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(OSError):  # Any thread or process can exit at any time.
            for child in Path(f"/proc/{pid}/task/{thread}/children").read_text().split():
                fields = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()
                ticks = sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime in proc(5)
                total_s += ticks / os.sysconf("SC_CLK_TCK") + _cpu_of_descendants_s(child)
    return total_s


def time_reference_work() -> float:
    """Return the CPU time of a fixed computation, which shows how fast this machine is."""
    start_s = time.thread_time()
    sorted({str(number): number for number in range(5000)})
    return time.thread_time() - start_s
