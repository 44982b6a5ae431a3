"""Runs a name server and several broker groups in the test process, and stops and restarts them."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import trio
from attrs import define, field

from dledger_py.admin import Admin
from dledger_py.broker.context import BrokerContext
from dledger_py.client import Client, connect
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.queue_lists import queue_counts
from dledger_py.remoting.commands.routes import TopicRoute
from dledger_py.remoting.commands.topics import CreateTopic
from tests.addresses import name_server_address
from tests.broker.running_brokers import BrokerGroup, brokers, dial
from tests.polling import PATIENCE_S, wait_until

A, B, C = "broker-a", "broker-b", "broker-c"


@define(eq=False)
class Cluster:
    """Broker groups with one member each, unless a test adds a larger one."""

    nursery: trio.Nursery
    stack: AsyncExitStack
    folder: Path
    address: str
    groups: dict[str, BrokerGroup] = field(factory=dict)
    name_server: NameServer = field(init=False)
    _running: set[str] = field(factory=set)
    _name_server_scope: trio.CancelScope = field(factory=trio.CancelScope)
    _name_server_ended: trio.Event | None = None

    @property
    def admin(self) -> Admin:
        return Admin(self.address, PATIENCE_S)

    def leader(self, name: str) -> BrokerContext | None:
        members = self.groups[name].members.values()
        return next((m.broker.context for m in members if m.leads and not m.ended.is_set()), None)

    def route(self, topic: str) -> TopicRoute:
        return self.name_server.table.topic_route(topic) or TopicRoute()

    def queue_list(self, topic: str) -> dict[str, int]:
        return queue_counts(self.route(topic))

    def writable(self, topic: str) -> list[str]:
        return [queues.broker_name for queues in self.route(topic).queue_datas if queues.perm & 2]

    async def client(self, **options) -> Client:
        """Connect a new client, which has no cached routes."""
        return await self.stack.enter_async_context(connect(self.address, **options))

    async def ask(self, name: str, request: Any, body: bytes = b"", **options: Any) -> Any:
        """Send a request to one broker group, as mqadmin does."""
        async with dial(await self.groups[name].wait_leader()) as connection:
            return await connection.call(request, body, timeout_s=PATIENCE_S, **options)

    async def create_topic(self, topic: str, *names: str, queues: int = 4, **fields: Any) -> None:
        fields = {"read_queue_nums": queues, "write_queue_nums": queues, "perm": 6} | fields
        for name in names or sorted(self._running):
            await self.ask(name, CreateTopic(topic=topic, **fields))

    async def add(self, name: str, size: int = 1, **settings: Any) -> None:
        (folder := self.folder / name).mkdir()
        settings |= {"broker_name": name, "namesrv": (self.address,)}
        self.groups[name] = await self.stack.enter_async_context(brokers(folder, size, **settings))
        await self.start(name)

    async def start(self, name: str) -> None:
        await self.groups[name].start()
        self._running.add(name)
        await self.settle()

    async def stop(self, name: str) -> None:
        for node in self.groups[name].members:
            await self.groups[name].stop(node)
        self._running.discard(name)
        await wait_until(lambda: self.name_server.table.broker_group(name) is None)

    async def restart_name_server(self) -> None:
        async def run(ended: trio.Event, task_status: trio.TaskStatus[Any]) -> None:
            with trio.CancelScope() as self._name_server_scope:
                await self.name_server.run(task_status)
            ended.set()

        if self._name_server_ended is not None:
            self._name_server_scope.cancel()
            await self._name_server_ended.wait()
        self.name_server = NameServer(NamesrvConfig(listen=self.address, data_dir=self.folder))
        self._name_server_ended = trio.Event()
        await self.nursery.start(run, self._name_server_ended)
        await self.settle()

    async def settle(self) -> None:
        """Wait until the running groups know all about each other, and have registered that."""
        await wait_until(lambda: all(map(self._is_settled, self._running)))

    def _is_settled(self, name: str) -> bool:
        members = self.groups[name].members.values()
        leader = next((m.broker for m in members if m.leads and not m.ended.is_set()), None)
        return (
            leader is not None
            and self.name_server.table.can_be_closed(name)
            and self.name_server.table.leader_connection(name) is not None
            and leader.context.registrar.statistics().registered == 1
            and all(map(leader.parts.peer_reporter.current.has_reported_to, self._running - {name}))
        )


@asynccontextmanager
async def open_cluster(folder: Path, *names: str) -> AsyncIterator[Cluster]:
    async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
        cluster = Cluster(nursery, stack, folder, name_server_address())
        await cluster.restart_name_server()
        for name in names or (A, B):
            await cluster.add(name)
        yield cluster
        nursery.cancel_scope.cancel()
