"""Runs Apache's real name servers and brokers, which Maven downloads on first use."""

import json
import os
import signal
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from pathlib import Path

import trio
from attrs import define, field, frozen

from bench.peers.maven import fetch_jars
from dledger_py.cluster.leaders import addresses_by_group
from dledger_py.cluster.ports import PortReservations
from dledger_py.runtime import system
from toolchain.children import Children, open_children, wait_until

VERSIONS = tuple(os.environ.get("APACHE_VERSIONS", "4.9.7 5.3.3 5.5.0").split())
"""The releases to test with. Maven does not have the broker and name server of 4.9.8."""

MODULES = ("rocketmq-namesrv", "rocketmq-broker", "rocketmq-tools")
CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "dledger-bench"

HOST = "127.0.0.1"
CLUSTER = "DefaultCluster"
START_TIMEOUT_S = 180.0

JVM_OPTIONS = (
    "-Xmx512m", "-XX:MaxDirectMemorySize=1g", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC",
    *(
        f"--add-opens=java.base/{package}=ALL-UNNAMED"
        for package in ("java.lang", "java.nio", "jdk.internal.ref", "sun.nio.ch")
    ),
)  # fmt: skip

BROKER_SETTINGS = {
    "brokerClusterName": CLUSTER,
    "brokerIP1": HOST,
    "brokerIP2": HOST,
    "mappedFileSizeCommitLog": 8 << 20,
    "mappedFileSizeConsumeQueue": 20 * 10_000,
    "maxHashSlotNum": 10_000,
    "maxIndexNum": 100_000,
    # A slave that registers before its master only starts to replicate after its next registration.
    "registerNameServerPeriod": 10_000,
    # By default, a slow machine or a nearly full disk makes the broker reject sends.
    "brokerFastFailureEnable": "false",
    "diskMaxUsedSpaceRatio": 95,
}


async def fetch(version: str) -> Path:
    """Return the directory with the servers, the client library and mqadmin of one release."""
    jars = CACHE / f"rocketmq-with-tools-{version}"
    artifacts = [f"org.apache.rocketmq:{module}:{version}" for module in MODULES]
    await fetch_jars(artifacts, jars, system=f"RocketMQ {version}")
    return jars


@frozen(kw_only=True)
class Broker:
    """One of Apache's brokers. It keeps its ports and its store when it is started again."""

    name: str
    group: str
    address: str
    store: Path
    settings: Mapping[str, object]


