"""Apache RocketMQ in its deprecated DLedger mode: three brokers in a Raft group, and a name server.

Maven downloads and caches RocketMQ on first use. DLedger responds when two of three nodes have the
entry in their mapped file, and flushes every 10 ms in the background. `flushDiskType` has no effect
in this mode, because this release's `DLedgerCommitLog` passes neither that setting nor a flush
interval to DLedger. This mode therefore has only one configuration.

See also: `rocketmq_master`, which runs RocketMQ's usual set-up with the `Launcher` defined here.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from attrs import frozen

from bench.peers.maven import fetch_jars
from bench.peers.peer import NODES, RunningCluster, require_tool
from dledger_py.cluster.leaders import addresses_by_group
from dledger_py.cluster.ports import PortReservations
from toolchain.children import ChildFailed, Children, open_children, wait_until

VERSION = "5.5.0"
"""The newest release whose modules are all on Maven Central."""

MODULES = ("rocketmq-namesrv", "rocketmq-broker", "rocketmq-controller")

HEAP = ("-Xms512m", "-Xmx512m", "-XX:MaxDirectMemorySize=1g", "-XX:+UseG1GC")
"""The JVM's memory options.

The stock start script uses 8 GB per broker, but these workloads need only about 100 MB of heap.
"""

SEQUENTIAL_WARM_UP_SENDS = 2_000
"""The number of sequential warm-up sends.

Before JIT compilation, a broker is so slow that it rejects requests if 64 are in flight.
"""

HOST = "127.0.0.1"
CLUSTER = "DefaultCluster"
GROUP = "broker-a"
BROKER_CLASS = "org.apache.rocketmq.broker.BrokerStartup"


@frozen(kw_only=True)
class RocketMQ:
    """RocketMQ in DLedger mode."""

    cache: Path
    name: str = "rocketmq-dledger"
    durability: str = (
        "in memory (mapped file) on two of three nodes (the deprecated DLedger mode); flushed "
        "every 10 ms in the background, regardless of flushDiskType"
    )
    dialect: str = "remoting"
    batches: bool = True
    baseline_name: str = "ours-async"
    uses_default_settings: bool = True
    topics_max: int = 1_000

    @property
    def _jars(self) -> Path:
        return self.cache / f"rocketmq-{VERSION}"

    async def prepare(self) -> None:
        """Fetch the jars, unless they are already cached."""
        require_tool("java", install="apt install default-jre-headless (8 or newer)")
        artifacts = [f"org.apache.rocketmq:{module}:{VERSION}" for module in MODULES]
        await fetch_jars(artifacts, self._jars, system="RocketMQ")

    @asynccontextmanager
    async def running(self, scratch: Path) -> AsyncIterator[RunningCluster]:
        """See `System.running`."""
        ports = PortReservations()
        try:
            async with open_children() as children:
                launcher = Launcher(
                    children=children,
                    ports=ports,
                    scratch=scratch,
                    jars=self._jars,
                    jvm_options=HEAP,
                )
                namesrv = launcher.start_namesrv()
                addresses = _start_brokers(launcher, namesrv)

                async def registered_brokers() -> Mapping[int, str]:
                    return (await addresses_by_group(namesrv)).get(GROUP, {})

                async def all_registered() -> bool:
                    children.check()
                    brokers = await registered_brokers()
                    return len(brokers) == NODES and 0 in brokers

                async def find_leader(_topic: str = "") -> str:
                    brokers = await registered_brokers()
                    if 0 not in brokers:
                        raise ChildFailed(f"{self.name}: the broker group has no leader")
                    return brokers[0]

                async def kill(address: str) -> None:
                    await children.kill(addresses[address])

                await wait_until(
                    all_registered,
                    what=f"{self.name}: waiting for three brokers",
                    explain=children.tails,
                )
                yield RunningCluster(
                    version=VERSION,
                    pids={address: children.pid(name) for address, name in addresses.items()},
                    names=addresses,
                    find_client_address=find_leader,
                    find_leader=find_leader,
                    kill=kill,
                    settings={"mode": "DLedger", "heap": " ".join(HEAP)},
                    sequential_warm_up_sends=SEQUENTIAL_WARM_UP_SENDS,
                )
        finally:
            ports.close()


@frozen(kw_only=True)
class Launcher:
    """Starts RocketMQ's servers. Each has its own directory in `scratch`."""

    children: Children
    ports: PortReservations
    scratch: Path
    jars: Path
    jvm_options: Sequence[str]

    def start_namesrv(self) -> str:
        """Start the name server, and return its address."""
        port = self.ports.reserve_any()
        settings = {
            "listenPort": port,
            "kvConfigPath": self.scratch / "kv.json",
            "configStorePath": self.scratch / "namesrv.properties",
        }
        config = self._write_config("namesrv", settings)
        self.start_java("namesrv", "org.apache.rocketmq.namesrv.NamesrvStartup", "-c", str(config))
        return f"{HOST}:{port}"

    def configure_broker(
        self, name: str, namesrv: str, settings: Mapping[str, object]
    ) -> tuple[str, Path]:
        """Write a broker's configuration file, and return the broker's address and the file."""
        port, store = self.ports.reserve_any_with_vip(), self.scratch / name / "store"
        shared_settings = {
            "brokerClusterName": CLUSTER,
            "brokerName": GROUP,
            "brokerIP1": HOST,
            "listenPort": port,
            "namesrvAddr": namesrv,
            "storePathRootDir": store,
            "storePathCommitLog": store / "commitlog",
        }
        return f"{HOST}:{port}", self._write_config(name, {**shared_settings, **settings})

    def start_java(self, name: str, main_class: str, *arguments: str) -> None:
        home = self.scratch / name
        options = [*self.jvm_options, f"-Duser.home={home}", f"-Drocketmq.home.dir={home}"]
        command = ["java", *options, "-cp", str(self.jars / "*"), main_class, *arguments]
        self.children.start(name, command, folder=home, env={"ROCKETMQ_HOME": str(home)})

    def _write_config(self, name: str, settings: Mapping[str, object]) -> Path:
        self.scratch.mkdir(exist_ok=True)
        path = self.scratch / f"{name}.conf"
        lines = (f"{key}={value}\n" for key, value in {"bindAddress": HOST, **settings}.items())
        path.write_text("".join(lines))
        return path


def _start_brokers(launcher: Launcher, namesrv: str) -> dict[str, str]:
    """Start the brokers in DLedger mode, and return their names by address."""
    names = [f"n{number}" for number in range(NODES)]
    peers = ";".join(f"{name}-{HOST}:{launcher.ports.reserve_any()}" for name in names)
    addresses = {}
    for name in names:
        settings = {
            "brokerId": -1,
            "haListenPort": launcher.ports.reserve_any(),
            "autoCreateTopicEnable": "true",
            "enableDLegerCommitLog": "true",
            "dLegerGroup": GROUP,
            "dLegerPeers": peers,
            "dLegerSelfId": name,
        }
        address, config = launcher.configure_broker(name, namesrv, settings)
        addresses[address] = name
        launcher.start_java(name, BROKER_CLASS, "-c", str(config))
    return addresses
