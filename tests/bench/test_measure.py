"""Tests the measurements from /proc on processes with known resource usage."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench import measure

BURN = """
import sys, threading, time
def burn():
    while time.thread_time() < 0.3:
        pass
threads = [threading.Thread(target=burn) for _ in range(int(sys.argv[1]))]
for thread in threads: thread.start()
for thread in threads: thread.join()
print(time.process_time(), flush=True)
sys.stdin.read()
"""


@contextmanager
def burnt(threads: int) -> Iterator[tuple[int, float]]:
    """Yield the pid and CPU time of a process that used that time in threads that have exited."""
    with subprocess.Popen(
        [sys.executable, "-c", BURN, str(threads)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        yield process.pid, float(process.stdout.readline())
        process.communicate("")


def test_cpu_time_includes_threads_that_have_exited() -> None:
    with burnt(2) as (pid, used_s):
        counted_s = measure.cpu_seconds(pid)

    assert used_s >= 0.6
    assert used_s == pytest.approx(counted_s, abs=0.05)


def test_memory_is_the_resident_set_size() -> None:
    with burnt(0) as (pid, _):
        status = Path(f"/proc/{pid}/status").read_text()
        found = measure.rss_mb(pid)

    line = next(line for line in status.splitlines() if line.startswith("VmRSS"))
    assert int(line.split()[1]) * 1024 / 1e6 == pytest.approx(found, rel=0.05)


def test_any_process_name_is_parsed_correctly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "7").mkdir()
    after_name = ["S", *["0"] * 10, "150", "50", *["0"] * 30]
    (tmp_path / "7" / "stat").write_text("7 (a ) b (c) " + " ".join(after_name))
    monkeypatch.setattr(measure, "PROC", tmp_path)

    assert 200 / measure.TICKS_PER_S == measure.cpu_seconds(7)


def usage(*, at_s: float, server_s: float, own_s: float, machine_s: float) -> measure.Usage:
    return measure.Usage(at_s=at_s, cpu_s={1: server_s}, own_s=own_s, machine_s=machine_s)


def test_the_foreign_share_excludes_the_servers_and_the_benchmark(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 2)
    before = usage(at_s=10, server_s=5, own_s=1, machine_s=100)
    after = usage(at_s=14, server_s=8, own_s=1.5, machine_s=106)

    difference = measure.usage_between(before, after, load_s=0.5)

    assert 3 == difference.server_cpu_s
    # We used 3 + 1 of the 6 s, so other programs used 2 s of the 8 s available.
    assert 0.25 == difference.background_cpu_share


def test_the_setup_phase_of_a_load_is_excluded() -> None:
    samples = [
        usage(at_s=at_s, server_s=0, own_s=0, machine_s=0) for at_s in (0.0, 1.0, 2.0, 3.0, 5.0)
    ]

    assert 2.0 == measure.start_sample(samples, seconds=2.9).at_s
    assert 0.0 == measure.start_sample(samples, seconds=100).at_s


def test_a_sample_covers_each_process_and_the_machine() -> None:
    before = measure.sample_usage([])
    with burnt(1) as (pid, used_s):
        after = measure.sample_usage([pid])

    assert used_s == pytest.approx(after.cpu_s[pid], abs=0.05)
    assert after.machine_s - before.machine_s >= 0.25
    assert after.at_s > before.at_s


def test_only_the_threads_of_a_jit_compiler_count_as_compilation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number, name in enumerate(["java", "C1 CompilerThre", "C2 CompilerThre"]):
        thread = tmp_path / "7" / "task" / str(number)
        thread.mkdir(parents=True)
        (thread / "comm").write_text(f"{name}\n")
        (thread / "stat").write_text(f"{number} ({name}) {'0 ' * 11}{10**number} 1")
    monkeypatch.setattr(measure, "PROC", tmp_path)

    assert 112 / measure.TICKS_PER_S == pytest.approx(measure.CompilerThreads.of([7]).cpu_seconds())
