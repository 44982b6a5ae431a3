"""What every system's application shares: the body of the job, and the program that enqueues it."""

import json
import os
import time
from collections.abc import Callable
from functools import cache
from typing import Any, Final

# The benchmark passes a run's parameters to its programs in these environment variables.
ADDRESS: Final = "BENCH_ADDRESS"
IS_ASYNC: Final = "BENCH_IS_ASYNC"
JOBS: Final = "BENCH_JOBS"
PAUSE_S: Final = "BENCH_PAUSE_S"
QUEUE: Final = "BENCH_QUEUE"
HANDLERS: Final = "BENCH_HANDLERS"
PADDING_BYTES: Final = "BENCH_PADDING_BYTES"

STARTS_FILE: Final = "starts"
"""It has a line for each job, with the times at which it was enqueued and started."""


def new_job(enqueued_at: float) -> list[Any]:
    """Return the argument of a job."""
    return [enqueued_at, _padding()]


@cache
def _padding() -> str:
    return os.urandom(int(os.environ[PADDING_BYTES]) // 2).hex()


def run_job(job: list[Any]) -> None:
    record_start(job[0])


def record_start(enqueued_at: float) -> None:
    """Append a line to `STARTS_FILE`. Any thread or process may do so."""
    os.write(_starts_file(), f"{enqueued_at} {time.time()}\n".encode())


@cache
def _starts_file() -> int:
    return os.open(STARTS_FILE, os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def enqueue_jobs(
    enqueue: Callable[[float], object], *, wait_connected: Callable[[], object] = lambda: None
) -> None:
    """Enqueue jobs one at a time, and print the mean cost of all but the first, which connects."""
    count, pause_s = int(os.environ[JOBS]) - 1, float(os.environ[PAUSE_S])
    enqueue(time.time())
    wait_connected()
    started_at, cpu_at_start = time.perf_counter(), time.process_time()
    for _ in range(count):
        if pause_s:
            time.sleep(pause_s)
        enqueue(time.time())
    elapsed_s, cpu_s = time.perf_counter() - started_at, time.process_time() - cpu_at_start
    print(json.dumps([elapsed_s / count, cpu_s / count]))
