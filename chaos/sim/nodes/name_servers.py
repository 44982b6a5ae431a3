"""Starts and stops the name servers of a simulated cluster. Each site has one."""

from collections.abc import Callable

import trio
from attrs import define, field

from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.host import Machine, Process
from chaos.sim.nodes.members import STANDBY_SITE, only_cancelled
from chaos.sim.nodes.scheduling import TASKS
from dledger_py.namesrv.app import NameServer
from dledger_py.namesrv.config import NamesrvConfig
from dledger_py.terms import MAIN_SITE

PORT = 9876
MACHINES = {MAIN_SITE: ("ns", "10.0.1.1"), STANDBY_SITE: ("nsw", "10.0.1.2")}
"""The name and the IP address of the machine of each site's name server."""


@define(eq=False)
class NameServerNode:
    """One name server across all its restarts."""

    machine: Machine
    config: NamesrvConfig
    fail: Callable[[Violation], None]
    is_held_down: bool = False
    """Whether `start` has no effect."""
    _enabled: trio.Event = field(factory=trio.Event)

    @property
    def process(self) -> Process | None:
        """The process, if it is running."""
        process = self.machine.process
        return process if process is not None and process.alive else None

    def start(self) -> None:
        if not self.is_held_down:
            self._enabled.set()

    def kill(self) -> None:
        # If the event is not set, the name server is already down and a task awaits the event.
        if self._enabled.is_set():
            self._enabled = trio.Event()
        if self.process is not None:
            self.process.die()

    async def run(self) -> None:
        """Run one process after each call of `start`."""
        while True:
            await self._enabled.wait()
            if self._enabled.is_set():
                await self._run_process()

    async def _run_process(self) -> None:
        process = self.machine.boot()
        TASKS.set(process.tasks)
        try:
            with process.scope:
                await NameServer(self.config, host=process).run()
        except BaseException as error:
            if only_cancelled(error):
                raise
            if process.alive:
                self.fail(Violation(f"the name server {self.machine.name} crashed: {error!r}"))
        finally:
            process.die()
