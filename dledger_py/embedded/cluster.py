"""An embedded cluster under Trio: its start, its end, and the faults in between."""

import os
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import structlog
import trio

from dledger_py.client.telemetry.probes import WATCHES
from dledger_py.embedded.clock import Clock
from dledger_py.embedded.errors import ClusterError
from dledger_py.embedded.group import Group
from dledger_py.embedded.host import EmbeddedHost
from dledger_py.embedded.logs import SOURCE, LogSource, diverted_logs, logged_as
from dledger_py.embedded.member import Member
from dledger_py.embedded.network import Network
from dledger_py.embedded.options import LOOPBACK, Layout, Options, address
from dledger_py.embedded.virtual_time import ClockOffset
from dledger_py.namesrv.app import NameServer
from dledger_py.proxy import app
from dledger_py.runtime.port_checks import CannotListen

NAME_SERVER: Final = "name server"
PROXY: Final = "gRPC"
MEMORY_FOLDER: Final = "/dev/shm"


class Cluster:
    """A running cluster; `open_cluster` makes it. Its members are called n0, n1, ..."""

    def __init__(
        self, options: Options, folder: Path, network: Network, nursery: trio.Nursery
    ) -> None:
        self.nodes = tuple(f"n{number}" for number in range(options.nodes))
        wanted = zip(self.nodes, options.broker_ports or (0,) * options.nodes, strict=True)
        layout = Layout(
            options=options,
            folder=folder,
            namesrv_port=network.reserve(NAME_SERVER, options.host, options.namesrv_port),
            client_ports={name: network.reserve(name, options.host, port) for name, port in wanted},
            peer_ports={name: network.reserve(name, LOOPBACK) for name in self.nodes},
        )
        self._grpc_port = network.reserve(PROXY, options.host, options.grpc_port)
        self.address = address(options.local_host, layout.namesrv_port)
        self.grpc_address = address(options.local_host, self._grpc_port)
        offset, in_memory = ClockOffset(), options.data_dir is None
        members = {
            name: Member(layout.config_of(name), network, offset, in_memory=in_memory)
            for name in self.nodes
        }
        self.group = Group(members, network)
        self.clock = Clock(self.group, offset)
        self._config = members[self.nodes[0]].config
        self.name_server = NameServer(
            layout.namesrv_config(),
            host=EmbeddedHost(NAME_SERVER, network, offset, in_memory=in_memory),
        )
        self._network = network
        self._nursery = nursery

    async def wait_leader(self) -> str:
        """The leader, once a majority follows it and routes name it. **Raises** ClusterError."""
        return (await self.group.wait_leader()).name

    async def kill_leader(self) -> str:
        """Kill the leader, and return its name. Does not wait for the next one."""
        leader = await self.wait_leader()
        await self.kill(leader)
        return leader

    async def kill(self, node: str) -> None:
        """End a member without a handover: its connections break, and its ports refuse."""
        member = self.group.member(node)
        member.kill()
        await member.wait_ended()

    async def restart(self, node: str) -> None:
        """Start a member again with its data and ports; kill it first if it runs."""
        await self.kill(node)
        await self._nursery.start(self.group.member(node).run)

    async def pause(self, node: str) -> None:
        """Until `heal`, a member reads and sends nothing; its connections stay open."""
        self._network.pause(self.group.member(node).name)
        await trio.lowlevel.checkpoint()

    async def partition(self, a: str, b: str) -> None:
        """Until `heal`, two members do not hear each other; clients reach both."""
        if self.group.member(a) is self.group.member(b):
            raise ValueError(f"partition({a!r}, {b!r}): two different nodes are expected")
        self._network.partition(a, b)
        await trio.lowlevel.checkpoint()

    async def heal(self) -> None:
        """End pauses and partitions, restart killed members, and wait until all follow a leader."""
        self._network.heal()
        for member in self.group.members.values():
            if not member.alive:
                await self.restart(member.name)
        await self.wait_leader()

    async def _start(self) -> None:
        await self._nursery.start(self._run_name_server)
        for member in self.group.members.values():
            await self._nursery.start(member.run)
        with logged_as(LogSource("cluster")):
            await self.group.wait_started()
        self._nursery.start_soon(self._run_proxy)

    async def _run_name_server(self, task_status: trio.TaskStatus[object]) -> None:
        SOURCE.set(LogSource(NAME_SERVER))
        await self.name_server.run(task_status)

    async def _run_proxy(self) -> None:
        SOURCE.set(LogSource(PROXY))
        config, listener = self._config.proxy_config(), self._network.take(self._grpc_port)
        assert config is not None
        assert listener is not None
        with listener:
            await trio.lowlevel.wait_readable(listener)  # until then it needs no thread
            await app.serve_in_broker(config, listener)


@asynccontextmanager
async def open_cluster(options: Options | None = None) -> AsyncIterator[Cluster]:
    """A cluster on the running Trio loop, ready for clients, for as long as the block lasts.

    **Raises** ValueError for wrong settings. ClusterError if a port or the data folder cannot be
    used, or if a member fails, which cancels the block.
    """
    options = options or Options()
    with ExitStack() as stack:
        if not structlog.is_configured():
            stack.enter_context(diverted_logs())
        network = stack.enter_context(closing(Network(options.local_host)))
        folder = Path(options.data_dir or stack.enter_context(_folder_for_indexes()))
        try:
            async with trio.open_nursery() as nursery:
                try:
                    cluster = Cluster(options, folder, network, nursery)
                except CannotListen as error:
                    raise ClusterError(str(error)) from error
                for each in {cluster.address, cluster.address.replace(LOOPBACK, "localhost")}:
                    WATCHES[each] = cluster.clock.watch
                    stack.callback(WATCHES.pop, each)
                try:
                    await cluster._start()
                    yield cluster
                finally:
                    for member in cluster.group.members.values():
                        member.kill()
                    nursery.cancel_scope.cancel()
            return
        except BaseExceptionGroup as group:
            failure, *others = group.exceptions
            if not all(isinstance(each, ClusterError) for each in others):
                raise
        raise failure  # as it was raised: the nursery is not the caller's business


def _folder_for_indexes() -> TemporaryDirectory[str]:
    """Consume queues and the key index use the operating system's files directly."""
    parent = MEMORY_FOLDER if os.access(MEMORY_FOLDER, os.W_OK) else None
    return TemporaryDirectory(prefix="dledger-", dir=parent)
