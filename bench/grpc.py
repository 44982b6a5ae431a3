"""`python -m bench.grpc`: measure the CPU time and memory that `dledger proxy` uses.

The benchmark requires `java` and `mvn`. It runs one broker with asynchronous flush on the loopback
interface, and prints two Markdown tables:

- The proxy's CPU time per 1 KiB send, with 64 sends in flight on one plaintext connection. Rounds
  alternate between our proxy and Apache's. Apache's proxy is warmed up first, and its JIT
  compilation time is excluded.
- The memory use of a freshly started proxy with 1,000 consumers in one consumer group. Each
  consumer has a connection, a Telemetry stream and a pending ReceiveMessage call.
"""

import argparse
import json
import os
import ssl
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Final

import trio
from attrs import frozen

from bench.grpc_load import HOST, Channel, unverified_tls_context
from bench.measure import FIXED_COMPILER_THREADS, CompilerThreads, cpu_seconds, rss_mb
from bench.peers.maven import fetch_jars
from bench.peers.rocketmq import HEAP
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
        print(f"warming up: {cost_us:.0f} µs per send, {rate:,.0f} sends/s", file=sys.stderr)


def _cpu_without_jit_s(pid: int) -> float:
    return cpu_seconds(pid) - CompilerThreads.of([pid]).cpu_seconds()


def print_sends(proxies: list[Proxy], rounds: int) -> None:
    results = [
        {target: measure_sends(target, ROUND_S) for target in proxies} for _ in range(rounds)
    ]
    print("| proxy | median µs/send | µs/send by round | sends/s | MB |\n|---|---|---|---|---|")
    for proxy in proxies:
        costs, rates = zip(*(result[proxy] for result in results), strict=True)
        round_costs = ", ".join(f"{cost:.0f}" for cost in costs)
        print(
            f"| {proxy.name} | {median(costs):.0f} | {round_costs} | {median(rates):,.0f} |"
            f" {rss_mb(proxy.pid):.0f} |"
        )


def print_memory(proxy: Proxy, broker_name: str, tls: ssl.SSLContext | None) -> None:
    before_mb = rss_mb(proxy.pid)
    with ExitStack() as sockets:
        channels = []
        for _ in range(CONSUMERS):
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
    print(f"| {proxy.name} | {before_mb:.0f} | {after_mb:.0f} | {after_mb - before_mb:.0f} |")


async def run(folder: Path, ports: PortReservations, options: argparse.Namespace) -> None:
    settings = {"retention_bytes": str(256 << 20)}
    cluster = LocalCluster(folder, nodes=1, flush="async", settings=settings)
    async with cluster.running():
        await cluster.wait_leader()
        admin, name = cluster.admin(), cluster.cluster_name
        for topic in (SEND_TOPIC, EMPTY_TOPIC):
            await admin.update_topic(topic, cluster=name, attributes="+message.type=NORMAL")
        async with open_children() as children:
            launcher = Launcher(cluster, children, ports)
            proxies = [await launcher.start_ours("dledger proxy")]
            if not options.only_ours:
                proxies.append(await launcher.start_apache(options.cache.absolute()))
                await trio.to_thread.run_sync(warm_up, proxies[-1], options.warm_up)
            await trio.to_thread.run_sync(print_sends, proxies, options.rounds)
        await update_group(admin, GROUP, {}, cluster=name)
        print(f"\n| {CONSUMERS:,} consumers | MB before | MB after | increase |\n|---|---|---|---|")
        for kind, tls in (("plain text", None), ("TLS", unverified_tls_context())):
            async with open_children() as children:
                proxy = await Launcher(cluster, children, ports).start_ours(kind)
                await trio.to_thread.run_sync(print_memory, proxy, cluster.broker_name, tls)


def main() -> None:
    cache = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "dledger-bench"
    parser = argparse.ArgumentParser(prog="python -m bench.grpc", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--warm-up",
        type=int,
        default=600_000,
        help="the number of sends that warm up Apache's proxy",
    )
    parser.add_argument(
        "--only-ours", action="store_true", help="skip Apache's proxy (needs no Java)"
    )
    parser.add_argument("--cache", type=Path, default=cache, help="where to cache Apache's jars")
    options = parser.parse_args()
    raise_file_limit()
    with tempfile.TemporaryDirectory() as folder, closing(PortReservations()) as ports:
        trio.run(run, Path(folder), ports, options)


if __name__ == "__main__":
    main()
