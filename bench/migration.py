"""Measure the offline import against a plain copy of the same data.

The store is synthetic and has 1 KiB messages. It is dropped from the page cache before each
measurement. The import runs in its own process, and its time includes starting Python, both passes
over the store, the syncs and the verification.
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from random import Random
from typing import Final

from bench.apache_store import BROKER_NAME, SyntheticStore
from bench.errors import LoadFailed
from bench.runner import Benchmark, Run, directory, positive_int

BODY_BYTES: Final = 1024
QUEUES_PER_TOPIC: Final = 8
MESSAGES_PER_MS: Final = 10
COPY_BYTES: Final = 1 << 20
GOAL_MB_PER_S: Final = 100


def fill(directory: Path, size_bytes: int, *, topics: int, dledger: bool) -> SyntheticStore:
    """Write a store whose messages go to its queues in turn."""
    start_ms = time.time_ns() // 1_000_000 - 3_600_000
    store = SyntheticStore(directory, start_ms, term=1 if dledger else None)
    text = Random(0).randbytes(2 * BODY_BYTES)
    n = 0
    while store.position < size_bytes:
        topic, queue_id = divmod(n % (topics * QUEUES_PER_TOPIC), QUEUES_PER_TOPIC)
        properties = (
            f"KEYS\x01order-{n}\x02UNIQ_KEY\x01{n:032X}\x02CLUSTER\x01DefaultCluster\x02"
            "TAGS\x01created\x02"
        )
        store.stored_ms = start_ms + n // MESSAGES_PER_MS
        store.put(f"topic-{topic}", queue_id, text[n % BODY_BYTES :][:BODY_BYTES], properties)
        n += 1
    store.close()
    return store


def log_files(store: SyntheticStore) -> list[Path]:
    return sorted(store.path_of(0).parent.iterdir())


def drop_from_cache(store: SyntheticStore) -> None:
    for path in log_files(store):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def copy_s(store: SyntheticStore, target: Path, copies: int) -> float:
    """Return the time needed to read the log once and to write and sync it `copies` times."""
    drop_from_cache(store)
    target.mkdir()
    started_s = time.monotonic()
    outputs = [(target / str(n)).open("wb", buffering=0) for n in range(copies)]
    for path in log_files(store):
        with path.open("rb", buffering=0) as file:
            for _ in range(int(path.name), store.position, COPY_BYTES):
                chunk = file.read(COPY_BYTES)
                for output in outputs:
                    output.write(chunk)
    for output in outputs:
        os.fsync(output.fileno())
        output.close()
    elapsed_s = time.monotonic() - started_s
    shutil.rmtree(target)
    return elapsed_s


def run_import(store: SyntheticStore, target: Path, members: int) -> tuple[float, float, float]:
    """Return the import's duration, its CPU time, and its peak memory in megabytes."""
    drop_from_cache(store)
    command = [
        *(sys.executable, "-m", "dledger_py.cli", "migrate", "import", str(store.directory)),
        *("--into", str(target), "--group", BROKER_NAME, "--json"),
        *("--members", ",".join(f"n{n}" for n in range(members))),
        "--accept-data-loss",  # A single DLedger store is not a majority.
    ]
    started_s = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        _pid, status, usage = os.wait4(process.pid, 0)
    elapsed_s = time.monotonic() - started_s
    if status:
        raise LoadFailed("the import failed")
    shutil.rmtree(target)
    return elapsed_s, usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6


def measure(run: Run) -> None:
    options, size_bytes = run.options, run.scaled(run.options.megabytes * 1_000_000)
    store = fill(run.scratch / "store", size_bytes, topics=options.topics, dledger=options.dledger)
    megabytes = store.position / 1e6
    table = run.report.table(
        f"{megabytes:,.0f} MB, {store.next_offsets.total():,} messages in "
        f"{len(store.next_offsets)} queues",
        "Members | Import (MB/s) | Plain copy (MB/s) | Duration (s) | CPU time (s)"
        " | Peak memory (MB)",
    )
    for members in options.members:
        copy_speed = megabytes / copy_s(store, run.scratch / "copy", members)
        elapsed_s, cpu_s, memory_mb = run_import(store, run.scratch / "group", members)
        speed, speed_min = megabytes / elapsed_s, min(GOAL_MB_PER_S, copy_speed / 2)
        table.add(members, speed, copy_speed, elapsed_s, cpu_s, memory_mb)
        name, goal = f"import into a group of {members}", f"at least {speed_min:.0f} MB/s"
        run.report.goal(name, f"{speed:.0f} MB/s", goal=goal, is_met=speed >= speed_min)


def _options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--megabytes", type=positive_int, default=1000, help="the size of the commit log")
    add("--members", type=positive_int, nargs="+", default=[1, 3], help="the group sizes")
    add("--topics", type=positive_int, default=8, help="the number of topics")
    add("--dledger", action="store_true", help="use DLedger's format")
    add("--directory", dest="scratch", type=directory, help=argparse.SUPPRESS)


BENCHMARK = Benchmark("migration", __doc__, measure, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
