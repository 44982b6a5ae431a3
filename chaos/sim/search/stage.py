"""The state of one run, which the actions of its story share."""

import re
import shlex
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf

import trio
from attrs import define, field

from chaos.doubles.fault_injection import FaultyFiles
from chaos.sim.nodes.applications.proxy import Proxy
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.host import Machine
from chaos.sim.nodes.members import Member
from chaos.sim.search.cluster import Cluster, Server
from chaos.sim.search.model.history import OPERATOR, Command, Fault, History
from chaos.sim.search.programs import Program, Request, Watcher
from chaos.sim.search.terminal import Accident, run_command
from chaos.sim.search.users import Users
from dledger_py.client import Client

NO_ACCIDENT = Accident()
HANDLER_POLLS = 30
STOPPING_S = 0.1
"""The time between a fatal error and the exit of the process."""


@define(eq=False)
class Stage:
    cluster: Cluster
    history: History
    ending: trio.Event = field(factory=trio.Event)
    """Set after the last step. Faults then end, and handlers become fast and reliable."""
    has_changed: trio.Event = field(factory=trio.Event)
    """Set after a command, so that its effect is observed immediately."""
    programs: dict[str, Program] = field(factory=dict)
    """The newest process on each client machine."""
    watchers: list[Watcher] = field(factory=list)
    """These see the requests of all clients and commands."""
    stops: dict[str, trio.Event] = field(factory=dict)
    """The event that stops each consumer."""
    producers: dict[str, Client] = field(factory=dict)
    proxy: Proxy | None = None
    locks: dict[str, trio.Lock] = field(factory=lambda: defaultdict(trio.Lock))
    """A step holds one while it starts a producer or the proxy, or while it uses a shell."""
    backups: dict[str, tuple[FaultyFiles, float]] = field(factory=dict)
    """Each broker group's latest backup, and its time."""
    emptied_member: Member | None = None
    damaged_members: dict[str, Member] = field(factory=dict)
    """The only member of each broker group whose files may be damaged."""
    injected: set[str] = field(factory=lambda: {"empty", "rebuilt site"})
    """The kinds of fault that explain errors in the servers' logs (see `ServerLogs`)."""
    users: Users = field(factory=Users)
    _hosts: dict[str, str] = field(factory=dict)
    _started: list[Program] = field(factory=list)

    def log(self, source: str, text: str) -> None:
        self.cluster.event_log.add(source, text)

    def host_of(self, name: str) -> str:
        """Return the IP address of a client's machine."""
        return self._hosts.setdefault(name, f"10.0.2.{len(self._hosts) + 1}")

    def new_program(self, name: str) -> Program:
        cluster = self.cluster
        machine = Machine(name, self.host_of(name), cluster.network, cluster.seed)
        machine.boot_count = len(self._started)  # This is the process id.
        self.programs[name] = Program(machine, self.watchers)
        self._started.append(self.programs[name])
        return self.programs[name]

    def cluster_url(self, user: str, program: Program) -> str:
        """Return what a program of this user connects to."""
        addresses = self.cluster.name_server_addresses
        if (credentials := self.users.deploy(user, program.machine)) is None:
            return addresses
        return f"dledger://{user}:{credentials.secret_key}@{addresses.replace(';', ',')}"

    def new_command(self, line: str) -> Command:
        command = Command(words=tuple(shlex.split(line)), began_s=trio.current_time())
        self.history.commands.append(command)
        return command

    async def run(self, command: Command | str, accident: Accident = NO_ACCIDENT) -> Command:
        """Run a `dledger` command on the operator's machine."""
        command = self.new_command(command) if isinstance(command, str) else command
        options = ["-n", self.cluster.name_server_addresses]
        if key_file := self.cluster.access.key_file:
            options += ["--key-file", key_file]
        await run_command(self.new_program(OPERATOR), command, options, accident)
        if command.exit_code == 2 and re.search("Error: (No such|Missing) ", command.warnings):
            raise Violation(f"{command} is not a valid command: {command.warnings}")
        if not (command.is_observation or (command.name == "health" and command.succeeded)):
            output = " ".join(f"{command.warnings} {command.output}".split())
            self.log("op", f"{command} exited with {command.exit_code}: {output}")
        return command

    @contextmanager
    def fault(self, kind: str, servers: list[Server], client: str = "") -> Iterator[Fault]:
        """Record that these servers are disturbed, for all clients or for one."""
        members = [server for server in servers if isinstance(server, Member)]
        brokers = frozenset(m.config.broker_name for m in members if members == servers)
        fault = Fault(kind=kind, brokers=brokers, client=client, began_s=trio.current_time())
        self.history.faults.append(fault)
        self.log("!", f"{kind} starts")
        yield fault
        self.log("!", f"{kind} ends")
        fault.ended_s = trio.current_time()

    @contextmanager
    def recording_stops(self, member: Member, cause: str) -> Iterator[None]:
        """Record a momentary fault whenever the member stops itself during the block."""

        def record() -> None:
            with self.fault(f"stop after {cause}", [member]) as fault:
                fault.began_s -= STOPPING_S

        member.on_fail_stop.append(record)
        try:
            yield
        finally:
            member.on_fail_stop.remove(record)

    def close(self) -> None:
        """Kill all processes."""
        self.cluster.nursery.cancel_scope.cancel()
        for program in self._started:
            program.kill()
        for process in self.cluster.processes(self.cluster.servers("servers")):
            process.die()

    async def wait_for_handler(self, group: str) -> None:
        """Wait for a while until a handler runs in this consumer group. "" means any group."""
        for _ in range(HANDLER_POLLS):
            runs = (run for run in self.history.runs if group in ("", run.consumer.group))
            if any(run.ended_s == inf for run in runs):
                return
            await self.sleep(0.5)

    async def wait_for_request(self, sender: str, for_s: float) -> None:
        """Wait for a while until this client sends a request that is not a mere query."""

        def watch(request: Request) -> None:
            if request.sender == sender:
                waiting.cancel()

        with trio.CancelScope() as waiting:
            self.watchers.append(watch)
            await self.sleep(for_s)
        self.watchers.remove(watch)

    async def sleep(self, for_s: float = inf) -> None:
        """Sleep, but not beyond the start of the ending."""
        with trio.move_on_after(for_s):
            await self.ending.wait()
