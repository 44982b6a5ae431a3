"""`python -m bench.client`: measure the client's CPU time per send.

A local cluster with asynchronous flush runs in separate processes. Each task in this process sends
a 1 KiB message with `await mq.send(...)`, waits for the response, and sends again. The thread's
user and system time is sampled every few thousand messages, and each such interval is called a
slice. The table shows the median slice and the fastest slice. The fastest slice is the least
affected by other programs.
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path
from typing import Final

import anyio
import trio
from rich.console import Console
from rich.table import Table

from dledger_py.client import Client, connect
from dledger_py.cluster.local import LocalCluster
from dledger_py.runtime import logs

IN_FLIGHT: Final = (1, 64, 256)
SLICE_MESSAGES: Final = 4096
"""The number of messages per slice. It is divided by 8 when only one send is in flight."""

TOPIC: Final = "Bench"


def main() -> int:
    """Run the benchmark on each event loop in turn, and print a table."""
    parser = argparse.ArgumentParser(prog="bench.client", description=__doc__)
    parser.add_argument("--slices", type=int, default=20, help="the number of slices per row")
    parser.add_argument("--body-bytes", type=int, default=1024)
    options = parser.parse_args()
    logs.configure(level="error")
    rows = trio.run(_measure, options.slices, b"x" * options.body_bytes)
    _print(rows)
    return 0


Slices = dict[tuple[str, int], list[tuple[float, float]]]
"""The results of all slices, keyed by event loop and number of sends in flight.

Each result is the CPU time per message in µs and the number of messages per second.
"""


async def _measure(slices: int, body: bytes) -> Slices:
    results: Slices = {}
    with tempfile.TemporaryDirectory(prefix="dledger-bench-") as scratch:
        cluster = LocalCluster(Path(scratch), flush="async")
        async with cluster.running():
            await cluster.wait_leader()
            address = cluster.namesrv_address
            for in_flight in IN_FLIGHT:
                trio_row = await _measure_slices(address, in_flight, slices, body)
                results["trio", in_flight] = trio_row
                results["asyncio", in_flight] = await trio.to_thread.run_sync(
                    lambda depth: anyio.run(
                        _measure_slices, address, depth, slices, body, backend="asyncio"
                    ),
                    in_flight,
                )
    return results


async def _measure_slices(
    address: str, in_flight: int, slices: int, body: bytes
) -> list[tuple[float, float]]:
    count = max(1, SLICE_MESSAGES // (8 if in_flight == 1 else 1) // in_flight)
    results = []
    async with connect(address) as mq:
        await _send(mq, count, body)
        for _ in range(slices):
            cpu, clock = time.thread_time(), time.perf_counter()
            async with anyio.create_task_group() as tasks:
                for _ in range(in_flight):
                    tasks.start_soon(_send, mq, count, body)
            sent = count * in_flight
            cpu, clock = time.thread_time() - cpu, time.perf_counter() - clock
            results.append((cpu / sent * 1e6, sent / clock))
    return results


async def _send(mq: Client, count: int, body: bytes) -> None:
    for _ in range(count):
        await mq.send(TOPIC, body)


def _print(rows: Slices) -> None:
    table = Table(title="client CPU time per send, µs")
    table.add_column("event loop")
    for name in ("in flight", "median", "quickest", "sends/s"):
        table.add_column(name, justify="right")
    for (loop, in_flight), slices in rows.items():
        cpu = [cpu_us for cpu_us, _ in slices]
        rate = statistics.median(rate for _, rate in slices)
        table.add_row(
            loop,
            str(in_flight),
            f"{statistics.median(cpu):.1f}",
            f"{min(cpu):.1f}",
            f"{rate:,.0f}",
        )
    Console().print(table)


if __name__ == "__main__":
    raise SystemExit(main())
