"""The servers of a story: their machines, their settings and the service manager that runs them."""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import trio
from attrs import define, evolve, field, frozen
from attrs.validators import ge, le

from chaos.sim.nodes.event_log import EventLog
from chaos.sim.nodes.folder import DataDirectories
from chaos.sim.nodes.host import Machine, Process
from chaos.sim.nodes.members import (
    CLIENT_PORT,
    DISK_FLOOR_BYTES,
    STANDBY_NAMES,
    STANDBY_SITE,
    Member,
    newest_leader,
)
from chaos.sim.nodes.name_servers import MACHINES, PORT, NameServerNode
from chaos.sim.nodes.network import Network
from chaos.sim.nodes.scale import TRIMMED_LOG_BYTES, TRIMMED_SEGMENT_BYTES, enforced_access
from chaos.sim.nodes.scheduling import random_source
from chaos.sim.nodes.situations import LoadBalancer
from dledger_py.access.settings import AccessSettings
from dledger_py.broker.settings.config import BrokerConfig, LedgerSettings
from dledger_py.broker.waiting import discarding
from dledger_py.broker.waiting.founding import has_mark
from dledger_py.client.transport.addresses import parse_address
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.terms import MAIN_SITE

GROUPS = ("broker-a", "broker-b", "broker-c")
SPARE = "n3"
BALANCER = "n99"
RESTART_DELAY_S = 0.3


@frozen(kw_only=True)
class Layout:
    """The machines of a story."""

    groups: int = field(default=1, validator=[ge(0), le(len(GROUPS))])
    """The broker groups that run from the start. A step can start further ones."""
    members: int = 1
    name_servers: int = field(default=1, validator=[ge(1), le(len(MACHINES))])
    """The second one is at the second site."""
    standbys: int = field(default=0, validator=[ge(0), le(len(STANDBY_NAMES))])
    """The machines at the second site. They wait until a command adds them."""
    has_spare: bool = False
    """Whether a further machine waits at the main site."""
    shares_machines: bool = False
    """Whether each machine runs a member of every group, as with `group_count`."""
    uses_followers: bool = False
    """Whether each group has a stable address that passes connections to followers."""
    trims: bool = False
    """Whether the log is so short that finished messages leave it, and the others are archived."""
    keeps_unfinished: bool = True
    """The setting `keep_unfinished`. No seed turns it off, because the model excuses no trim."""
    has_short_routes: bool = False
    """Whether clients refresh their routes five times as often, so that resizes are short."""
    has_rare_ticks: bool = False
    """Whether brokers forget idempotency keys between two ticks, as those of a nightly job."""
    moves_retries: bool = False
    """Whether even a single retry waits in the timer wheel, as those of an outage do."""
    enforces_access: bool = False
    """Whether clients sign as users, and the operator with the cluster key."""

    @property
    def route_age_s(self) -> float:
        """How long a client may use a route that has changed."""
        return 12.0 if self.has_short_routes else 35.0

    @property
    def founders(self) -> tuple[str, ...]:
        return tuple(f"n{number}" for number in range(self.members))

    @property
    def nodes(self) -> tuple[str, ...]:
        return (*self.founders, *[SPARE] * self.has_spare, *STANDBY_NAMES[: self.standbys])

    def host(self, group: str, node: str) -> str:
        subnet = 0 if self.shares_machines else 10 * GROUPS.index(group)
        return f"10.0.{subnet}.{int(node[1:]) + 1}"

    def address(self, group: str, node: str) -> str:
        return f"{self.host(group, node)}:{CLIENT_PORT + 100 * GROUPS.index(group)}"

    def peer_address(self, group: str, node: str) -> str:
        return f"{self.host(group, node)}:{CLIENT_PORT + 100 * GROUPS.index(group) + 1}"


Server = Member | NameServerNode


