"""`python -m bench.migration`: measure the offline import against a plain copy of the same data.

The store is synthetic and has 1 KiB messages. It is dropped from the page cache before each
measurement. The import runs in its own process, and its time includes starting Python, both passes
over the store, the syncs and the verification.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from random import Random
from typing import Final

from bench.apache_store import BROKER_NAME, SyntheticStore
from dledger_py import native
from dledger_py.runtime.interpreter import describe_interpreter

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
    number = 0
    while store.position < size_bytes:
        topic, queue_id = divmod(number % (topics * QUEUES_PER_TOPIC), QUEUES_PER_TOPIC)
        properties = (
            f"KEYS\x01order-{number}\x02UNIQ_KEY\x01{number:032X}\x02CLUSTER\x01DefaultCluster\x02"
            "TAGS\x01created\x02"
        )
        store.stored_ms = start_ms + number // MESSAGES_PER_MS
        store.put(f"topic-{topic}", queue_id, text[number % BODY_BYTES :][:BODY_BYTES], properties)
        number += 1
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
    outputs = [(target / str(number)).open("wb", buffering=0) for number in range(copies)]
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
        *("--members", ",".join(f"n{number}" for number in range(members))),
    ]
    started_s = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        _pid, status, usage = os.wait4(process.pid, 0)
    elapsed_s = time.monotonic() - started_s
    if status:
        sys.exit("the import failed")
    shutil.rmtree(target)
    return elapsed_s, usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.migration", description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="the size of the commit log")
    parser.add_argument("--members", type=int, nargs="+", default=[1, 3], help="the group sizes")
    parser.add_argument("--topics", type=int, default=8, help="the number of topics")
    parser.add_argument("--dledger", action="store_true", help="use DLedger's format")
    parser.add_argument("--directory", type=Path, help="a directory on the disk to measure")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="dledger-migration-", dir=options.directory) as name:
        root, size_bytes = Path(name), options.megabytes * 1_000_000
        store = fill(root / "store", size_bytes, topics=options.topics, dledger=options.dledger)
        megabytes = store.position / 1e6
        print(
            f"{megabytes:,.0f} MB, {store.next_offsets.total():,} messages in "
            f"{len(store.next_offsets)} queues; {describe_interpreter()}; {native.description}"
        )
        for members in options.members:
            copy_speed = megabytes / copy_s(store, root / "copy", members)
            elapsed_s, cpu_s, memory_mb = run_import(store, root / "group", members)
            print(
                f"{members} member(s): import {megabytes / elapsed_s:.0f} MB/s ({elapsed_s:.1f} s, "
                f"CPU {cpu_s:.1f} s, peak memory {memory_mb:.0f} MB); plain copy {copy_speed:.0f} "
                f"MB/s; goal {min(GOAL_MB_PER_S, copy_speed / 2):.0f} MB/s",
                flush=True,
            )


if __name__ == "__main__":
    main()
