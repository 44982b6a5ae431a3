"""Our own cluster: three brokers in one broker group, and a name server."""

import importlib.metadata
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Literal

from attrs import frozen

from bench.peers.peer import NODES, PeerFailed, RunningCluster
from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.local import LocalCluster

DURABILITY_GUARANTEES = {
    "sync": "written and fdatasync'ed on two of three nodes",
    "async": "in memory (page cache) on two of three nodes; fdatasync follows in the background",
}


@frozen(kw_only=True)
class DledgerPeer:
    """Our cluster with one flush policy."""

    flush: Literal["sync", "async"]
    dialect: str = "remoting"
    batches: bool = True
    topics_max: int = 1_000

    @property
    def name(self) -> str:
        return f"ours-{self.flush}"

    @property
    def baseline_name(self) -> str:
        return self.name

    @property
    def uses_default_settings(self) -> bool:
        return self.flush == "sync"

    @property
    def durability(self) -> str:
        return DURABILITY_GUARANTEES[self.flush]

    async def prepare(self) -> None:
        """Do nothing, because this system needs no preparation."""

    @asynccontextmanager
    async def running(self, scratch: Path) -> AsyncIterator[RunningCluster]:
        """See `Peer.running`."""
        cluster = LocalCluster(scratch, nodes=NODES, flush=self.flush)
        try:
            async with cluster.running():
                nodes = {member.address: node for node, member in cluster.members.items()}

                async def find_leader(_topic: str = "") -> str:
                    try:
                        return cluster.members[await cluster.wait_leader()].address
                    except ClusterError as error:
                        raise PeerFailed(f"{error}\n{error.hint or ''}") from error

                async def kill(address: str) -> None:
                    await cluster.kill(nodes[address])

                await find_leader()

                yield RunningCluster(
                    version=importlib.metadata.version("dledger-py"),
                    names=nodes,
                    pids={address: _pid(cluster, node) for address, node in nodes.items()},
                    find_client_address=find_leader,
                    find_leader=find_leader,
                    kill=kill,
                    settings={"flush": self.flush},
                )
        except ClusterError as error:
            raise PeerFailed(f"{error}\n{error.hint or ''}") from error


def _pid(cluster: LocalCluster, node: str) -> int:
    pid = cluster.members[node].pid
    assert pid is not None, "every member of a running cluster has a process"
    return pid
