"""Runs a broker group at two sites in the test process, with one name server at each."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import trio
from attrs import define, evolve, field

from dledger_py.admin import Admin, GroupSites
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.node import Node, live
from dledger_py.broker.state.feature_level import HIGHEST
from dledger_py.client.errors import ClientError
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import open_connection
from dledger_py.client.transport.route_tables import DEFAULT_TOPIC
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.remoting.commands.sites import FenceMember, TakeOver
from dledger_py.terms import epoch_of, first_term_of
from tests.addresses import name_server_address
from tests.broker.running_brokers import BrokerGroup, bodies, brokers, pull, send
from tests.polling import wait_until

TOPIC = "orders"


@define(eq=False)
class TwoSites:
    """The sites `main` and `west`. A member reopens its ledger when it must, as a process does."""

    group: BrokerGroup
    main: tuple[str, ...]
    west: tuple[str, ...]
    name_servers: dict[str, NameServer]
    addresses: dict[str, str]
    """The address of each site's name server."""
    nodes: dict[str, Node] = field(factory=dict)
    _reopening: set[str] = field(factory=set, kw_only=True)
    _running: dict[str, tuple[trio.CancelScope, trio.Event]] = field(factory=dict)

    @property
    def admin(self) -> Admin:
        if access := self.group.settings.get("access"):
            return Admin.with_cluster_key(tuple(self.addresses.values()), access.key_file)
        return Admin(tuple(self.addresses.values()))

    def context(self, name: str) -> BrokerContext:
        return self.nodes[name].brokers[0].context

    def dial(self, name: str):
        return open_connection(*parse_address(self.context(name).config.advertised))

    async def start(self, *names: str, **settings) -> None:
        """Start members, and wait until they serve requests."""
        events = [trio.Event() for _ in names]
        for name, ready in zip(names, events, strict=True):
            self._running[name] = trio.CancelScope(), trio.Event()
            self.group.nursery.start_soon(self._live, name, ready, settings)
        for ready in events:
            await ready.wait()

    async def stop(self, *names: str) -> None:
        for name in names:
            self._running[name][0].cancel()
        for name in names:
            await self._running[name][1].wait()
            del self._running[name]

    async def _live(self, name: str, ready: trio.Event, settings) -> None:
        if name in self.main:
            config = self.group.config(name, **self.group.settings_of(*self.main) | settings)
        else:
            config = self.group.config(name, **settings)
            config = evolve(config, ledger=evolve(config.ledger, join=True))
        config.data_dir.mkdir(exist_ok=True)

        def on_ready() -> None:
            self._reopening.discard(name)
            ready.set()

        def create() -> Node:
            environment = self.group.environments.get(name)
            self._reopening.add(name)
            self.nodes[name] = Node(config, on_ready=on_ready, environment=environment)
            return self.nodes[name]

        scope, ended = self._running[name]
        with scope:
            await live(create)
        ended.set()

    async def set_up(self) -> None:
        """Start both sites, and add the members of `west` as standby members."""
        await self.start(*self.main, *self.west)
        leader = self.context(await self.leader(self.main))
        await wait_until(lambda: leader.state.feature_level.has(HIGHEST))
        await wait_until(lambda: 0 in self.routed("main"))
        for name in self.west:
            await self.admin.add_member(name, self.group.peer(name), site="west")
        await self.wait_state("standby", *self.west)
        await self.wait_replicated()
        await self.wait_registered(*self.west)

    async def wait_registered(self, *names: str) -> None:
        """Wait until the name servers list these members. A member serves before it registers."""

        def are_registered() -> bool:
            members = (broker for name in names for broker in self.nodes[name].brokers)
            counts = (member.context.registrar.statistics() for member in members)
            return all(count.registered == count.name_servers for count in counts)

        await wait_until(are_registered, f"the registration of {names}")

    async def leader(self, names=None) -> str:
        def find():
            running = (name for name in names or self._running if name in self._running)
            return next((name for name in running if self.context(name).leadership.leads), None)

        return await wait_until(find, "a leader")

    async def status(self) -> GroupSites:
        (group,) = await wait_until(self.admin.site_status, retry_on=ClientError)
        return group

    async def wait_state(self, state: str, *names: str) -> GroupSites:
        async def reached():
            group = await self.status()
            states = {node: status.state for node, status in group.statuses.items()}
            assert all(states.get(name) == state for name in names), states
            return group

        return await wait_until(reached, state, interval_s=0.15, retry_on=AssertionError)

    async def wait_replicated(self) -> None:
        """Wait until all running members have applied what the leader has applied now."""
        version = self.context(await self.leader()).ledger.state_version
        await wait_until(
            lambda: all(self.context(n).ledger.state_version >= version for n in self._running),
            retry_on=AssertionError,  # A ledger is reopening.
        )

    async def promote(self, site: str = "west", *, force: bool = True):
        """Promote a site, waiting for its members to register both before and afterwards."""
        running = self._running.keys() & (self.main if site == "main" else self.west)

        async def found():
            group = await self.status()
            return (not running or running & group.statuses.keys()) and group

        def has_heard(at: str) -> bool:
            is_name_taken = bool(self.name_servers[at].table.owners.conflicts)
            return is_name_taken or self.routed(at).get(0) in running

        group = await wait_until(found, f"a member of {site} to respond", interval_s=0.05)
        promotion = await self.admin.promote_site(group, site, accept_data_loss=True, force=force)
        await wait_until(lambda: any(map(has_heard, self.name_servers)), "the new routes")
        return promotion

    async def send(self, *messages: bytes, at=None, topic: str = TOPIC) -> list[int]:
        """Send messages to the leader among `at`, and return their offsets."""
        leader = await self.leader(at)
        await wait_until(lambda: self.context(leader).state.topics.get(DEFAULT_TOPIC))
        async with self.dial(leader) as connection:
            return [(await send(connection, topic, body)).header.queue_offset for body in messages]

    async def read(self, name: str, offset: int = 0, topic: str = TOPIC) -> list[bytes]:
        """Read the first queue of a topic from `offset` to its end, as a consumer would."""
        found = []
        await wait_until(lambda: name not in self._reopening, f"{name} to serve clients")
        async with self.dial(name) as connection:
            while True:
                reply = await pull(connection, topic, offset)
                found += bodies(reply)
                if reply.header.next_begin_offset == offset:
                    return found
                offset = reply.header.next_begin_offset

    def routed(self, site: str) -> dict[int, str]:
        """Return the members in the routes of a site's name server, by broker id."""
        group = self.name_servers[site].table.broker_group("broker-a")
        names = {self.context(name).config.advertised: name for name in self.nodes}
        return {id_: names[at] for id_, at in group.broker_addrs.items()} if group else {}


