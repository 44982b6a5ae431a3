"""A simulated cluster with a broker group, name servers and clients.

Invariant: A run is fully determined by its seed, its mix and its plan, in any process. `trace` is a
checksum of all network traffic, log lines and responses, with their times.

See also: mix.py (which features are used), plan.py (which faults occur and when), nemesis.py (how
they are injected), checks.py and settling.py (the invariants).
"""

import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Unpack

import trio
from attrs import define, evolve, field

from chaos.checkers.delivery_events import WritesLost
from chaos.recorder import Recorder
from chaos.sim.mutants.planted_bug import apply_patches
from chaos.sim.nodes import bad_jobs, scale
from chaos.sim.nodes.applications import greedy_tenant
from chaos.sim.nodes.applications.context import Context
from chaos.sim.nodes.applications.model import values_in
from chaos.sim.nodes.applications.run import Applications
from chaos.sim.nodes.archive_run import ArchiveRun
from chaos.sim.nodes.backlogs import Backlogs
from chaos.sim.nodes.bucket import UPLOADS_S, Bucket
from chaos.sim.nodes.checks import Checks
from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.coverage import features_in_use
from chaos.sim.nodes.event_log import EventLog, Violation
from chaos.sim.nodes.folder import DataDirectories
from chaos.sim.nodes.host import Machine
from chaos.sim.nodes.lease_clients import LeaseClients
from chaos.sim.nodes.lite_checks import LiteChecks
from chaos.sim.nodes.members import (
    CLIENT_PORT,
    FIRST_GROUP,
    Member,
    address_of,
    config_of,
    newest_leader,
    peer_address_of,
    set_event,
)
from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.name_servers import MACHINES, PORT, NameServerNode
from chaos.sim.nodes.network import Link, Network, NetworkConditions
from chaos.sim.nodes.operator import Operator
from chaos.sim.nodes.pop_clients import PopClient
from chaos.sim.nodes.scheduling import Agenda, random_source
from chaos.sim.nodes.sequence_clients import SequenceClients
from chaos.sim.nodes.server_logs import ServerLogs
from chaos.sim.nodes.site_checks import SiteChecks
from chaos.sim.nodes.site_operator import SimulatedAdmin, SiteOperator
from chaos.sim.nodes.situations import BALANCERS, LoadBalancer, leave_gap, stable_address_of
from chaos.sim.nodes.steadiness import Steadiness
from dledger_py.access.cluster_keys import SERVER_USER
from dledger_py.broker.settings.config import LedgerSettings
from dledger_py.broker.state.archive import Chunk
from dledger_py.client.credentials import Credentials
from dledger_py.ledger.machine import RoleView
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.terms import MAIN_SITE, epoch_of

RESTART_DELAY_S = 0.5
"""The restart delay for a member that exits after the cluster has been healed."""

REOPEN_DELAY_S = 0.05

COMPARE_INTERVAL_S = 1.0
"""The interval at which the members' states are compared."""


