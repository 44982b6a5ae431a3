"""Apache Kafka in KRaft mode, with three processes that act as both brokers and controllers.

Maven downloads and caches Kafka on first use. A topic has one partition (the default) with three
replicas. The load generator connects to one broker and makes that broker the partition's leader.
With acks=all, the leader waits for all in-sync replicas. In a healthy cluster, Kafka therefore
waits for three replicas, whereas a Raft leader waits for two.
"""

import struct
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from io import BytesIO
from pathlib import Path
from typing import Literal

import trio
from attrs import frozen

from bench.peers.maven import fetch_jars
from bench.peers.peer import NODES, RunningCluster, require_tool
from dledger_py.cluster.ports import PortReservations
from toolchain.children import (
    READY_TIMEOUT_S,
    ChildFailed,
    Children,
    open_children,
    run_tool,
    wait_until,
)

VERSION = "4.4.0"
ARTIFACTS = (
    f"org.apache.kafka:kafka_2.13:{VERSION}",
    "org.apache.logging.log4j:log4j-slf4j-impl:2.25.5",  # Without this, a broker logs nothing.
)

JVM_OPTIONS = (
    "-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35", "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:MaxInlineLevel=15",
)  # fmt: skip
"""The JVM options of the stock start scripts."""

CLUSTER_ID = "ZGxlZGdlci1weS1iZW5jaA"
"""An arbitrary cluster id, which must be 16 bytes in Base64."""

SESSION_TIMEOUT_S = 9.0
"""The default for broker.session.timeout.ms. A broker that is silent this long is fenced."""

SEQUENTIAL_WARM_UP_SENDS = 12_000
"""The number of sequential warm-up sends.

For about the first 10,000 requests, JIT compilation takes half of the brokers' CPU time. Concurrent
sends are batched into fewer requests, so a concurrent warm-up would take too long.
"""

REQUEST_TIMEOUT_S = 5.0
METADATA_KEY, METADATA_VERSION = 3, 1

DURABILITY_GUARANTEES = {
    "default": (
        "in memory (page cache) on all in-sync replicas, normally three and at least two "
        "(acks=all); the kernel decides when to write it to disk"
    ),
    "always": (
        "written and fsync'ed on all in-sync replicas, normally three and at least two "
        "(acks=all, flush.messages=1)"
    ),
}


@frozen(kw_only=True)
class Kafka:
    """Kafka with one flush policy."""

    sync: Literal["default", "always"]
    cache: Path
    dialect: str = "kafka"
    batches: bool = True
    topics_max: int = 1_000

    @property
    def name(self) -> str:
        return "kafka" if self.sync == "default" else "kafka-sync"

    @property
    def baseline_name(self) -> str:
        return "ours-async" if self.sync == "default" else "ours-sync"

    @property
    def uses_default_settings(self) -> bool:
        return self.sync == "default"

    @property
    def durability(self) -> str:
        return DURABILITY_GUARANTEES[self.sync]

    @property
    def settings(self) -> dict[str, str]:
        """The settings that differ from Kafka's defaults, apart from addresses and directories."""
        replication = {"default.replication.factor": str(NODES), "min.insync.replicas": "2"}
        if self.sync == "default":
            return replication
        # This sets flush.messages for all topics.
        return replication | {"log.flush.interval.messages": "1"}

    @property
    def _jars(self) -> Path:
        return self.cache / f"kafka-{VERSION}"

    async def prepare(self) -> None:
        """Fetch the jars, unless they are already cached."""
        require_tool("java", install="apt install default-jre-headless (17 or newer)")
        await fetch_jars(ARTIFACTS, self._jars, system="Kafka")

    @asynccontextmanager
    async def running(self, scratch: Path) -> AsyncIterator[RunningCluster]:
        """See `System.running`."""
        ports = PortReservations()
        try:
            async with open_children() as children:
                addresses = await self._start(children, scratch, ports)

                async def all_registered() -> bool:
                    children.check()
                    responses = [await request_metadata(address) for address in addresses]
                    return all(len(response.brokers) == NODES for response in responses)

                async def find_client_address() -> str:
                    # A topic's leader is the broker on which the topic was created.
                    return next(iter(addresses))

                async def find_leader(topic: str) -> str:
                    for address in addresses:
                        if leader := (await request_metadata(address)).leaders.get(topic):
                            return leader
                    raise ChildFailed(f"kafka: topic {topic!r} does not exist or has no leader")

                async def kill(address: str) -> None:
                    await children.kill(addresses[address])

                await wait_until(
                    all_registered, what="kafka: waiting for three brokers", explain=children.tails
                )
                yield RunningCluster(
                    version=VERSION,
                    pids={address: children.pid(name) for address, name in addresses.items()},
                    names=addresses,
                    find_client_address=find_client_address,
                    find_leader=find_leader,
                    kill=kill,
                    settings=self.settings | {"acks": "all", "jvm": " ".join(JVM_OPTIONS)},
                    sequential_warm_up_sends=SEQUENTIAL_WARM_UP_SENDS,
                    leader_kill_extra_s=SESSION_TIMEOUT_S,
                )
        finally:
            ports.close()

    async def _start(
        self, children: Children, scratch: Path, ports: PortReservations
    ) -> dict[str, str]:
        """Format the data directories, start the servers, and return their names by address."""
        java = ["java", *JVM_OPTIONS, "-Dlog4j2.level=WARN", "-cp", str(self._jars / "*")]
        controllers = [f"127.0.0.1:{ports.reserve_any()}" for _ in range(NODES)]
        addresses = {f"127.0.0.1:{ports.reserve_any()}": f"n{number}" for number in range(NODES)}
        for number, (address, name) in enumerate(addresses.items()):
            settings = _node_settings(number, address, controllers, scratch / name) | self.settings
            path = scratch / f"{name}.properties"
            path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
            args = ["format", "--cluster-id", CLUSTER_ID, "--config", str(path)]
            await run_tool([*java, "kafka.tools.StorageTool", *args], timeout_s=READY_TIMEOUT_S)
            children.start(name, [*java, "kafka.Kafka", str(path)], folder=scratch)
        return addresses


