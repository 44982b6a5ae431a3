"""`python -m bench.console`: measure the console's load times and overhead with 10,000 topics.

The cluster has three nodes and uses asynchronous flush. Sixty of the topics have messages and a
consumer group. The load generator keeps 64 sends of 1 KiB in flight.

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
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from typing import Final

import trio

from bench.measure import rss_mb, sample_usage, usage_between
from bench.peers.workloads import build_generator
from bench.scale import Bench
from dledger_py.admin import groups
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.state import read_state
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.topics import CreateTopics, TopicConfig, TopicConfigs
from dledger_py.runtime import logs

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


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench.console", description=__doc__)
    parser.add_argument("--topics", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=24)
    options = parser.parse_args()
    if options.topics < GROUPS or options.rounds < 1:
        parser.error(f"--topics must be at least {GROUPS}, and --rounds must be at least 1")
    logs.configure(level="error")
    with tempfile.TemporaryDirectory(prefix="dledger-bench-") as directory:
        trio.run(_run, LocalCluster(Path(directory), flush="async"), options)


async def _run(cluster: LocalCluster, options: argparse.Namespace) -> None:
    bench = Bench(cluster=cluster, generator=build_generator())
    async with cluster.running():
        await _fill(bench, options.topics)
        command = [sys.executable, "-m", "dledger_py.console", "--listen", "0"]
        command += ["-n", cluster.namesrv_address]
        console = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
        try:
            assert console.stdout is not None
            address = (await console.stdout.receive_some()).decode().split("/")[2]
            states = read_state(cluster.directory).servers
            servers = [state.process.pid for state in states if state.process]
            print(f"first page load: {_get(address, '/')[0]:.0f} ms")
            rows = [_measure(address, page, [console.pid, *servers]) for page in PAGES]
            cores = await _compare_rates(bench, console, address, options.rounds)
            for text, used_cores in rows:
                print(f"{text}  cost {used_cores / cores:.2%}")
            print(f"the console's memory: {rss_mb(console.pid):.0f} MB")
        finally:
            console.kill()
            await console.wait()


async def _fill(bench: Bench, topics: int) -> None:
    await bench.cluster.wait_leader()
    admin = bench.cluster.admin()
    for first in range(0, topics, 500):
        configs = tuple(
            TopicConfig(topic_name=f"Topic-{number}", read_queue_nums=4, write_queue_nums=4)
            for number in range(first, min(topics, first + 500))
        )
        body = encode_body(TopicConfigs(topic_config_list=configs))
        await admin.tell_masters(CreateTopics(), None, None, body)
    args = ("--topics", GROUPS, "--queues", 4, "--count", 100 * GROUPS, "--in-flight", 64)
    await bench.load("send", "Topic", *args)
    with trio.fail_after(60):
        while f"Topic-{topics - 1}" not in await admin.topic_list():  # noqa: ASYNC110
            await trio.sleep(0.5)
    for number in range(GROUPS):
        await groups.update(admin, f"group-{number}", {})
        await groups.reset(admin, f"group-{number}", f"Topic-{number}", at_ms=0)


def _get(address: str, page: str) -> tuple[float, int]:
    """Return the page's uncached load time in milliseconds and its refresh interval in seconds."""
    start_s = time.perf_counter()
    with closing(HTTPConnection(address)) as connection:
        connection.request("GET", page)
        response = connection.getresponse()
        interval = re.search(rb'data-refresh="(\d+)"', response.read())
    if response.status != 200 or interval is None:
        raise RuntimeError(f"{page} returned status {response.status}")
    return 1000 * (time.perf_counter() - start_s), int(interval[1])


def _measure(address: str, page: str, pids: Sequence[int]) -> tuple[str, float]:
    """Return a summary line for the page, and the number of cores needed to keep it refreshed."""
    before = sample_usage(pids)
    times_ms, intervals_s = zip(*(_get(address, page) for _ in range(PAGE_LOADS)), strict=True)
    cpu_s = usage_between(before, sample_usage(pids), load_s=0).server_cpu_s / PAGE_LOADS
    return (
        f"{page:<22} p50 {median(times_ms):4.0f} ms  max {max(times_ms):4.0f} ms  "
        f"{1000 * cpu_s:4.0f} ms of CPU every {intervals_s[0]:>2} s"
    ), cpu_s / intervals_s[0]


async def _compare_rates(bench: Bench, console: trio.Process, address: str, rounds: int) -> float:
    """Print the send rates, and return the number of cores that the servers use under load."""
    rates: dict[bool, list[float]] = {False: [], True: []}
    before = sample_usage(bench.pids)
    for is_open in ([False, True, True, False] * rounds)[: 2 * rounds]:
        console.send_signal(signal.SIGCONT if is_open else signal.SIGSTOP)
        async with trio.open_nursery() as nursery:
            if is_open:
                nursery.start_soon(_keep_open, address)
            args = ("--body-bytes", 1024, "--in-flight", 64, "--count", ROUND_SENDS)
            rates[is_open].append((await bench.load("send", "Topic-0", *args))["per_s"])
            nursery.cancel_scope.cancel()
    usage = usage_between(before, sample_usage(bench.pids), load_s=0)
    for is_open, samples in rates.items():
        print(
            f"{'tenfold refreshes' if is_open else 'console stopped'}:"
            f" {median(samples):,.0f} sends/s ({min(samples):,.0f} to {max(samples):,.0f})"
        )
    ratio = median(a / b for a, b in zip(rates[True], rates[False], strict=True))
    print(f"median ratio of adjacent rounds: {ratio:.3f}")
    cores = usage.server_cpu_s / usage.seconds
    print(f"the servers use {cores:.2f} cores under load")
    return cores


async def _keep_open(address: str) -> None:
    while True:
        start_s = trio.current_time()
        _, interval_s = await trio.to_thread.run_sync(_get, address, "/")
        await trio.sleep_until(start_s + interval_s / REFRESH_FACTOR)


if __name__ == "__main__":
    main()
