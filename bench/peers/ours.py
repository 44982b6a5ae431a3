"""Our own cluster: three brokers in one broker group, and a name server."""

import importlib.metadata
import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Literal

from attrs import frozen

from bench.checkouts import run_cluster
from bench.peers.peer import NODES, Endpoints, RunningCluster
from bench.report import describe_commit
from dledger_py.cluster.errors import ClusterError
from dledger_py.cluster.leaders import addresses_by_group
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
        return f"ours-{self.flush}"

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
                    endpoints=_endpoints(cluster.directory),
                    paused=partial(_paused, cluster.directory),
                )
        except ClusterError as error:
            raise ChildFailed(f"{error}\n{error.hint or ''}") from error


@frozen(kw_only=True)
class OtherCheckout(DledgerPeer):
    """The cluster of another checkout, which is compared with ours like any other system."""

    checkout: str

    @property
    def name(self) -> str:
        return f"other-{self.flush}"

    @property
    def uses_default_settings(self) -> bool:
        return False

    @asynccontextmanager
    async def running(self, scratch: Path) -> AsyncIterator[RunningCluster]:
        """See `System.running`."""
        with run_cluster(self.checkout, self.flush, scratch, "--no-stable-address") as side:
            state = read_state(side.directory)
            pids = {
                server.address: server.process.pid for server in state.servers if server.process
            }

            async def find_leader(_topic: str = "") -> str:
                members = (await addresses_by_group(side.namesrv)).get(state.broker_name, {})
                if 0 not in members:
                    raise ChildFailed(f"{self.name}: the broker group has no leader")
                return members[0]

            async def kill(address: str) -> None:
                os.kill(pids[address], signal.SIGKILL)

            yield RunningCluster(
                version=describe_commit(Path(self.checkout.partition(":")[0])),
                names={broker.address: broker.name for broker in state.brokers},
                pids={broker.address: pids[broker.address] for broker in state.brokers},
                find_client_address=find_leader,
                find_leader=find_leader,
                kill=kill,
                settings={"flush": self.flush},
                endpoints=_endpoints(side.directory),
                paused=partial(_paused, side.directory),
            )


@contextmanager
def _paused(directory: Path) -> Iterator[None]:
    pids = [server.process.pid for server in read_state(directory).servers if server.process]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def _endpoints(directory: Path) -> Endpoints:
    state = read_state(directory)
    assert state.namesrv.process is not None, "the name server of a running cluster has a process"
    return Endpoints(
        namesrv=state.namesrv.address,
        namesrv_pid=state.namesrv.process.pid,
        proxies={broker.address: broker.grpc_address or "" for broker in state.brokers},
    )


def _pid(cluster: LocalCluster, node: str) -> int:
    pid = cluster.members[node].pid
    assert pid is not None, "every member of a running cluster has a process"
    return pid
