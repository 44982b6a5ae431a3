"""Measure the CPU time and memory that `dledger proxy` uses.

The benchmark requires `java` and `mvn`. It runs one broker on the loopback
interface, and reports the following:

- The proxy's CPU time per 1 KiB send, with 64 sends in flight on one plaintext connection. Rounds
  alternate between our proxy and Apache's. Apache's proxy is warmed up first, and its JIT
  compilation time is excluded.
- The memory use of a freshly started proxy with 1,000 consumers in one consumer group. Each
  consumer has a connection, a Telemetry stream and a pending ReceiveMessage call.
"""

import argparse
import json
import ssl
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Final

import trio
from attrs import frozen

from bench.cluster import open_bench
from bench.grpc_load import HOST, Channel, unverified_tls_context
from bench.measure import FIXED_COMPILER_THREADS, CompilerThreads, cpu_seconds, rss_mb
from bench.peers.maven import fetch_jars
from bench.peers.peer import CACHE
from bench.peers.rocketmq import HEAP
from bench.report import print_progress
from bench.runner import Benchmark, Run
from dledger_py.admin.groups import update as update_group
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.ports import PortReservations
from dledger_py.runtime.process import raise_file_limit
from toolchain.children import Children, open_children

APACHE_VERSION: Final = "5.3.3"
SEND_TOPIC: Final = "Sent"
EMPTY_TOPIC: Final = "Empty"
GROUP: Final = "waiting"
CONSUMERS: Final = 1000
ROUND_S: Final = 5.0
SETTLE_DELAY_S: Final = 3.0  # Time for the last receive call to reach the broker.
START_TIMEOUT_S: Final = 180.0


@frozen(kw_only=True)
class Proxy:
    """A running proxy."""

    name: str
    port: int
    pid: int


@frozen
class Launcher:
    """Starts proxies in front of one cluster."""

    cluster: LocalCluster
    children: Children
    ports: PortReservations

    async def start_ours(self, name: str) -> Proxy:
        port = self.ports.reserve_any()
        command = [sys.executable, "-m", "dledger_py.proxy", f"--set=listen={HOST}:{port}"]
        command.append(f"--set=namesrv={self.cluster.namesrv_address}")
        proxy = await self._start(name, port, command, "proxy.started")
        await trio.to_thread.run_sync(measure_sends, proxy, 0.1)
        return proxy

    async def start_apache(self, cache: Path) -> Proxy:
        jars = cache / f"rocketmq-proxy-{APACHE_VERSION}"
        artifact = f"org.apache.rocketmq:rocketmq-proxy:{APACHE_VERSION}"
        await fetch_jars([artifact], jars, system="Apache's proxy")
        port, file = self.ports.reserve_any(), self.cluster.directory / "rmq-proxy.json"
        settings = {
            "rocketMQClusterName": self.cluster.cluster_name,
            "namesrvAddr": self.cluster.namesrv_address,
            "grpcServerPort": port,
            "remotingListenPort": self.ports.reserve_any(),
        }
        file.write_text(json.dumps(settings))
        command = [
            *("java", *HEAP, FIXED_COMPILER_THREADS, "-Duser.home=."),
            *("-cp", f"{jars}/*", "org.apache.rocketmq.proxy.ProxyStartup", "-pc", str(file)),
        ]
        return await self._start(f"Apache {APACHE_VERSION}", port, command, "startup successfully")

    async def _start(self, name: str, port: int, command: list[str], ready_text: str) -> Proxy:
        folder = self.cluster.directory / name
        self.children.start(name, command, folder=folder, env={"ROCKETMQ_HOME": str(folder)})
        with trio.fail_after(START_TIMEOUT_S):
            while ready_text not in self.children.tail(name):
                self.children.check()
                await trio.sleep(0.1)
        return Proxy(name=name, port=port, pid=self.children.pid(name))


def measure_sends(proxy: Proxy, seconds: float) -> tuple[float, float]:
    """Return the proxy's CPU µs per send and the sends per second."""
    channel = Channel(proxy.port, None)
    with channel.socket:
        before_s = _cpu_without_jit_s(proxy.pid)
        sends = channel.send_messages(SEND_TOPIC, seconds)
        return (_cpu_without_jit_s(proxy.pid) - before_s) / sends * 1e6, sends / seconds


