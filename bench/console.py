"""Measure the console's load times and overhead with 10,000 topics.

The cluster has three nodes. Sixty of the topics have messages and a consumer group.
The load generator keeps 64 sends of 1 KiB in flight.

An open page refreshes periodically, which uses CPU time in the console and in the servers. A page's
cost is reported as a percentage of the servers' CPU time under load.

As a cross-check, the send rate is measured with and without the console, in alternating rounds. The
effect of one open page would be lost in the noise, so the overview page is refreshed ten times as
often as in a browser.
"""

import argparse
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection
from statistics import median
from typing import Final

import trio

from bench.cluster import Bench, open_bench
from bench.errors import LoadFailed
from bench.measure import rss_mb, sample_usage, usage_between
from bench.runner import Benchmark, Run, positive_int
from dledger_py.admin import groups
from dledger_py.cluster.state import read_state

PAGES: Final = (
    "/",
    "/consensus",
    "/topics",
    "/topics?q=77&page=2",
    "/topic?name=Topic-0",
    "/groups",
    "/group?name=group-0",
)
GROUPS: Final = 60
PAGE_LOADS: Final = 20
ROUND_SENDS: Final = 80_000
REFRESH_FACTOR: Final = 10


async def measure(run: Run) -> None:
    async with open_bench(run) as bench:
        cluster = bench.cluster
        await _fill(bench, run.scaled(run.options.topics, minimum=GROUPS))
        command = [sys.executable, "-m", "dledger_py.console", "--listen", "0"]
        command += ["-n", cluster.namesrv_address]
        console = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
        try:
            assert console.stdout is not None
            address = (await console.stdout.receive_some()).decode().split("/")[2]
            states = read_state(cluster.directory).servers
            servers = [state.process.pid for state in states if state.process]
            first_ms, _ = _get(address, "/")
            loads = run.scaled(PAGE_LOADS)
            rows = [_measure(address, page, [console.pid, *servers], loads) for page in PAGES]
            cores = await _compare_rates(run, bench, console, address)
            table = run.report.table(
                "Pages", "Page | p50 (ms) | Longest (ms) | CPU time (ms) | Refresh (s) | Cost (%)"
            )
            for page, (*figures, used_cores) in zip(PAGES, rows, strict=True):
                table.add(f"`{page}`", *figures, used_cores / cores)
            run.report.table(
                "The console and the servers",
                "First page load (ms) | Console's memory (MB) | Servers under load (cores)",
            ).add(first_ms, rss_mb(console.pid), cores)
        finally:
            console.kill()
            await console.wait()


async def _fill(bench: Bench, topics: int) -> None:
    admin = bench.cluster.admin()
    await bench.create_topics("Topic", topics)
    args = ("--topics", GROUPS, "--queues", 4, "--count", 100 * GROUPS, "--in-flight", 64)
    await bench.load("send", "Topic", *args)
    with trio.fail_after(60):
        while f"Topic-{topics - 1}" not in await admin.topic_list():  # noqa: ASYNC110
            await trio.sleep(0.5)
    for n in range(GROUPS):
        await groups.update(admin, f"group-{n}", {})
        await groups.reset(admin, f"group-{n}", f"Topic-{n}", at_ms=0)


def _get(address: str, page: str) -> tuple[float, int]:
    """Return the page's uncached load time in milliseconds and its refresh interval in seconds."""
    start_s = time.perf_counter()
    with closing(HTTPConnection(address)) as connection:
        connection.request("GET", page)
        response = connection.getresponse()
        interval = re.search(rb'data-refresh="(\d+)"', response.read())
    if response.status != 200 or interval is None:
        raise LoadFailed(f"{page} returned status {response.status}")
    return 1000 * (time.perf_counter() - start_s), int(interval[1])


def _measure(address: str, page: str, pids: Sequence[int], loads: int) -> tuple[float, ...]:
    """Return the page's figures, ending with the number of cores needed to keep it refreshed."""
    before = sample_usage(pids)
    times_ms, intervals_s = zip(*(_get(address, page) for _ in range(loads)), strict=True)
    cpu_s = usage_between(before, sample_usage(pids), load_s=0).server_cpu_s / loads
    return median(times_ms), max(times_ms), 1000 * cpu_s, intervals_s[0], cpu_s / intervals_s[0]


async def _compare_rates(run: Run, bench: Bench, console: trio.Process, address: str) -> float:
    """Report the send rates, and return the number of cores that the servers use under load."""
    rates: dict[bool, list[float]] = {False: [], True: []}
    before = sample_usage(bench.pids)
    for is_open in ([False, True, True, False] * run.rounds)[: 2 * run.rounds]:
        console.send_signal(signal.SIGCONT if is_open else signal.SIGSTOP)
        async with trio.open_nursery() as nursery:
            if is_open:
                nursery.start_soon(_keep_open, address)
            args = ("--body-bytes", 1024, "--in-flight", 64, "--count", run.scaled(ROUND_SENDS))
            rates[is_open].append((await bench.load("send", "Topic-0", *args))["per_s"])
            nursery.cancel_scope.cancel()
    usage = usage_between(before, sample_usage(bench.pids), load_s=0)
    table = run.report.table(
        "Sends",
        "Console | Rate (messages/s) | Range (messages/s) | Ratio",
        note="The ratio is the median ratio of adjacent rounds.",
    )
    for is_open, samples in rates.items():
        ratio = median(a / b for a, b in zip(samples, rates[False], strict=True))
        name = "tenfold refreshes" if is_open else "stopped"
        table.add(name, median(samples), (min(samples), max(samples)), ratio)
    return usage.server_cpu_s / usage.seconds


async def _keep_open(address: str) -> None:
    while True:
        start_s = trio.current_time()
        _, interval_s = await trio.to_thread.run_sync(_get, address, "/")
        await trio.sleep_until(start_s + interval_s / REFRESH_FACTOR)


def _options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--topics", type=positive_int, default=10_000)


BENCHMARK = Benchmark("console", __doc__, measure, flush="async", rounds=24, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