@define(eq=False)
class World:
    """The simulated cluster. It must be created and run inside `scheduling.run`."""

    agenda: Agenda
    seed: str
    names: tuple[str, ...]
    folders: DataDirectories
    nursery: trio.Nursery
    event_log: EventLog
    mix: Mix
    standbys: tuple[str, ...] = ()
    """The members at the second site. `names` has those at the main site."""
    exercised: set[Feature] = field(factory=set)
    injected: Counter[str] = field(factory=Counter)
    """The number of faults of each kind."""
    applications: Applications | None = None
    pop_clients: list[PopClient] = field(factory=list)
    lease_clients: LeaseClients | None = None
    archive: ArchiveRun | None = None
    backlogs: Backlogs | None = None
    members: dict[str, Member] = field(factory=dict)
    balancers: list[LoadBalancer] = field(factory=list)
    held_down: list[Member] = field(factory=list)
    """The members that a disaster keeps down."""
    copies: list[Member] = field(factory=list)
    """The restored copies of the group, and the brokers that have started empty in its place."""
    shared_settings: dict[str, Any] = field(init=False)
    clients: list[Clients] = field(factory=list)
    bucket: Bucket = field(init=False)
    checks: Checks = field(init=False)
    server_logs: ServerLogs = field(init=False)
    recorder: Recorder = field(factory=Recorder)
    faults: trio.Nursery = field(init=False)
    """The nursery in which faults run until the cluster is healed."""
    network: Network = field(init=False)
    name_servers: dict[str, NameServerNode] = field(factory=dict)
    """The name server of each site."""
    client_machines: list[Machine] = field(factory=list)
    healed: trio.Event = field(factory=trio.Event)
    starts: int = 0
    damaged: Member | None = None
    """The member whose disk may be corrupt or was wiped."""
    dead: Member | None = None
    """The member that never starts again."""
    ruined: list[Chunk] = field(factory=list)
    """The chunks that are damaged everywhere, and are not given up before the end of the run."""
    recovering: trio.Lock = field(factory=trio.Lock)
    """Held during a restore, a rescue, a switch or the loss of a site."""
    site_operator: SiteOperator = field(init=False)
    site_checks: SiteChecks = field(init=False)
    disaster_ended: trio.Event = field(factory=set_event)
    operator: Operator = field(init=False)
    has_gaps: bool = False
    """Whether a loss has been reported, so that offsets need not be consecutive."""
    first_offset: int = 0
    """The offset at which the plain clients' queues start."""
    failure: Violation | None = None

    def __attrs_post_init__(self) -> None:
        rng = random_source(self.seed, "knobs")
        random.seed(f"{self.seed}/client jitter")
        conditions = NetworkConditions(
            delay_s=(0.0002, rng.choice((0.001, 0.003, 0.03))),
            buffer_bytes=rng.choice((4 << 10, 64 << 10, 1 << 20)),
            short_send=rng.choice((0.0, 0.02, 0.3)),
        )
        settings = LedgerSettings(
            peers={name: f"{address_of(name)}:10912" for name in self.names},
            tick_ms=rng.choice((50, 100)),
            heartbeat_ms=200,
            election_timeout_ms=rng.choice((600, 1000)),
            segment_size_bytes=rng.choice((16 << 10, 64 << 10, 1 << 20)),
            snapshot_every_bytes=rng.choice((20_000, 100_000, 1 << 30)),
        )
        if Feature.TRIMMING in self.mix:
            settings = evolve(settings, segment_size_bytes=scale.TRIMMED_SEGMENT_BYTES)
        self.checks = Checks(self.members, is_async=Feature.ASYNC_FLUSH in self.mix)
        reporters = (*self.names, *self.standbys)
        self.server_logs = ServerLogs(members=reporters, injected=self.injected, fail=self.fail)
        self.event_log.on_server_event = self.server_logs.observe
        self.network = Network(self.agenda, random_source(self.seed, "network"), conditions)
        self.network.tap = self._guarded(self.checks.record_frame)
        self.shared_settings = scale.settings_of(self.mix, self.folders.root)
        self._create_name_servers()
        self._create_members(settings)
        if Feature.FOLLOWERS in self.mix:
            self._create_balancers()
        self.operator = Operator(self.members, self.clients)
        self._create_clients(rng.choice((0.1, 0.4, 1.0)))
        admin = SimulatedAdmin(
            self.shared_settings["namesrv"],
            process=self.new_machine("op", "10.0.5.1").boot(),
            credentials=self.clients[0].credentials,
        )
        self.site_operator = SiteOperator(self.members, admin, self.event_log)
        self.site_checks = SiteChecks(self.members, self.name_servers, self.checks, self.fail)

    def _create_name_servers(self) -> None:
        for site in MACHINES if self.standbys else (MAIN_SITE,):
            machine = self.new_machine(*MACHINES[site])
            config = NamesrvConfig(
                listen=f"{machine.address}:{PORT}",
                data_dir=self.folders.root / machine.name,
                access=self.shared_settings["access"],
            )
            self.name_servers[site] = NameServerNode(machine, config, self.fail)
        addresses = (name_server.config.listen for name_server in self.name_servers.values())
        self.shared_settings["namesrv"] = tuple(addresses)

    def _create_members(self, settings: LedgerSettings) -> None:
        self.bucket = Bucket({}, random_source(self.seed, "bucket"), self.fail)
        peers = {name: peer_address_of(name) for name in (*self.names, *self.standbys)}
        joining = evolve(settings, peers=peers, join=True)
        for name in peers:
            ledger = joining if name in self.standbys else settings
            own = config_of(name, tuple(ledger.peers), self.folders.root, ledger)
            config, machine = evolve(own, **self.shared_settings), self.new_machine(name)
            self.members[name] = Member(machine, config, self.event_log, self._on_broker_created)
            if Feature.BUCKET in self.mix:
                self.members[name].bucket = self.bucket.store
                self.bucket.machines[name] = machine

    def _create_balancers(self) -> None:
        for site, name in BALANCERS.items():
            members, rng = self.members_at(site), random_source(self.seed, name)
            self.balancers.append(balancer := LoadBalancer(members, self.network, rng))
            self.network.balancers[address_of(name), CLIENT_PORT] = balancer.choose
            for member in members:
                member.config = evolve(member.config, stable_address=stable_address_of(site))

    def _entry_points(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return what a client dials in order to reach any of these members."""
        if Feature.FOLLOWERS in self.mix:
            return tuple(BALANCERS[self.members[name].site] for name in names)
        return tuple(names)

    def _create_clients(self, pause_s: float) -> None:
        access, name_servers = self.shared_settings["access"], self.shared_settings["namesrv"]
        keys = access.read_keys()
        has_other_producers = self.mix.workloads & {Workload.ARCHIVE, Workload.APPLICATIONS}
        for number in range(2):
            self.clients.append(
                Clients(
                    self._new_client_machine(f"c{number}", f"10.0.2.{number + 1}"),
                    self.recorder,
                    self.event_log,
                    random_source(self.seed, f"client {number}"),
                    1.0 if has_other_producers else pause_s,
                    producers=1 if has_other_producers else 2,
                    name_servers=name_servers[::-1] if number else name_servers,
                    credentials=Credentials(SERVER_USER, keys.server_secrets[0]) if keys else None,
                )
            )
        if Workload.ARCHIVE in self.mix:
            self.archive = ArchiveRun(
                self.members, self.clients[1], self.seed, self.fail, self.bucket
            )
            self.archive.clients.keeps_unfinished = Feature.UNFINISHED in self.mix
        if Feature.UNFINISHED in self.mix:
            rng = random_source(self.seed, "backlogs")
            self.backlogs = Backlogs(self.clients[1], self.members, rng, self.fail)
        if Workload.APPLICATIONS in self.mix:
            self.bucket.upload_s = random_source(self.seed, "uploads").choice(UPLOADS_S)
            context = Context(
                mix=self.mix,
                name_servers=name_servers,
                event_log=self.event_log,
                exercised=self.exercised,
                is_subscribed=self._is_subscribed,
            )
            self.server_logs.report = context.record
            self.checks.on_loss = lambda since_s, until_s, kept: context.record(
                WritesLost(
                    broker=FIRST_GROUP, began_s=since_s, ended_s=until_s, survivors=values_in(kept)
                )
            )
            self.applications = Applications(
                context=context,
                clients=self.clients[0],
                members=self._entry_points(self.members),
                access=access,
                seed=self.seed,
                new_machine=self._new_client_machine,
            )

    def new_machine(self, name: str, address: str = "") -> Machine:
        return Machine(name, address or address_of(name), self.network, self.seed)

    def _new_client_machine(self, name: str, address: str) -> Machine:
        self.client_machines.append(self.new_machine(name, address))
        return self.client_machines[-1]

    # ---- the run

    @contextmanager
    def patched(self) -> Iterator[LiteChecks]:
        """Scale the brokers down and observe them for the duration of the block."""
        lite_checks = LiteChecks(self.recorder, self.fail, Feature.UNFINISHED in self.mix)
        patches = (
            *scale.patches_of(self.mix, random_source(self.seed, "secrets")),
            *bad_jobs.limits_of(self.mix, random_source(self.seed, "limits")),
            *bad_jobs.observers(self.mix, self.exercised),
            *greedy_tenant.patches_of(self.mix, self.exercised),
            *(self.site_checks.observers() if self.standbys else ()),
            *((self.backlogs.observer(),) if self.backlogs else ()),
        )
        with ExitStack() as stack:
            stack.enter_context(apply_patches(patches))
            if Workload.SEQUENCES in self.mix:
                stack.enter_context(lite_checks.watched())
            if self.archive is not None:
                stack.enter_context(apply_patches((self.archive.clients.churn.observer(),)))
            yield lite_checks

    async def start_processes(self, lite_checks: LiteChecks) -> None:
        for name_server in self.name_servers.values():
            name_server.start()
            self.nursery.start_soon(name_server.run)
        for member in self.members.values():
            self.start(member)
        if Feature.INITIAL_GAP in self.mix:
            await self._leave_gaps()
        if self.balancers:
            await self.balancers[0].wait_for_follower()
        names = self._entry_points(self.names)
        for clients in self.clients:
            await self.nursery.start(clients.run)
        if Workload.SEQUENCES in self.mix:
            rng = random_source(self.seed, "sequences")
            self.nursery.start_soon(SequenceClients(self.clients, names, rng, lite_checks).run)
        for clients, ordered in zip(
            self.clients, (False, True) if Workload.ATTEMPTS in self.mix else (), strict=False
        ):
            rng = random_source(self.seed, f"pops {ordered}")
            self.pop_clients.append(PopClient(clients, names, rng, ordered, self.fail))
            self.nursery.start_soon(self.pop_clients[-1].run)
        if Workload.ATTEMPTS in self.mix:
            self.lease_clients = LeaseClients(
                machines=self.clients,
                steadiness=Steadiness(self.leader),
                random=random_source(self.seed, "leases"),
                fail=self.fail,
            )
            self.nursery.start_soon(self.lease_clients.run)
        if self.archive is not None:
            self.nursery.start_soon(self.archive.clients.run)
        if self.applications is not None:
            self.nursery.start_soon(self.applications.run)
        if self.backlogs is not None:
            self.nursery.start_soon(self.backlogs.run)
        self.nursery.start_soon(self._inspect_periodically)
        self.nursery.start_soon(self.operator.run)
        if self.standbys:
            self.nursery.start_soon(self.site_operator.run)

    async def _leave_gaps(self) -> None:
        self.first_offset = await leave_gap(self.leader)
        if self.archive is not None:
            self.archive.clients.history.first_offset = self.first_offset

    def heal(self) -> None:
        """Repair all faults except damaged disks, a disaster and the permanent ones."""
        self.network.clear()
        self.bucket.heal()
        self.healed.set()
        for name_server in self.name_servers.values():
            name_server.start()
        for member in self.members.values():
            machine = member.machine
            machine.disk.heal()
            machine.disk_delay_s = 0.001
            if member.process is not None and member.process.tasks.paused:
                member.process.tasks.resume()
        for member in self.living_members():
            self.nursery.start_soon(self._keep_running, member)

    def close(self) -> None:
        """Kill all processes."""
        for member in (*self.members.values(), *self.copies):
            if member.process is not None:
                member.process.die()
        for name_server in self.name_servers.values():
            name_server.kill()
        # Cancel first, because workloads run on the clients' machines and do not expect PowerCut.
        self.nursery.cancel_scope.cancel()
        for clients in self.clients:
            clients.die()

    # ---- the network

    def links_of(self, member: Member) -> list[Link]:
        """Return the links between this member and the other members, in both directions."""
        address = member.machine.address
        others = (peer.machine.address for peer in self.members.values() if peer is not member)
        return [link for other in others for link in ((address, other), (other, address))]

    async def block_links(self, links: list[Link], for_s: float) -> None:
        for link in links:
            self.network.cut(link)
        await trio.sleep(for_s)
        for link in links:
            self.network.reconnect(link)

    # ---- members

    def living_members(self) -> list[Member]:
        return [member for member in self.members.values() if member is not self.dead]

    def members_at(self, site: str) -> list[Member]:
        return [member for member in self.members.values() if member.site == site]

    def stranger_in_place_of(self, member: Member) -> Member:
        """Return a broker with the machine and settings of a member, but not of its group."""
        stranger = Member(member.machine, member.config, self.event_log, lambda _member: None)
        stranger.bucket = member.bucket
        self.copies.append(stranger)
        self.checks.strangers.add(member.machine.address)
        return stranger

    def has_one_epoch(self) -> bool:
        """Check whether every living member has applied the latest promotion, if there was one."""
        epoch = epoch_of(self.checks.highest_term)
        return all(
            (ledger := member.ledger) is not None
            and epoch_of(ledger.parts.applier.applied_term) == epoch_of(ledger.view.term) == epoch
            for member in self.living_members()
        )

    async def restart(self, member: Member) -> None:
        """Start a member that is not running, after waiting for its previous process to exit."""
        if not member.alive:
            await member.ended.wait()
            self.start(member)

    async def _keep_running(self, member: Member) -> None:
        """Restart the member whenever it exits, as a service manager would.

        This also applies to a member that is already shutting down.
        """
        while True:
            await self.restart(member)
            await member.ended.wait()
            await trio.sleep(RESTART_DELAY_S)

    def start(self, member: Member) -> None:
        """Start a member unless it is running, dead or held down."""
        if member.ended.is_set() and member not in (self.dead, *self.held_down):
            member.ended = trio.Event()
            self.starts += 1
            self.nursery.start_soon(self._run_member, member)

    async def _run_member(self, member: Member) -> None:
        try:
            await member.run_process()
        except Violation as violation:
            self.fail(violation)
        if member.must_reopen:
            await trio.sleep(REOPEN_DELAY_S)
            self.start(member)

    def empty(self, member: Member) -> None:
        """Delete all data of a member that is not running."""
        folder = member.config.data_dir
        member.machine.disk.empty(str(folder))
        self.folders.empty(folder)
        self.checks.emptied(member.name)
        if self.archive is not None:
            self.archive.checks.damaged.add(member.name)

    def leader(self) -> Member | None:
        return newest_leader(self.members)

    def _is_subscribed(self, group: str, topic: str) -> bool:
        if (leader := self.leader()) is None or leader.broker is None:
            return False
        state = leader.broker.context.state
        is_bound = state.groups.options(group).lite_parent == topic
        return is_bound or group in state.subscribed_groups(topic)

    def _on_broker_created(self, member: Member) -> None:
        broker = member.broker
        assert broker is not None
        process = member.process
        self.checks.started(member)
        assert process is not None
        rng = process.random

        def lose_power() -> None:
            self.folders.crash(broker.context.config.data_dir, rng)
            self.checks.power_failures_s.append(self.agenda.now)
            self.exercised |= self.mix.features & {Feature.ASYNC_FLUSH}

        process.on_power_lost = lose_power
        self.server_logs.interrupted(member.name)

        def check_applied() -> None:
            if process is member.process and member.alive:
                self._guarded(self.checks.check_applied)(member)
                self.site_checks.check_applied(member)
                if self.archive is not None:
                    self._guarded(self.archive.checks.check_applied)(member)

        def role_changed(view: RoleView) -> None:
            if process is member.process and member.alive:
                self._guarded(self.checks.role_changed)(member, view)
                self.site_checks.role_changed(member, view)

        broker.context.ledger.after_turn(check_applied)
        broker.context.ledger.on_role_change(role_changed)

    # ---- checks

    async def _inspect_periodically(self) -> None:
        while True:
            await trio.sleep(COMPARE_INTERVAL_S)
            for member in self.members.values():
                self._guarded(self.checks.compare_state)(member)
                if member.ledger and member.ledger.sites.state == "standby":
                    self.exercised.add(Feature.STANDBY)
            if (leader := self.leader()) is not None and leader.broker is not None:
                context = leader.broker.context
                self.exercised.update(features_in_use(context))
                if context.ledger.committed_position == len(self.checks.committed):
                    self.bucket.check_objects(context.state.archive.chunks.values())

    def _guarded[*Ts](self, check: Callable[[Unpack[Ts]], None]) -> Callable[[Unpack[Ts]], None]:
        """Wrap a check that runs inside a member, so that the member cannot swallow a violation."""

        def run(*args: *Ts) -> None:
            try:
                check(*args)
            except Violation as violation:
                self.fail(violation)

        return run

    def fail(self, violation: Violation) -> None:
        if self.failure is None:
            self.failure = violation
            self.event_log.add("-", str(violation))
            self.event_log.has_failed = True
            self.nursery.cancel_scope.cancel()