def _node_settings(number: int, address: str, controllers: list[str], home: Path) -> dict[str, str]:
    voters = ",".join(f"{voter}@{endpoint}" for voter, endpoint in enumerate(controllers))
    return {
        "process.roles": "broker,controller",
        "node.id": str(number),
        "listeners": f"PLAINTEXT://{address},CONTROLLER://{controllers[number]}",
        "controller.listener.names": "CONTROLLER",
        "controller.quorum.voters": voters,
        "log.dirs": str(home),
    }


@frozen(kw_only=True)
class Metadata:
    """One broker's view of its cluster."""

    brokers: Mapping[int, str]
    """The addresses of the live brokers, keyed by id."""
    leaders: Mapping[str, str]
    """The address of the leader of partition 0, for each topic that has a leader."""


async def request_metadata(address: str) -> Metadata:
    """Request a broker's metadata. The result is empty if the broker does not respond."""
    host, _, port = address.rpartition(":")
    # Correlation id 0, no client id, all topics.
    request = struct.pack(">hhihi", METADATA_KEY, METADATA_VERSION, 0, -1, -1)
    with trio.move_on_after(REQUEST_TIMEOUT_S), suppress(OSError, trio.BrokenResourceError):
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(len(request).to_bytes(4) + request)
            frame = b""
            async for part in stream:
                frame += part
                if len(frame) >= 4 + int.from_bytes(frame[:4]):
                    return _parse_metadata(BytesIO(frame[8:]))
    return Metadata(brokers={}, leaders={})


def _parse_metadata(response: BytesIO) -> Metadata:
    def integer(size_bytes: int = 4) -> int:
        return int.from_bytes(response.read(size_bytes), signed=True)

    def text() -> str:
        return response.read(max(0, integer(2))).decode()

    brokers, leaders = {}, {}
    for _ in range(integer()):
        number, host, port, _rack = integer(), text(), integer(), text()
        brokers[number] = f"{host}:{port}"
    _controller = integer()
    for _ in range(integer()):
        _error, topic, _internal = integer(2), text(), integer(1)
        for _ in range(integer()):
            _error, partition, leader = integer(2), integer(), integer()
            _replicas, _in_sync = response.read(4 * integer()), response.read(4 * integer())
            if partition == 0 and leader in brokers:
                leaders[topic] = brokers[leader]
    return Metadata(brokers=brokers, leaders=leaders)
