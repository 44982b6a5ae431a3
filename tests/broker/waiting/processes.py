"""Runs the processes of one broker group as `dledger broker` does, next to a name server."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio
from attrs import define, evolve, field

from dledger_py.broker.app import Broker
from dledger_py.broker.node import Node, live
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.client.transport.connection import open_connection
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.operations import ChangeMembers, DiscardMember, GetBrokerRuntime
from dledger_py.remoting.commands.statistics import KeyValueTable
from tests.broker.running_brokers import BrokerGroup, brokers
from tests.polling import PATIENCE_S, wait_until


@define(eq=False)
class Processes:
    group: BrokerGroup
    name_server: NameServer
    nodes: dict[str, Node] = field(factory=dict)
    """The nodes that serve clients."""
    credentials: Any = None
    _stops: dict[str, tuple[trio.CancelScope, trio.Event]] = field(factory=dict)

    def __getitem__(self, name: str) -> Broker:
        return self.nodes[name].brokers[0]

    def config(self, name: str, *listed: str, join: bool = False) -> BrokerConfig:
        """Return the settings of a process whose `members` setting has the `listed` names."""
        config = self.group.config(name, **self.group.settings_of(*listed))
        return evolve(config, ledger=evolve(config.ledger, join=join))

    async def start(self, *configs: BrokerConfig) -> None:
        for config in configs:
            self._stops[config.node] = trio.CancelScope(), trio.Event()
            self.group.nursery.start_soon(self._live, config)
        await wait_until(lambda: all(config.node in self.nodes for config in configs))

    async def found(self, *names: str) -> None:
        await self.start(*(self.config(name, *names) for name in names))
        await wait_until(lambda: self.leader and len(self.routed) == len(names))

    async def stop(self, *names: str) -> None:
        for name in names:
            self._stops[name][0].cancel()
        for name in names:
            await self._stops[name][1].wait()
            del self.nodes[name]

    @property
    def leader(self) -> str | None:
        return next((name for name in self.nodes if self[name].context.leadership.leads), None)

    @property
    def routed(self) -> set[str]:
        group = self.name_server.table.broker_group("broker-a")
        addresses = set(group.broker_addrs.values()) if group else set()
        return {
            name for name in self.group.names if self.group.config(name).advertised in addresses
        }

    def dial(self, name: str, credentials: Any = None) -> Any:
        address = self[name].context.server.addresses[0]
        return open_connection(*address, credentials=credentials or self.credentials)

    async def ask(self, name: str, request: Any, body: bytes = b"", credentials: Any = None) -> Any:
        async with self.dial(name, credentials) as connection:
            return await connection.call(request, body, timeout_s=PATIENCE_S)

    async def runtime(self, name: str, credentials: Any = None) -> dict[str, str]:
        reply = await self.ask(name, GetBrokerRuntime(), credentials=credentials)
        return dict(decode_body(KeyValueTable, reply.body).table)

    async def add(self, name: str) -> None:
        """Add a process, and wait until it is a voter and in the routes."""
        request = ChangeMembers(change="add", node=name, address=self.group.peer(name))
        await self.ask(self.leader, request)
        members = self[self.leader].context.ledger.members
        await wait_until(lambda: name in members.voters and not members.changing)
        await wait_until(lambda: name in self.routed)

    async def remove(self, name: str) -> None:
        await self.ask(self.leader, ChangeMembers(change="remove", node=name))

    async def discard(self, name: str) -> None:
        """Discard a removed member, and wait until its process serves requests again."""
        node, own, group = (
            self.nodes[name],
            await self.runtime(name),
            await self.runtime(self.leader),
        )
        index = int(group["raftConfigurationIndex"])
        await self.ask(
            name, DiscardMember(directory_id=own["raftDirectoryId"], configuration_index=index)
        )
        await wait_until(lambda: self.nodes[name] is not node)

    async def _live(self, config: BrokerConfig) -> None:
        def create() -> Node:
            node = Node(config, on_ready=lambda: self.nodes.update({config.node: node}))
            for broker in node.brokers:  # A stalled test process must not look like a frozen one.
                broker.context.freezes.clock_s = lambda: 0.0
            return node

        for group in config.by_group():
            group.data_dir.mkdir(parents=True, exist_ok=True)
        scope, ended = self._stops[config.node]
        with scope:
            await live(create)
        ended.set()


def impatient(config: BrokerConfig) -> BrokerConfig:
    """Make one process notice a silent leader soon. The others do not let it depose the leader."""
    return evolve(config, ledger=evolve(config.ledger, election_timeout_ms=400))


@asynccontextmanager
async def open_processes(folder, size: int, **settings: Any) -> AsyncIterator[Processes]:
    async with brokers(folder, size, **settings) as group:
        address = f"127.0.0.1:{group.ports.reserve_any()}"
        group.settings |= {"namesrv": (address,)}
        access = {"access": settings["access"]} if "access" in settings else {}
        name_server = NameServer(NamesrvConfig(listen=address, data_dir=folder, **access))
        await group.nursery.start(name_server.run)
        yield Processes(group, name_server)
        group.nursery.cancel_scope.cancel()
