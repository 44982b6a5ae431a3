"""Measure the client's CPU time per send.

A local cluster runs in separate processes. Each task in this process sends a 1 KiB message with
`await mq.send(...)`, waits for the response, and sends again. The thread's user and system time is
sampled after each round of a few thousand messages. The table shows the median round and the
fastest round, which is the least affected by other programs.
"""

import argparse
import time
from functools import partial
from typing import Final

import anyio
import trio

from bench.cluster import open_bench
from bench.measure import medians
from bench.runner import Benchmark, Run, positive_int
from dledger_py.client import Client, connect

IN_FLIGHT: Final = (1, 64, 256)
ROUND_MESSAGES: Final = 4096
"""The number of messages per round. It is divided by 8 when only one send is in flight."""

TOPIC: Final = "Bench"


async def measure(run: Run) -> None:
    table = run.report.table(
        "The client's CPU time per send",
        "Event loop | In flight | Median (µs) | Fastest (µs) | Rate (messages/s)",
    )
    async with open_bench(run) as bench:
        for in_flight in IN_FLIGHT:
            load = partial(_run_rounds, run, bench.cluster.namesrv_address, in_flight)
            results = {
                "trio": await load(),
                "asyncio": await trio.to_thread.run_sync(
                    partial(anyio.run, load, backend="asyncio")
                ),
            }
            for loop, rounds in results.items():
                cpu_us, rate = medians(rounds)
                table.add(loop, in_flight, cpu_us, min(rounds)[0], rate)


async def _run_rounds(run: Run, address: str, in_flight: int) -> list[tuple[float, float]]:
    """Return the CPU time per message in µs and the rate of each round."""
    count = run.scaled(ROUND_MESSAGES // (8 if in_flight == 1 else 1) // in_flight)
    body = b"x" * run.options.body_bytes
    results = []
    async with connect(address) as mq:
        await _send(mq, count, body)
        for _ in range(run.rounds):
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


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--slices", dest="rounds", type=positive_int, help=argparse.SUPPRESS)
    parser.add_argument("--body-bytes", type=positive_int, default=1024)


BENCHMARK = Benchmark("client", __doc__, measure, flush="async", rounds=20, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