@define(eq=False, kw_only=True)
class Apache:
    """The servers of one release. Each server has its own directory in `folder`."""

    version: str
    jars: Path
    folder: Path
    ports: PortReservations
    children: Children
    namesrv: str = ""
    """The name server with which new brokers register."""
    _processes: dict[str, str] = field(factory=dict, init=False)
    _start_count: int = field(default=0, init=False)

    def start_namesrv(self) -> str:
        """Start a name server without waiting for it, and return its address."""
        port = self.ports.reserve_any()
        self._start("namesrv", "namesrv", {"listenPort": port})
        self.namesrv = f"{HOST}:{port}"
        return self.namesrv

    def configure(self, name: str, group: str = "apache-a", **settings: object) -> Broker:
        """Choose the ports and the store of a broker. `settings` are keys of `broker.conf`."""
        port, store = self.ports.reserve_any_with_vip(), self.folder / name / "store"
        while not self.ports.reserve_if_free([port + 1]):  # A release 4 master replicates there.
            port = self.ports.reserve_any_with_vip()
        own_settings = {
            "brokerName": group,
            "listenPort": port,
            "haListenPort": self.ports.reserve_any(),
            "namesrvAddr": self.namesrv,
            "storePathRootDir": store,
            "storePathCommitLog": store / "commitlog",
        }
        return Broker(
            name=name,
            group=group,
            address=f"{HOST}:{port}",
            store=store,
            settings=BROKER_SETTINGS | own_settings | settings,
        )

    def start(self, broker: Broker, **changes: object) -> None:
        """Start a broker without waiting for it."""
        self._start(broker.name, "broker", {**broker.settings, **changes})

    async def wait_registered(self, *brokers: Broker) -> None:
        """Wait until the name server lists these brokers, and a master for each of their groups."""

        async def are_registered() -> bool:
            groups = await addresses_by_group(self.namesrv)
            return all(
                0 in (members := groups.get(broker.group, {}))
                and broker.address in members.values()
                for broker in brokers
            )

        await wait_until(
            are_registered,
            what=f"waiting for Apache {self.version}",
            explain=self.children.tails,
            timeout_s=START_TIMEOUT_S,
        )

    async def start_proxy(self, **settings: object) -> str:
        """Start a proxy in cluster mode, wait for it, and return its gRPC address.

        `settings` are keys of `rmq-proxy.json`.
        """
        jars, home = CACHE / f"rocketmq-proxy-{self.version}", self.folder / "proxy"
        artifact = f"org.apache.rocketmq:rocketmq-proxy:{self.version}"
        await fetch_jars([artifact], jars, system="Apache's proxy")
        port, config = self.ports.reserve_any(), home / "rmq-proxy.json"
        own_settings = {
            "rocketMQClusterName": CLUSTER,
            "namesrvAddr": self.namesrv,
            "grpcServerPort": port,
            "remotingListenPort": self.ports.reserve_any(),
        }
        home.mkdir()
        config.write_text(json.dumps(own_settings | settings))
        command = ["java", *JVM_OPTIONS, f"-Duser.home={home}", "-cp", f"{jars}/*"]
        command += ["org.apache.rocketmq.proxy.ProxyStartup", "-pc", str(config)]
        self.children.start("proxy", command, folder=home, env={"ROCKETMQ_HOME": str(home)})

        async def has_started() -> bool:
            return "startup successfully" in await trio.Path(home / "proxy.out").read_text()

        await wait_until(
            has_started,
            what="waiting for Apache's proxy",
            explain=self.children.tails,
            timeout_s=START_TIMEOUT_S,
        )
        return f"{HOST}:{port}"

    def pid(self, broker: Broker) -> int:
        return self.children.pid(self._processes[broker.name])

    async def kill(self, broker: Broker) -> None:
        await self.children.kill(self._processes[broker.name])

    async def stop(self, broker: Broker) -> None:
        """Stop a broker gracefully, and wait until it has exited."""
        pid = self.pid(broker)
        pidfd = system.open_pidfd(pid)
        try:
            os.kill(pid, signal.SIGTERM)
            with trio.fail_after(START_TIMEOUT_S):
                await trio.lowlevel.wait_readable(pidfd)
        finally:
            os.close(pidfd)

    def _start(self, name: str, kind: str, settings: Mapping[str, object]) -> None:
        home = self.folder / name
        home.mkdir(parents=True, exist_ok=True)
        config = home / f"{kind}.conf"
        lines = (f"{key}={value}\n" for key, value in {"bindAddress": HOST, **settings}.items())
        config.write_text("".join(lines))
        if self.version.startswith("4."):  # This release does not start without these files.
            (home / "conf").mkdir(exist_ok=True)
            (home / "conf" / f"logback_{kind}.xml").write_text(_LOGBACK)
        options = [*JVM_OPTIONS, f"-Duser.home={home}", f"-Drocketmq.home.dir={home}"]
        # Otherwise a broker generates several RSA keys, which can take minutes on a busy machine.
        options.append("-Dtls.server.mode=disabled")
        main_class = f"org.apache.rocketmq.{kind}.{kind.title()}Startup"
        self._start_count += 1
        self._processes[name] = process = f"{name}-{self._start_count}"
        command = ["java", *options, "-cp", f"{self.jars}/*", main_class, "-c", str(config)]
        self.children.start(process, command, folder=home)


_LOGBACK = """<configuration>
  <appender name="console" class="ch.qos.logback.core.ConsoleAppender">
    <encoder><pattern>%d %level %logger %msg%n</pattern></encoder>
  </appender>
  <root level="WARN"><appender-ref ref="console"/></root>
</configuration>
"""


@asynccontextmanager
async def open_apache(version: str, folder: Path) -> AsyncIterator[Apache]:
    """Yield an installation without any servers. Its servers are killed when the block exits."""
    jars = await fetch(version)
    with closing(PortReservations()) as ports:
        async with open_children() as children:
            yield Apache(version=version, jars=jars, folder=folder, ports=ports, children=children)
