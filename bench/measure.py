"""Measures the CPU time and memory of processes, and the CPU time used by other programs.

All values come from /proc, which counts in ticks of 10 ms. A three-second measurement on two cores
spans 600 ticks.
"""

import os
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Final, Literal

from attrs import frozen

TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")

PROC = Path("/proc")

FIXED_COMPILER_THREADS: Final = "-XX:-UseDynamicNumberOfCompilerThreads"
"""The JVM option that `CompilerThreads` requires. Without it, compiler threads start and exit."""

_IDLE_FIELDS = (3, 4)
"""The idle and iowait fields of the first line of /proc/stat."""

_CPU_TIME_FIELDS = (0, 1, 2, 7)
"""The user, nice, system and steal fields of the first line of /proc/stat. Interrupt time is
excluded, because it includes the benchmark's own loopback traffic.
"""


@frozen(kw_only=True)
class Usage:
    """A sample of cumulative CPU times."""

    at_s: float
    cpu_s: dict[int, float]
    """The user and system time of each process, including threads that have exited."""
    own_s: float
    """The CPU time of this process, excluding its children."""
    machine_s: float
    """The CPU time of all processes."""


@frozen(kw_only=True)
class UsageDelta:
    """The CPU time used between two samples."""

    seconds: float
    server_cpu_s: float
    background_cpu_share: float
    """The share of the machine's CPU capacity (0 to 1) that unrelated programs used.

    This excludes the servers, the load generator and this process.
    """


@frozen
class CompilerThreads:
    """The JIT compiler threads of some processes. A process that is not a JVM has none."""

    _threads: Sequence[Path]

    @classmethod
    def of(cls, pids: Collection[int]) -> CompilerThreads:
        threads = []
        for pid in pids:
            for thread in (PROC / str(pid) / "task").iterdir():
                with suppress(OSError):  # The thread has exited.
                    # The kernel truncates names such as "C2 CompilerThread0".
                    if b"CompilerThre" in (thread / "comm").read_bytes():
                        threads.append(thread)
        return cls(threads)

    def cpu_seconds(self) -> float:
        return sum(map(_cpu_seconds_at, self._threads))


def sample_usage(pids: Collection[int]) -> Usage:
    """Take a sample of the CPU times."""
    own = os.times()
    return Usage(
        at_s=time.monotonic(),
        cpu_s={pid: cpu_seconds(pid) for pid in pids},
        own_s=own.user + own.system,
        machine_s=_machine_seconds(_CPU_TIME_FIELDS),
    )


def start_sample(samples: Sequence[Usage], *, seconds: float) -> Usage:
    """Return the sample that was taken approximately `seconds` before the last one.

    Use this to find the start of a measurement that has just ended. `samples` must be in
    chronological order.
    """
    return min(samples, key=lambda sample: abs(samples[-1].at_s - seconds - sample.at_s))


def usage_between(before: Usage, after: Usage, *, load_s: float) -> UsageDelta:
    """Return the usage between two samples. `load_s` is the load generator's own CPU time."""
    seconds = after.at_s - before.at_s
    servers = sum(after.cpu_s[pid] - before.cpu_s[pid] for pid in before.cpu_s)
    benchmark_cpu_s = servers + load_s + (after.own_s - before.own_s)
    background_cpu_s = (after.machine_s - before.machine_s) - benchmark_cpu_s
    capacity = seconds * (os.cpu_count() or 1)
    return UsageDelta(
        seconds=seconds,
        server_cpu_s=servers,
        background_cpu_share=max(0.0, background_cpu_s / capacity) if capacity else 0.0,
    )


def cpu_seconds(pid: int) -> float:
    """Return the user and system CPU time of a process. Raise OSError if it does not exist."""
    return _cpu_seconds_at(PROC / str(pid))


def _cpu_seconds_at(task: Path) -> float:
    # The second field is the name in parentheses, which may contain spaces and parentheses.
    fields = (task / "stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def rss_mb(pid: int) -> float:
    """Return the resident memory of a process, including mapped files."""
    pages = int((PROC / str(pid) / "statm").read_text().split()[1])
    return pages * PAGE_BYTES / 1e6


def anonymous_mb(pid: int) -> float:
    """Return the resident memory of a process, excluding mapped files."""
    resident, shared = map(int, (PROC / str(pid) / "statm").read_text().split()[1:3])
    return (resident - shared) * PAGE_BYTES / 1e6


def pss_mb(pid: int, kind: Literal["Anon", "File", "Shmem"]) -> float:
    """Return a part of the proportional set size, which divides each page among its users."""
    text = (PROC / str(pid) / "smaps_rollup").read_text()
    return int(text.partition(f"Pss_{kind}:")[2].split()[0]) * 1024 / 1e6


def child_pids(pid: int) -> list[int]:
    """Return the processes that a process's main thread has started."""
    return list(map(int, (PROC / str(pid) / "task" / str(pid) / "children").read_text().split()))


def percentile(values: Iterable[float], fraction: float) -> float:
    """Return the value that this fraction of the values lies below."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * fraction))]


def medians(rounds: Iterable[Sequence[float]]) -> list[float]:
    """Return the median of each figure, given the figures of each round."""
    return [median(values) for values in zip(*rounds, strict=True)]


def idle_seconds() -> float:
    """Return the total time for which the cores have been idle or waiting for the disk."""
    return _machine_seconds(_IDLE_FIELDS)


def _machine_seconds(indexes: Sequence[int]) -> float:
    fields = (PROC / "stat").read_text().splitlines()[0].split()[1:]
    return sum(int(fields[index]) for index in indexes) / TICKS_PER_S
