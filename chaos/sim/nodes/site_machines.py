"""Applies the troubles of an outage to the machines of both sites, and repairs them."""

from collections.abc import Callable, Iterable, Sequence
from random import Random

import trio
from attrs import define, field

from chaos.sim.nodes.host import Machine
from chaos.sim.nodes.members import Member
from chaos.sim.nodes.name_servers import NameServerNode
from chaos.sim.nodes.site_outages import Effect, Role, Trouble
from chaos.sim.nodes.world import World
from dledger_py.client import ClientError
from dledger_py.client.errors import AccessDenied, MalformedAnswer, ResponseError, TlsFailed
from dledger_py.remoting.wire.codes import ResponseCode

ERRORS: tuple[Callable[[str], ClientError], ...] = (
    lambda address: TlsFailed(address, "its certificate has expired"),
    lambda address: AccessDenied(address, "the user is unknown", "operator"),
    lambda address: MalformedAnswer(address, "it is not JSON"),
    lambda _address: ResponseError(ResponseCode.SYSTEM_ERROR, "an internal error occurred"),
)

Server = Member | NameServerNode


@define(eq=False)
class SiteMachines:
    """The damage of one outage. Healing the cluster does not repair it."""

    world: World
    random: Random
    old: str
    """The site that fails."""
    new: str
    _down: list[Server] = field(factory=list)

    def servers_at(self, site: str) -> list[Server]:
        return [*self.world.members_at(site), self.world.name_servers[site]]

    def apply(self, troubles: Iterable[Trouble]) -> None:
        """Start these troubles, all at the same instant."""
        for trouble in troubles:
            machines = self._machines(trouble.role)
            if trouble.other is not None:
                others = self._machines(trouble.other)
                pairs = [(machine, other) for machine in machines for other in others]
                self.cut(pair for pair in pairs if self.random.random() < trouble.share)
                continue
            for server in (*self.servers_at(self.old), *self.servers_at(self.new)):
                if server.machine in machines and self.random.random() < trouble.share:
                    self.strike(server, trouble.effect)

    def cut(self, pairs: Iterable[tuple[Machine, Machine]]) -> None:
        pairs = [(first, second) for first, second in pairs if first is not second]
        names = " ".join(f"{first.name}|{second.name}" for first, second in pairs)
        self.world.event_log.add("!", f"cut of {names or 'no link'}")
        for first, second in pairs:
            self.world.network.partition(first.address, second.address)

    def strike(self, server: Server, effect: Effect) -> None:
        """Make a server fail with errors, or keep it down until `restart` is called."""
        world, process = self.world, server.process
        world.event_log.add("!", f"{effect} of {server.machine.name}")
        if effect is Effect.ERRORS:
            world.site_operator.admin.errors[server.machine.address] = self.random.choice(ERRORS)
            return
        if process is not None and effect is Effect.POWER_CUT:
            process.lose_power()
        if isinstance(server, NameServerNode):
            server.is_held_down = True
            server.kill()
        else:
            world.held_down.append(server)
            world.nursery.start_soon(self._kill, server)
        self._down.append(server)

    async def stop(self, members: Sequence[Member]) -> None:
        """Kill these members, and wait until they have exited."""
        for member in members:
            self.strike(member, Effect.KILL)
        for member in members:
            await member.ended.wait()

    async def _kill(self, member: Member) -> None:
        # Another fault may have just started a process, which has not booted yet.
        while not member.ended.is_set() and member in self._down:
            if member.process is not None:
                member.process.die()
            await trio.sleep(0.001)

    def restart(self, servers: Iterable[Server]) -> None:
        """Start those of these servers that the outage keeps down."""
        for server in servers:
            while server in self._down:
                self._down.remove(server)
                if isinstance(server, NameServerNode):
                    server.is_held_down = False
                    server.start()
                else:
                    self.world.held_down.remove(server)
                    self.world.nursery.start_soon(self.world.restart, server)

    def reconnect(self) -> None:
        """Repair all links, and end the errors."""
        self.world.network.end_partition()
        self.world.site_operator.admin.errors.clear()

    def _machines(self, role: Role) -> list[Machine]:
        world = self.world
        local = world.clients[1].machine
        return {
            Role.OLD_BROKERS: [member.machine for member in world.members_at(self.old)],
            Role.OLD_NAME_SERVER: [world.name_servers[self.old].machine],
            Role.NEW_BROKERS: [member.machine for member in world.members_at(self.new)],
            Role.NEW_NAME_SERVER: [world.name_servers[self.new].machine],
            Role.OPERATOR: [world.site_operator.admin.process.machine],
            Role.CLIENTS: [machine for machine in world.client_machines if machine is not local],
            Role.LOCAL_CLIENT: [local],
        }[role]