async def interrupt_promotion(sites, epoch, *, leader, stopped):
    """Let `leader` take over, after stopping the only other member that has accepted the fence."""
    for name in (leader, stopped):
        async with sites.dial(name) as connection:
            await connection.call(FenceMember(term=first_term_of(epoch)))
    await sites.stop(stopped)
    async with sites.dial(leader) as connection:
        await connection.call(TakeOver(term=first_term_of(epoch)))
    await wait_until(lambda: epoch_of(sites.context(leader).ledger.log.last_term) == epoch)


@asynccontextmanager
async def two_sites(
    folder: Path, main: int = 1, west: int = 1, *, ledger=None, set_up: bool = True, **settings
) -> AsyncIterator[TwoSites]:
    """Yield two sites with these numbers of members. `ledger` has settings for that section."""
    async with brokers(
        folder, main + west, **{"join_wait_ms": 0, "flush": "sync"} | settings
    ) as group:
        servers, addresses = {}, {}
        for site in ("main", "west"):
            config = NamesrvConfig(listen=name_server_address(), data_dir=folder / site)
            servers[site] = NameServer(evolve(config, access=settings.get("access", config.access)))
            ((host, port),) = await group.nursery.start(servers[site].run)
            addresses[site] = f"{host}:{port}"
        group.settings["namesrv"] = tuple(addresses.values())
        group.ledger_settings |= ledger or {}
        sites = TwoSites(group, group.names[:main], group.names[main:], servers, addresses)
        if set_up:
            await sites.set_up()
        yield sites
        group.nursery.cancel_scope.cancel()
