"""Apache RocketMQ in DLedger mode, with three brokers in one Raft group and a name server.

Maven downloads and caches RocketMQ on first use. DLedger responds when two of three nodes have the
entry in their mapped file, and flushes every 10 ms in the background. `flushDiskType` has no effect
in this mode, because this release's `DLedgerCommitLog` passes neither that setting nor a flush
interval to DLedger. The benchmark therefore has only one RocketMQ configuration.
"""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from attrs import frozen

from bench.peers.children import Children, open_children
from bench.peers.maven import fetch_jars
from bench.peers.peer import NODES, PeerFailed, RunningCluster, require_tool, wait_until
from dledger_py.cluster.leaders import addresses_by_group
from dledger_py.cluster.ports import PortReservations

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

GROUP = "broker-a"


@frozen(kw_only=True)
class RocketMQ:
    """RocketMQ in DLedger mode."""

    cache: Path
    name: str = "rocketmq"
    durability: str = (
        "in memory (mapped file) on two of three nodes (DLedger); flushed every 10 ms in the "
        "background, regardless of flushDiskType"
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
        """See `Peer.running`."""
        ports = PortReservations()
        try:
            async with open_children() as children:
                namesrv = f"127.0.0.1:{ports.reserve_any()}"
                addresses = self._start(children, scratch, ports, namesrv)

                async def registered_brokers() -> Mapping[int, str]:
                    return (await addresses_by_group(namesrv)).get(GROUP, {})

                async def all_registered() -> bool:
                    children.check()
                    brokers = await registered_brokers()
                    return len(brokers) == NODES and 0 in brokers

                async def find_leader(_topic: str = "") -> str:
                    brokers = await registered_brokers()
                    if 0 not in brokers:
                        raise PeerFailed("rocketmq: the broker group has no leader")
                    return brokers[0]

                async def kill(address: str) -> None:
                    await children.kill(addresses[address])

                await wait_until(
                    all_registered,
                    what="rocketmq: waiting for three brokers",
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

    def _start(
        self, children: Children, scratch: Path, ports: PortReservations, namesrv: str
    ) -> dict[str, str]:
        """Start all servers, and return the brokers' names by address."""
        (scratch / "namesrv.conf").write_text(
            f"listenPort={namesrv.rpartition(':')[2]}\nbindAddress=127.0.0.1\n"
            f"kvConfigPath={scratch}/kv.json\nconfigStorePath={scratch}/namesrv.properties\n"
        )
        main_class = "org.apache.rocketmq.namesrv.NamesrvStartup"
        self._start_java(
            children, "namesrv", main_class, scratch / "namesrv", scratch / "namesrv.conf"
        )
        names = [f"n{number}" for number in range(NODES)]
        raft = {name: ports.reserve_any() for name in names}
        peers = ";".join(f"{name}-127.0.0.1:{port}" for name, port in raft.items())
        addresses = {}
        for name in names:
            port = ports.reserve_any_with_vip()
            addresses[f"127.0.0.1:{port}"] = name
            path = scratch / f"{name}.conf"
            path.write_text(
                _broker_config(name, scratch / name, port, ports.reserve_any(), namesrv, peers)
            )
            main_class = "org.apache.rocketmq.broker.BrokerStartup"
            self._start_java(children, name, main_class, scratch / name, path)
        return addresses

    def _start_java(
        self, children: Children, name: str, main_class: str, home: Path, config: Path
    ) -> None:
        classes = str(self._jars / "*")
        properties = [f"-Duser.home={home}", f"-Drocketmq.home.dir={home}"]
        command = ["java", *HEAP, *properties, "-cp", classes, main_class, "-c", str(config)]
        children.start(name, command, folder=home)


def _broker_config(name: str, home: Path, port: int, ha_port: int, namesrv: str, peers: str) -> str:
    return f"""
brokerClusterName=DefaultCluster
brokerName={GROUP}
brokerId=-1
brokerIP1=127.0.0.1
listenPort={port}
haListenPort={ha_port}
bindAddress=127.0.0.1
namesrvAddr={namesrv}
storePathRootDir={home}/store
storePathCommitLog={home}/store/commitlog
autoCreateTopicEnable=true
enableDLegerCommitLog=true
dLegerGroup={GROUP}
dLegerPeers={peers}
dLegerSelfId={name}
"""
