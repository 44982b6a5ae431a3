"""`python -m bench.dev`: measure how long `dledger dev` takes to start and to store a message."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

from dledger_py.client.sync import connect
from dledger_py.runtime.interpreter import describe_interpreter

RUNS = 7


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
            stat = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
            with connect(address) as mq:
                mq.send("Orders", b"hello")
                sent_s = time.monotonic() - start_s
        finally:
            process.terminate()
    cpu_s = (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")
    return ready_s, cpu_s, int(stat[21]) * os.sysconf("SC_PAGE_SIZE") / 1e6, sent_s


def main() -> None:
    print(f"medians of {RUNS} starts; {describe_interpreter()}")
    row = "{:<12} ready {:.2f} s (CPU {:.2f} s, {:.0f} MB); first message stored after {:.2f} s"
    for name, nodes in (("1 node", 1), ("3 nodes", 3)):
        runs = [start(nodes) for _ in range(RUNS)]
        print(row.format(name, *map(median, zip(*runs, strict=True))), flush=True)


if __name__ == "__main__":
    main()
