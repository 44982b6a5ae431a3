"""Carries out an outage of the active site, and follows the runbook until both sites are back.

A disaster waits for whatever the product promises. Other faults may excuse any delay, so the time
limits start only when the cluster is healed, and the outage lasts beyond that if necessary.

See also: `site_outages` describes outages, and `site_checks` lists the invariants.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from random import Random

import trio
from attrs import define, evolve, field

from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.host import Machine, Process
from chaos.sim.nodes.members import Member, describe
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.site_machines import SiteMachines
from chaos.sim.nodes.site_outages import Effect, Outage, Role, Sequel, Trouble
from chaos.sim.nodes.world import World
from dledger_py.admin.sites.sites import MOVE_TIMEOUT_S
from dledger_py.terms import epoch_of

POLL_INTERVAL_S = 0.1
STEP_INTERVAL_S = 0.002
"""How often a fault looks for the step of a switch, a promotion or a rejoin that it interrupts."""
STEP_TIMEOUT_S = 6.0
COMPLICATION_PROBABILITY = 0.3
CRASHES = (Effect.KILL, Effect.POWER_CUT)

REJOIN_DELAYS_S = (0.5, 5.0)
"""How long the old site may run beside the promoted one before the operator lets it rejoin."""
RELAPSE_DELAYS_S = (0.0, 0.3, 1.0)
HEAD_STARTS_S = (-2.0, 0.0, 1.0, 4.0, 4.0)
"""How long before the new site the rebuilt one starts."""

COMMAND_TIMEOUT_S = MOVE_TIMEOUT_S + 15.0
"""The operator may first have to wait for a command that a fault has made hang."""
NEWS_TIMEOUT_S = 8.0
"""The old leader must stop within this time if it can reach a server that knows of a promotion."""
SEND_TIMEOUT_S = 20.0
"""Clients must send again within this time, which is less than their route refresh interval."""
DELIVERY_TIMEOUT_S = 60.0
ROUTE_TIMEOUT_S = 15.0


@define(eq=False, kw_only=True)
class Disaster:
    """One outage and its sequel. The operator acts `fault.size` seconds after the start.

    The old site returns no earlier than `fault.for_s` after the promotion.
    """

    world: World
    fault: Fault
    random: Random
    old: str
    new: str
    is_switching: bool = False
    """Whether a planned switch was in progress when the outage started."""
    _epoch: int = field(init=False)
    """The epoch that the promotion ends."""
    _leader: Member | None = None
    """The old site's leader at the start of the outage."""
    _machines: SiteMachines = field(init=False)
    _informed: list[Process] = field(factory=list)
    """The name servers that the operator could reach during the promotion."""

    async def run(self, outage: Outage) -> None:
        world = self.world
        self._machines = SiteMachines(world, self.random, self.old, self.new)
        if outage.is_standby_new and self._can_replace(self.new):
            async with self._replacing(self.new):
                names = {member.name for member in world.members_at(self.new)}
                async with self._limit("W9: the new standby site is not ready", COMMAND_TIMEOUT_S):
                    while await world.site_operator.standbys() != names:  # noqa: ASYNC110 - the state of other processes
                        await trio.sleep(POLL_INTERVAL_S)
                await self._fail_over(outage)
        else:
            await self._fail_over(outage)
        if outage.sequel is Sequel.REBUILD and self._can_replace(self.old):
            await self._rebuild()
        else:
            await self._return()
        if outage.sequel is Sequel.RELAPSE and not world.has_one_epoch():
            await self._relapse()
        await self._expect("W9: the old site has not rejoined", world.has_one_epoch)
        world.checks.end_fork()
        world.site_checks.end_disaster()
        world.operator.is_rebuilding = False
        world.disaster_ended.set()

    # ---- the promotion

    async def _fail_over(self, outage: Outage) -> None:
        world, machines = self.world, self._machines
        self._epoch, self._informed = epoch_of(world.checks.highest_term), []
        self._leader = next(iter(self._old_leaders()), None)
        world.site_operator.target, world.site_operator.may_rejoin = self.new, False
        world.event_log.add("!", f"the site {self.old} fails: {outage}")
        machines.apply(trouble for trouble in outage.troubles if trouble.effect is Effect.CUT)
        await trio.sleep(outage.lag_s)
        machines.apply(trouble for trouble in outage.troubles if trouble.effect is not Effect.CUT)
        await trio.sleep(self.fault.size)
        machines.restart(machines.servers_at(self.new))
        async with trio.open_nursery() as nursery:
            if self.random.random() < COMPLICATION_PROBABILITY:
                member = self.random.choice(world.members_at(self.new))
                nursery.start_soon(interrupt, world, member, "fenced", 0.5)
            if self.random.random() < COMPLICATION_PROBABILITY:
                nursery.start_soon(self._promote)  # A second operator acts too.
                await trio.sleep(self.random.uniform(0.0, 0.3))
            await self._promote()
        if outage.is_long:
            await self._expect(
                "W39: the old leader is still running", self._is_stopped, NEWS_TIMEOUT_S
            )
            await self._expect_progress()
        await trio.sleep(self.fault.for_s)

    async def _promote(self) -> None:
        """Repeat the command until it succeeds, and check what it then promises."""
        world = self.world
        async with self._limit(f"W42: the site {self.new} cannot be promoted", COMMAND_TIMEOUT_S):
            while True:
                reachable, pauses = self._reachable(), world.injected["pause"]
                if (status := await world.site_operator.promote()) is not None:
                    break
                if self._old_leaders():  # The command refuses while the sites are in contact.
                    self._machines.apply([Trouble(Effect.CUT, Role.OLD_BROKERS, Role.NEW_BROKERS)])
                await trio.sleep(3 * POLL_INTERVAL_S)
        if "clock jump" not in world.injected:  # The lag may be derived from a timestamp.
            world.site_checks.check_declared_loss(status)
        if epoch_of(world.checks.highest_term) == self._epoch:
            return  # The switch was completed.
        reached = [process for process in self._reachable() if process in reachable]
        self._informed += [
            ns.process for ns in world.name_servers.values() if ns.process in reached
        ]
        for member in world.members_at(self.old):
            if member.process in reached and pauses == world.injected["pause"]:
                world.site_checks.must_have_stopped(member, self._epoch)

    def _reachable(self) -> list[Process]:
        """Return the servers that would respond to the operator."""
        admin, network = self.world.site_operator.admin, self.world.network
        servers = (*self._machines.servers_at(self.old), *self._machines.servers_at(self.new))
        return [
            process
            for server in servers
            if (process := server.process) is not None
            and process.alive
            and not (process.tasks.paused or process.scope.cancel_called)
            and (not isinstance(server, Member) or server.ledger is not None)
            and network.is_listening(
                (server.machine.address, int(server.config.listen.split(":")[1]))
            )
            and server.machine.address not in admin.errors
            and self._are_linked(admin.process.machine, server.machine)
        ]

    def _are_linked(self, first: Machine, second: Machine) -> bool:
        return not self.world.network.is_partitioned(first.address, second.address)

    def _old_leaders(self) -> list[Member]:
        return [member for member in self.world.members_at(self.old) if member.leads]

    def _knows(self, member: Member) -> bool:
        return member.ledger is not None and epoch_of(member.ledger.view.term) > self._epoch

    def _is_stopped(self) -> bool:
        """Check that the old site has no leader that can reach a server which knows better."""
        informed = [process.machine for process in self._informed if process.alive]
        informed += [
            member.machine for member in self.world.members.values() if self._knows(member)
        ]
        return not any(
            self._are_linked(leader.machine, machine)
            for leader in self._old_leaders()
            for machine in informed
        )

    async def _expect_progress(self) -> None:
        """Wait until the clients that reach the new site have sent and received messages."""
        world, recorder = self.world, self.world.recorder
        new_site = [server.machine for server in self._machines.servers_at(self.new)]
        # Each producer may still get a response that was on its way.
        goals = {
            clients: clients.acknowledged + clients.producers + 1
            for clients in world.clients
            if all(self._are_linked(clients.machine, machine) for machine in new_site)
        }
        earlier = set(recorder.acknowledged)

        await self._expect(
            "W40: a client that reaches the promoted site cannot send",
            lambda: all(c.acknowledged >= goal for c, goal in goals.items()),
            SEND_TIMEOUT_S,
        )
        await self._expect(
            "W40: no consumer has received a new message",
            lambda: bool((recorder.acknowledged - earlier) & recorder.received),
            DELIVERY_TIMEOUT_S,
        )

    # ---- the sequels

    async def _return(self) -> None:
        """Bring the old site back with its data, and let it rejoin."""
        world, machines = self.world, self._machines
        world.event_log.add("!", f"the site {self.old} returns")
        machines.reconnect()
        machines.restart(machines.servers_at(self.old))
        await trio.sleep(self.random.choice(REJOIN_DELAYS_S))
        if self._leader not in (None, world.damaged) and not self.is_switching:
            assert self._leader is not None
            world.site_checks.check_log_kept(self._leader, self._epoch)
        world.site_operator.may_rejoin = True

    async def _relapse(self) -> None:
        """Let the new site die while the old one rejoins, and promote the old one."""
        world = self.world
        old_site = [member for member in world.living_members() if member.site == self.old]
        world.site_operator.may_rejoin = False
        if not self.is_switching:
            await self._expect(
                "W39: a member is not superseded", lambda: all(map(self._knows, old_site))
            )
        world.site_operator.may_rejoin = True
        member = self.random.choice(old_site)
        with trio.move_on_after(STEP_TIMEOUT_S):
            await _wait_until(
                lambda: not member.ledger or member.ledger.sites.is_rejoining, STEP_INTERVAL_S
            )
        await trio.sleep(self.random.uniform(0.0, self.random.choice(RELAPSE_DELAYS_S)))
        self.old, self.new = self.new, self.old
        self._machines = SiteMachines(world, self.random, self.old, self.new)
        roles = (Role.OLD_BROKERS, Role.OLD_NAME_SERVER)
        await self._fail_over(Outage(tuple(Trouble(self.random.choice(CRASHES), r) for r in roles)))
        await self._return()

    async def _rebuild(self) -> None:
        """Start the old site empty by mistake while the new one restarts, and then replace it."""
        world, machines, random = self.world, self._machines, self.random
        old_site, name_server = world.members_at(self.old), world.name_servers[self.old]
        world.event_log.add("!", f"the site {self.old} is rebuilt")
        world.injected["rebuilt site"] += 1
        await self._wipe(self.old)
        if random.random() < 0.5:
            machines.strike(name_server, Effect.KILL)
            world.folders.empty(name_server.config.data_dir)
        machines.reconnect()
        # If no name server knows the group, nothing can keep a new one from accepting messages.
        machines.cut(
            (member.machine, other) for member in old_site for other in world.client_machines
        )
        machines.apply([Trouble(random.choice(CRASHES), Role.NEW_BROKERS)])
        machines.apply([Trouble(random.choice(CRASHES), Role.NEW_NAME_SERVER, share=0.3)])
        machines.restart(world.name_servers.values())
        strangers = [world.stranger_in_place_of(member) for member in old_site]
        if (head_start_s := random.choice(HEAD_STARTS_S)) < 0:
            machines.restart(world.members_at(self.new))
            await trio.sleep(-head_start_s)
        for stranger in strangers:
            world.start(stranger)
        await trio.sleep(max(0.0, head_start_s))
        machines.restart(world.members_at(self.new))
        await trio.sleep(random.choice(REJOIN_DELAYS_S))
        await self._expect("W41: a name server refuses the group", self._is_routed, ROUTE_TIMEOUT_S)
        await self._expect_progress()
        await machines.stop(strangers)
        world.checks.strangers.clear()
        machines.reconnect()
        async with self._replacing(self.old):
            await self._expect("W9: the old site is not replaced", world.operator.has_all_voters)
        world.site_operator.may_rejoin = True

    def _is_routed(self) -> bool:
        leader = self.world.leader()
        if leader is None or leader.broker is None:
            return False
        return len(leader.broker.context.registrar.statistics().known_by) == len(
            leader.config.namesrv
        )

    def _can_replace(self, site: str) -> bool:
        return self.world.dead not in self.world.members_at(site) and not self.is_switching

    async def _wipe(self, site: str) -> None:
        self.world.injected["empty"] += 1
        await self._machines.stop(self.world.members_at(site))
        for member in self.world.members_at(site):
            self.world.empty(member)
            self.world.site_checks.emptied(member)

    @asynccontextmanager
    async def _replacing(self, site: str) -> AsyncIterator[None]:
        """Replace a site's members with empty ones, which have `ledger.join` during the block."""
        world, members = self.world, self.world.members_at(site)
        await self._wipe(site)
        await self._expect("W9: there is no leader", lambda: world.operator.leader() is not None)
        originals = [member.config for member in members]
        joining = world.members[world.standbys[0]].config
        for member in members:
            world.operator.replace(member.name)
            ledger = evolve(member.config.ledger, peers=joining.ledger.peers, join=True)
            member.config = evolve(member.config, members=joining.members, ledger=ledger)
        self._machines.restart(members)
        yield
        for member, config in zip(members, originals, strict=True):
            member.config = config

    # ---- time limits

    async def _expect(
        self, failure: str, condition: Callable[[], bool], limit_s: float = COMMAND_TIMEOUT_S
    ) -> None:
        async with self._limit(failure, limit_s):
            await _wait_until(condition)

    @asynccontextmanager
    async def _limit(self, failure: str, limit_s: float) -> AsyncIterator[None]:
        """Fail the run if the block takes longer than this in the healed cluster."""

        async def watch() -> None:
            await self.world.healed.wait()
            await trio.sleep(limit_s)
            members = describe(self.world.members.values())
            self.world.fail(Violation(f"{failure} after {limit_s:g} s: {members}"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            yield
            nursery.cancel_scope.cancel()


async def interrupt(world: World, member: Member, state: str, for_s: float) -> None:
    """Cut a member's power as soon as it is in this state."""

    async def restart() -> None:
        await trio.sleep(for_s)
        await world.restart(member)

    if await reaches(member, state):
        assert member.process is not None
        world.event_log.add("!", f"{member.name} loses power while it is {state}")
        world.injected[f"power cut while {state}"] += 1
        member.process.lose_power()
        world.nursery.start_soon(restart)


async def reaches(member: Member, state: str) -> bool:
    """Wait briefly for a member to be in this state, and return whether it is."""
    with trio.move_on_after(STEP_TIMEOUT_S):
        await _wait_until(
            lambda: bool(member.ledger and member.ledger.sites.state == state), STEP_INTERVAL_S
        )
        return True
    return False


async def _wait_until(condition: Callable[[], bool], interval_s: float = POLL_INTERVAL_S) -> None:
    while not condition():  # noqa: ASYNC110 - the state of other processes
        await trio.sleep(interval_s)
