"""Our own cluster: three brokers in one broker group, and a name server."""

import importlib.metadata
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Literal

from attrs import frozen

from bench.peers.peer import NODES, Endpoints, RunningCluster
from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.layout import NAMESRV
from dledger_py.cluster.local import LocalCluster
from dledger_py.cluster.state import read_state
from toolchain.children import ChildFailed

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
        """See `System.running`."""
        cluster = LocalCluster(scratch, nodes=NODES, flush=self.flush)
        try:
            async with cluster.running():
                nodes = {member.address: node for node, member in cluster.members.items()}

                async def find_leader(_topic: str = "") -> str:
                    try:
                        return cluster.members[await cluster.wait_leader()].address
                    except ClusterError as error:
                        raise ChildFailed(f"{error}\n{error.hint or ''}") from error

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
                    endpoints=_endpoints(cluster),
                    paused=partial(_paused, cluster),
                )
        except ClusterError as error:
            raise ChildFailed(f"{error}\n{error.hint or ''}") from error


@contextmanager
def _paused(cluster: LocalCluster) -> Iterator[None]:
    names = [*cluster.members, NAMESRV]
    for name in names:
        cluster.pause(name)
    try:
        yield
    finally:
        for name in names:
            cluster.resume(name)


def _endpoints(cluster: LocalCluster) -> Endpoints:
    namesrv = read_state(cluster.directory).namesrv.process
    assert namesrv is not None, "the name server of a running cluster has a process"
    return Endpoints(
        namesrv=cluster.namesrv_address,
        namesrv_pid=namesrv.pid,
        proxies={member.address: member.grpc_address for member in cluster.layout.members},
    )


def _pid(cluster: LocalCluster, node: str) -> int:
    pid = cluster.members[node].pid
    assert pid is not None, "every member of a running cluster has a process"
    return pid
