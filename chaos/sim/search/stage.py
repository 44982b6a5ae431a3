"""The state of one run, which the actions of its story share."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf

import trio
from attrs import define, field

from chaos.sim.nodes.host import Machine
from chaos.sim.search.cluster import Cluster
from chaos.sim.search.model.history import Command, Fault, History
from chaos.sim.search.programs import Program
from chaos.sim.search.terminal import Accident, run_command

OPERATOR = "operator"
NO_ACCIDENT = Accident()


@define(eq=False)
class Stage:
    cluster: Cluster
    history: History = field(factory=History)
    ending: trio.Event = field(factory=trio.Event)
    """Set after the last step. Faults then end, and handlers become fast and reliable."""
    programs: dict[str, Program] = field(factory=dict)
    """The newest process on each client machine."""
    # object: each action knows the type of what it keeps.
    kept: dict[str, object] = field(factory=dict)
    """What one step leaves for a later one, such as a backup or a connected producer."""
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
        self.programs[name] = Program(machine)
        self._started.append(self.programs[name])
        return self.programs[name]

    def new_command(self, line: str) -> Command:
        self.history.commands.append(
            command := Command(words=tuple(shlex.split(line)), began_s=trio.current_time())
        )
        return command

    async def run(self, command: Command | str, accident: Accident = NO_ACCIDENT) -> Command:
        """Run a `dledger` command on the operator's machine."""
        command = self.new_command(command) if isinstance(command, str) else command
        name_servers = self.cluster.name_server_addresses
        await run_command(self.new_program(OPERATOR), command, name_servers, accident)
        output = "".join(command.output.split())
        text = f"{command} exited with {command.exit_code}: {command.warnings.strip()} {output}"
        if command.name != "topicRoute":
            self.log("op", text)
        return command

    @contextmanager
    def fault(self, kind: str) -> Iterator[Fault]:
        self.history.faults.append(fault := Fault(kind=kind, began_s=trio.current_time()))
        self.log("!", f"{kind} starts")
        yield fault
        self.log("!", f"{kind} ends")
        fault.ended_s = trio.current_time()

    def close(self) -> None:
        """Kill all processes."""
        self.cluster.nursery.cancel_scope.cancel()
        for program in self._started:
            program.kill()
        for process in self.cluster.processes(self.cluster.servers("servers")):
            process.die()

    async def sleep(self, for_s: float = inf) -> None:
        """Sleep, but not beyond the start of the ending."""
        with trio.move_on_after(for_s):
            await self.ending.wait()
