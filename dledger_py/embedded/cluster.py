"""Starts and stops an embedded cluster on a Trio loop, and injects faults into it."""

import os
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import structlog
import trio
from attrs import evolve

from dledger_py.access.exposure import MODE, require_loopback
from dledger_py.client.transport.pool import WATCHES
from dledger_py.embedded.clock import Clock
from dledger_py.embedded.errors import ClusterError
from dledger_py.embedded.group import Group
from dledger_py.embedded.host import EmbeddedHost
from dledger_py.embedded.logs import SOURCE, LogSource, diverted_logs, logged_as
from dledger_py.embedded.member import Member
from dledger_py.embedded.network import Network
from dledger_py.embedded.options import LOOPBACK, Layout, Options
from dledger_py.embedded.virtual_time import ClockOffset
from dledger_py.namesrv.app import NameServer
from dledger_py.proxy import app
from dledger_py.runtime.addresses import join_address
from dledger_py.runtime.port_checks import CannotListen, ListenAddress

NAME_SERVER: Final = "name server"
PROXY: Final = "gRPC"
MEMORY_DIRECTORY: Final = "/dev/shm"


class Cluster:
    """A running embedded cluster, created by `open_cluster`.

    - `address`: the name server's host:port, to pass to clients.
    - `grpc_address`: the host:port for gRPC clients.
    - `nodes`: the member names, which are n0, n1 and so on.
    - `clock`: the members' wall clock, which tests can advance.

    Methods that accept a member name raise ValueError if there is no such member.
    """

    def __init__(
        self, options: Options, folder: Path, network: Network, nursery: trio.Nursery
    ) -> None:
        self.nodes = tuple(f"n{number}" for number in range(options.nodes))
        requested_ports = zip(self.nodes, options.broker_ports or (0,) * options.nodes, strict=True)
        layout = Layout(
            options=options,
            folder=folder,
            namesrv_port=network.reserve(NAME_SERVER, options.host, options.namesrv_port),
            client_ports={
                name: network.reserve(name, options.host, port) for name, port in requested_ports
            },
            peer_ports={name: network.reserve(name, LOOPBACK) for name in self.nodes},
        )
        self._grpc_port = network.reserve(PROXY, options.host, options.grpc_port)
        self.address = join_address(options.local_host, layout.namesrv_port)
        self.grpc_address = join_address(options.local_host, self._grpc_port)
        in_memory = options.data_dir is None
        offset = ClockOffset() if in_memory else ClockOffset.load(folder)
        members = {
            name: Member(layout.config_of(name), network, offset, options) for name in self.nodes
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
        """Wait until a leader is elected and published in the routes, and return its name.

        **Raises** ClusterError if no majority is available, or no leader is elected within 30 s.
        """
        return (await self.group.wait_leader()).name

    async def kill_leader(self) -> str:
        """Kill the leader and return its name, without waiting for a new leader."""
        leader = await self.wait_leader()
        await self.kill(leader)
        return leader

    async def kill(self, node: str) -> None:
        """Stop a member abruptly. Its connections break, and new connections are refused."""
        member = self.group.member(node)
        member.kill()
        await member.wait_ended()

    async def restart(self, node: str) -> None:
        """Restart a member with the same data and ports. A running member is killed first."""
        await self.kill(node)
        await self._nursery.start(self.group.member(node).run)

    async def pause(self, node: str) -> None:
        """Suspend a member's network I/O until `heal` is called. Its connections stay open."""
        self._network.pause(self.group.member(node).name)
        await trio.lowlevel.checkpoint()

    async def partition(self, a: str, b: str) -> None:
        """Block traffic between members *a* and *b* until `heal`. Clients can still reach both."""
        if self.group.member(a) is self.group.member(b):
            raise ValueError(f"partition() requires two different nodes, got {a!r} and {b!r}")
        self._network.partition(a, b)
        await trio.lowlevel.checkpoint()

    async def heal(self) -> None:
        """Undo all pauses and partitions, restart killed members, and wait for a leader."""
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
        configs = (member.config for member in self.group.members.values())
        config = evolve(config, local_brokers=sum((c.local_brokers() for c in configs), ()))
        with listener:
            await trio.lowlevel.wait_readable(listener)  # Start the proxy thread on first use.
            await app.serve_in_broker(config, listener)


@asynccontextmanager
async def open_cluster(options: Options | None = None) -> AsyncIterator[Cluster]:
    """Run a cluster on the current Trio loop for the duration of the block.

    The block receives a `Cluster` that is ready for clients. *options* defaults to `Options()`.

    **Raises** ValueError if a setting is invalid, and ClusterError if a port or the data directory
    is unusable. If a member fails, the block is cancelled and ClusterError is raised.
    """
    options = options or Options()
    if MODE not in options.settings:
        require_loopback(
            [ListenAddress(setting="host", host=options.host, port=0)],
            to_enforce=f'add "{MODE}": "enforcing" and "access.key_file" to the settings',
            to_disable=f'add "{MODE}": "disabled" to the settings',
        )
    with ExitStack() as stack:
        if not structlog.is_configured():
            stack.enter_context(diverted_logs())
        network = stack.enter_context(closing(Network(options.local_host)))
        directory = Path(options.data_dir or stack.enter_context(_index_directory()))
        try:
            async with trio.open_nursery() as nursery:
                try:
                    cluster = Cluster(options, directory, network, nursery)
                except CannotListen as error:
                    raise ClusterError(str(error)) from error
                for alias in {cluster.address, cluster.address.replace(LOOPBACK, "localhost")}:
                    WATCHES[alias] = cluster.clock.watch
                    stack.callback(WATCHES.pop, alias)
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
            if not all(isinstance(other, ClusterError) for other in others):
                raise
        raise failure  # Unwrap the error, as the nursery is an implementation detail.


def _index_directory() -> TemporaryDirectory[str]:
    """Create a directory for the consume queues and the key index, which need real files."""
    parent = MEMORY_DIRECTORY if os.access(MEMORY_DIRECTORY, os.W_OK) else None
    return TemporaryDirectory(prefix="dledger-", dir=parent)