def warm_up(proxy: Proxy, sends: float) -> None:
    """Warm up the proxy by sending at least `sends` messages.

    The warm-up uses a fixed number of sends rather than a fixed time, because JIT compilation
    depends on the number of calls. The output shows whether the cost per send has stabilised.
    """
    while sends > 0:
        trio.from_thread.check_cancelled()
        cost_us, rate = measure_sends(proxy, 2 * ROUND_S)
        sends -= rate * 2 * ROUND_S
        print_progress(f"warming up: {cost_us:.0f} µs per send, {rate:,.0f} sends/s")


def _cpu_without_jit_s(pid: int) -> float:
    return cpu_seconds(pid) - CompilerThreads.of([pid]).cpu_seconds()


def report_sends(run: Run, proxies: list[Proxy]) -> None:
    seconds = ROUND_S * run.scale
    results = [
        {target: measure_sends(target, seconds) for target in proxies} for _ in range(run.rounds)
    ]
    table = run.report.table(
        "Sends", "Proxy | CPU time (µs) | By round (µs) | Rate (messages/s) | Resident memory (MB)"
    )
    for proxy in proxies:
        costs, rates = zip(*(result[proxy] for result in results), strict=True)
        table.add(proxy.name, median(costs), costs, median(rates), rss_mb(proxy.pid))


def report_memory(run: Run, proxy: Proxy, broker_name: str, tls: ssl.SSLContext | None) -> None:
    consumers = run.scaled(CONSUMERS)
    before_mb = rss_mb(proxy.pid)
    with ExitStack() as sockets:
        channels = []
        for _ in range(consumers):
            channels.append(channel := Channel(proxy.port, tls))
            sockets.enter_context(channel.socket)
        # Finish all handshakes before starting the consumers, because a receive call times out
        # after 20 s.
        for channel in channels:
            channel.start_consumer(EMPTY_TOPIC, GROUP, broker_name)
        time.sleep(SETTLE_DELAY_S)
        after_mb = rss_mb(proxy.pid)
        for channel in channels:
            channel.ping()
        for channel in channels:
            channel.check_waiting()
    table = run.report.table(
        f"Memory with {consumers:,} consumers",
        "Connections | Before (MB) | After (MB) | Increase (MB)",
    )
    table.add(proxy.name, before_mb, after_mb, after_mb - before_mb)


async def measure(run: Run) -> None:
    raise_file_limit()
    async with open_bench(
        run, nodes=1, settings={"retention_bytes": str(256 << 20), "keep_unfinished": "false"}
    ) as bench:
        with closing(PortReservations()) as ports:
            await _measure_proxies(run, bench.cluster, ports)


async def _measure_proxies(run: Run, cluster: LocalCluster, ports: PortReservations) -> None:
    admin, name = cluster.admin(), cluster.cluster_name
    for topic in (SEND_TOPIC, EMPTY_TOPIC):
        await admin.update_topic(topic, cluster=name, attributes="+message.type=NORMAL")
    async with open_children() as children:
        launcher = Launcher(cluster, children, ports)
        proxies = [await launcher.start_ours("dledger proxy")]
        if not run.options.only_ours:
            proxies.append(await launcher.start_apache(run.options.cache.absolute()))
            await trio.to_thread.run_sync(warm_up, proxies[-1], run.options.warm_up * run.scale)
        await trio.to_thread.run_sync(report_sends, run, proxies)
    await update_group(admin, GROUP, {}, cluster=name)
    for kind, tls in (("plain text", None), ("TLS", unverified_tls_context())):
        async with open_children() as children:
            proxy = await Launcher(cluster, children, ports).start_ours(kind)
            await trio.to_thread.run_sync(report_memory, run, proxy, cluster.broker_name, tls)


def _options(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--warm-up", type=int, default=600_000, help="the sends that warm up Apache's proxy")
    add("--only-ours", action="store_true", help="skip Apache's proxy (needs no Java)")
    add("--cache", type=Path, default=CACHE, help="where to cache Apache's jars")


BENCHMARK = Benchmark("grpc", __doc__, measure, flush="async", rounds=5, options=_options)

if __name__ == "__main__":
    BENCHMARK.main()
