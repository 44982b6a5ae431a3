"""Apache RocketMQ in its usual set-up: a master, two slaves and a name server.

The master responds when it and one slave have the message. Its process also runs the gRPC proxy.
There is no controller, so a slave does not take over if the master fails.
"""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Final, Literal

from attrs import frozen

from bench.measure import FIXED_COMPILER_THREADS
from bench.peers.maven import fetch_jars
from bench.peers.peer import NODES, Endpoints, RunningCluster, require_tool
from bench.peers.rocketmq import BROKER_CLASS, CLUSTER, GROUP, HOST, VERSION, Launcher
from dledger_py.cluster.leaders import addresses_by_group
from dledger_py.cluster.ports import PortReservations
from toolchain.children import Children, open_children, wait_until

MODULES: Final = ("rocketmq-namesrv", "rocketmq-proxy")

JVM_OPTIONS: Final = (
    "-Xms1g", "-Xmx1g", "-XX:+UseParallelGC", FIXED_COMPILER_THREADS,
    "-XX:TieredCompileTaskTimeout=3600000",
    "-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote",
    *(
        f"--add-opens=java.base/{package}=ALL-UNNAMED"
        for package in ("java.lang", "java.nio", "jdk.internal.ref", "sun.nio.ch")
    ),
)  # fmt: skip
"""The parallel collector is chosen for throughput, because it has no concurrent threads.

By default, the JVM drops a queued compilation if the method has not run for 50 ms. The long timeout
lets the compilers work between bursts. Skipping bytecode verification only shortens the start.
"""

SETTINGS: Final = {
    "totalReplicas": NODES,
    "inSyncReplicas": 2,
    # By default, a send is rejected after 200 ms in the queue, which is common during JIT
    # compilation.
    "waitTimeMillsInSendQueue": 3_000,
    # By default, replication connections are closed after a pause of 20 s.
    "haHousekeepingInterval": 600_000,
}

DURABILITY_GUARANTEES: Final = {
    "sync": "msync'ed on the master only, and in memory (mapped file) on one of two slaves, which "
    "acknowledge before they sync (SYNC_MASTER, SYNC_FLUSH)",
    "async": "in memory (mapped file) on the master and one of two slaves; msync follows in the "
    "background (SYNC_MASTER, ASYNC_FLUSH)",
}

UNREPLICATED_WRITES: Final = (
    "consumers can read a message before a slave has it, and the delivery of a delayed message and "
    "the acknowledgement of an ordered message wait for neither a sync nor a slave"
)

START_TIMEOUT_S: Final = 180.0
PROXY_CLASS: Final = "org.apache.rocketmq.proxy.ProxyStartup"
PROXY_STARTED: Final = "rocketmq-proxy startup successfully"
MASTER: Final = "n0"


@frozen(kw_only=True)
class RocketMQMaster:
    """RocketMQ's master and slaves with one flush policy."""

    flush: Literal["sync", "async"]
    cache: Path

    @property
    def name(self) -> str:
        return f"rocketmq-{self.flush}"

    @property
    def baseline_name(self) -> str:
        return f"ours-{self.flush}"

    @property
    def uses_default_settings(self) -> bool:
        return self.flush == "async"

    @property
    def durability(self) -> str:
        return f"{DURABILITY_GUARANTEES[self.flush]}; {UNREPLICATED_WRITES}"

    @property
    def _jars(self) -> Path:
        return self.cache / f"rocketmq-with-proxy-{VERSION}"

    async def prepare(self) -> None:
        """Fetch the jars, unless they are already cached."""
        require_tool("java", install="apt install default-jdk-headless (11 or newer)")
        artifacts = [f"org.apache.rocketmq:{module}:{VERSION}" for module in MODULES]
        await fetch_jars(artifacts, self._jars, system="RocketMQ")

    @asynccontextmanager
    async def running(self, scratch: Path) -> AsyncIterator[RunningCluster]:
        """See `System.running`."""
        with closing(PortReservations()) as ports:
            async with open_children() as children:
                launcher = Launcher(
                    children=children,
                    ports=ports,
                    scratch=scratch,
                    jars=self._jars,
                    jvm_options=JVM_OPTIONS,
                )
                namesrv = launcher.start_namesrv()
                proxy_port = ports.reserve_any()
                master, config = self._configure(launcher, namesrv, 0)
                _start_master(launcher, config, namesrv, proxy_port)
                # A slave learns the master's address when it registers. If the slave started
                # earlier, it would not replicate until its next registration.
                await self._wait_registered(children, namesrv, 1)
                names = {master: MASTER}
                for number in range(1, NODES):
                    address, config = self._configure(launcher, namesrv, number)
                    names[address] = f"n{number}"
                    launcher.start_java(names[address], BROKER_CLASS, "-c", str(config))
                await self._wait_registered(children, namesrv, NODES)

                async def find_master(_topic: str = "") -> str:
                    children.check()
                    return master

                yield RunningCluster(
                    version=VERSION,
                    names=names,
                    pids={address: children.pid(name) for address, name in names.items()},
                    find_client_address=find_master,
                    find_leader=find_master,
                    kill=lambda address: children.kill(names[address]),
                    settings={"flush": self.flush, "jvm": " ".join(JVM_OPTIONS)},
                    endpoints=Endpoints(
                        namesrv=namesrv,
                        namesrv_pid=children.pid("namesrv"),
                        proxies={master: f"{HOST}:{proxy_port}"},
                    ),
                    paused=children.paused,
                )

    def _configure(self, launcher: Launcher, namesrv: str, broker_id: int) -> tuple[str, Path]:
        settings = SETTINGS | {
            "brokerId": broker_id,
            "brokerRole": "SLAVE" if broker_id else "SYNC_MASTER",
            "brokerIP2": HOST,
            "haListenPort": launcher.ports.reserve_any(),
            "flushDiskType": f"{self.flush.upper()}_FLUSH",
        }
        return launcher.configure_broker(f"n{broker_id}", namesrv, settings)

    async def _wait_registered(self, children: Children, namesrv: str, brokers: int) -> None:
        """Wait until the proxy has started and this number of brokers have registered."""

        async def is_ready() -> bool:
            children.check()
            if PROXY_STARTED not in children.tail(MASTER):
                return False
            return len((await addresses_by_group(namesrv)).get(GROUP, {})) == brokers

        await wait_until(
            is_ready,
            what=f"{self.name}: waiting for the proxy and {brokers} of {NODES} brokers",
            explain=children.tails,
            timeout_s=START_TIMEOUT_S,
        )


def _start_master(launcher: Launcher, broker_config: Path, namesrv: str, proxy_port: int) -> None:
    settings = {
        "rocketMQClusterName": CLUSTER,
        "namesrvAddr": namesrv,
        "grpcServerPort": proxy_port,
        "remotingListenPort": launcher.ports.reserve_any(),
        "localServeAddr": HOST,
        "remotingAccessAddr": HOST,
    }
    proxy_config = launcher.scratch / "proxy.json"
    proxy_config.write_text(json.dumps(settings))
    arguments = ["-pm", "local", "-bc", str(broker_config), "-pc", str(proxy_config), "-n", namesrv]
    launcher.start_java(MASTER, PROXY_CLASS, *arguments)
