"""Measure how long `dledger dev` takes to start and to store a message.

Each round starts a new process with its default settings. The table shows the medians.
"""

import json
import subprocess
import sys
import time

from bench.measure import cpu_seconds, medians, rss_mb
from bench.runner import Benchmark, Run
from dledger_py.client.sync import connect


def start(nodes: int) -> tuple[float, float, float, float]:
    """Start `dledger dev` once, and return four measurements.

    The first three are the startup time in seconds, the CPU seconds used during startup, and the
    memory use in megabytes. The fourth is the number of seconds until the first message is stored.
    """
    command = [sys.executable, *f"-m dledger_py.cli dev --json --port 0 --nodes {nodes}".split()]
    start_s = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            address = json.loads(process.stdout.readline())["namesrv"]
            ready_s = time.monotonic() - start_s
            cpu_s, memory_mb = cpu_seconds(process.pid), rss_mb(process.pid)
            with connect(address) as mq:
                mq.send("Orders", b"hello")
                sent_s = time.monotonic() - start_s
        finally:
            process.terminate()
    return ready_s, cpu_s, memory_mb, sent_s


def measure(run: Run) -> None:
    table = run.report.table(
        "Startup",
        "Nodes | Ready after (s) | CPU time (s) | Resident memory (MB)"
        " | First message stored after (s)",
    )
    for nodes in (1, 3):
        table.add(nodes, *medians(start(nodes) for _ in range(run.rounds)))


BENCHMARK = Benchmark("dev", __doc__, measure, rounds=7, can_scale=False)

if __name__ == "__main__":
    BENCHMARK.main()