@define(eq=False, kw_only=True)
class Cluster:
    layout: Layout
    seed: str
    network: Network
    folders: DataDirectories
    event_log: EventLog
    nursery: trio.Nursery
    members: list[Member] = field(factory=list)
    name_servers: dict[str, NameServerNode] = field(factory=dict)
    access: AccessSettings = field(factory=AccessSettings)
    observers: list[Callable[[Member], None]] = field(factory=list)
    """These are called whenever a member may have applied entries."""
    _holds: Counter[Server] = field(factory=Counter)

    @property
    def folder(self) -> Path:
        return self.folders.root

    def start(self) -> None:
        def fail(violation: Exception) -> None:
            raise violation

        if self.layout.enforces_access:
            self.access = enforced_access(self.folder)
        for site in list(MACHINES)[: 2 if self.layout.standbys else self.layout.name_servers]:
            machine = Machine(*MACHINES[site], self.network, self.seed)
            listen, data_dir = f"{machine.address}:{PORT}", self.folder / machine.name
            config = NamesrvConfig(listen=listen, data_dir=data_dir, access=self.access)
            server = NameServerNode(machine, config, fail)
            self.name_servers[site] = server
            server.start()
            self.nursery.start_soon(server.run)
        for group in GROUPS[: self.layout.groups]:
            self.start_group(group)

    @property
    def name_server_addresses(self) -> str:
        return ";".join(server.config.listen for server in self.name_servers.values())

    @property
    def groups(self) -> list[str]:
        return sorted({member.config.broker_name for member in self.members})

    def start_group(self, group: str) -> None:
        for node in self.layout.nodes:
            host = self.layout.host(group, node)
            machine = Machine(f"{group[-1]}/{node}", host, self.network, self.seed)
            member = Member(machine, self._config(group, node), self.event_log, self._prepare)
            self.members.append(member)
            self.nursery.start_soon(self._keep_running, member)
        if self.layout.uses_followers:
            members = [member for member in self.members if member.config.broker_name == group]
            balancer = LoadBalancer(members, self.network, random_source(self.seed, group))
            address = parse_address(self.layout.address(group, BALANCER))
            self.network.balancers[address] = balancer.choose

    def _config(self, group: str, node: str) -> BrokerConfig:
        layout = self.layout
        joins = node not in layout.founders
        nodes = (*layout.founders, *[node] * joins)
        neighbours = GROUPS[: layout.groups] if layout.shares_machines else (group,)
        config = BrokerConfig(
            broker_name=group,
            node=node,
            listen=layout.address(group, node),
            members={name: layout.address(group, name) for name in nodes},
            machine_groups=tuple((name, layout.address(name, node)) for name in neighbours),
            namesrv=tuple(self.name_server_addresses.split(";")),
            data_dir=self.folder / group / node,
            stable_address=layout.address(group, BALANCER) * layout.uses_followers,
            vip=False,
            keep_unfinished=layout.keeps_unfinished,
            access=self.access,
            disk_floor_bytes=DISK_FLOOR_BYTES,
            default_topic_queues=2,
            ledger=LedgerSettings(
                peers={name: layout.peer_address(group, name) for name in nodes},
                join=joins,
                tick_ms=250,  # Ticks are most of the cost of an idle cluster.
                heartbeat_ms=250,
                segment_size_bytes=TRIMMED_SEGMENT_BYTES if layout.trims else 1 << 20,
                snapshot_every_bytes=20_000,
            ),
        )
        if layout.trims:
            return evolve(config, retention_bytes=TRIMMED_LOG_BYTES)
        return config

    def _prepare(self, member: Member) -> None:
        """Observe a new broker, and let a power failure reach all that is on its machine."""
        process, broker = member.process, member.broker
        assert process is not None
        assert broker is not None

        def lose_power() -> None:
            self.folders.crash(member.config.data_dir, process.random)
            for neighbour in self.processes([*self.on_machine_of(member)]):
                neighbour.lose_power()

        process.on_power_lost = lose_power
        for observe in self.observers:
            broker.context.ledger.after_turn(partial(observe, member))

    def on_machine_of(self, member: Member) -> list[Member]:
        """Return the member, and those that share its machine."""
        return [other for other in self.members if other.machine.address == member.machine.address]

    async def _keep_running(self, member: Member) -> None:
        while True:
            if not self._holds[member]:
                # The broker would look for the files to discard on the real disk.
                if has_mark(member.machine.disk, member.config.data_dir / discarding.MARK_NAME):
                    self.empty(member, joins=True)
                member.ended = trio.Event()
                await member.run_process()
            await trio.sleep(RESTART_DELAY_S)

    def empty(self, member: Member, *, joins: bool) -> None:
        """Delete the data of a member that is not running, and set its `ledger.join`."""
        member.machine.disk.empty(str(member.config.data_dir))
        self.folders.empty(member.config.data_dir)
        member.config = evolve(member.config, ledger=evolve(member.config.ledger, join=joins))

    def servers(self, target: str) -> list[Server]:
        """Return the servers of `broker-a`, `broker-a/n1`, `broker-a/leader`, `n1` or a site.

        The other targets are `broker-a/majority`, `namesrv` and `servers`, which is everything.
        """
        group, _, node = target.partition("/")
        members = [member for member in self.members if member.config.broker_name == group]
        if node == "leader":
            return [*filter(None, [newest_leader({member.name: member for member in members})])]
        if node == "majority":
            return [*members[: self.layout.members // 2 + 1]]
        if node:
            return [member for member in members if member.config.node == node]
        for member in self.members:
            site = STANDBY_SITE if member.config.node in STANDBY_NAMES else MAIN_SITE
            if target in (member.config.node, site, "servers"):
                members.append(member)
        sites = (site for site in self.name_servers if target in (site, "namesrv", "servers"))
        return [*members, *(self.name_servers[site] for site in sites)]

    @staticmethod
    def processes(servers: list[Server]) -> list[Process]:
        return [server.process for server in servers if server.process and server.process.alive]

    @contextmanager
    def holding_down(self, servers: list[Server]) -> Iterator[None]:
        """Start none of these servers before the block exits."""
        self._holds.update(servers)
        try:
            yield
        finally:
            self._holds.subtract(servers)
            for server in servers:
                if isinstance(server, NameServerNode) and not self._holds[server]:
                    server.start()
