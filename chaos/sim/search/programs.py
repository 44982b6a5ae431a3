"""Runs the programs of users and operators as processes on the simulated network.

These programs were written for a real machine. `PATCHES` directs the few calls that bypass the
client's environment to the process that the current task belongs to.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar

import trio
from anyio.abc import ByteStream
from attrs import define, evolve, field

from chaos.sim.mutants.mutant import Patch
from chaos.sim.nodes.host import Machine, Process, client_environment
from chaos.sim.nodes.members import only_cancelled
from chaos.sim.nodes.scheduling import TASKS
from chaos.sim.search.model.history import EPOCH_S
from dledger_py.client import deadlines
from dledger_py.client.environment import ClientEnvironment
from dledger_py.client.pop import postponements
from dledger_py.worker import periodic, periodic_schedules

PROGRAM: ContextVar[Program] = ContextVar("PROGRAM")


@define(eq=False)
class Program:
    """One process of a client, with a machine of its own."""

    machine: Machine
    wrap_stream: Callable[[ByteStream, str, int], ByteStream] = lambda stream, _host, _port: stream
    process: Process = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.process = self.machine.boot()

    @property
    def environment(self) -> ClientEnvironment:
        environment = client_environment(self.process)

        async def dial(host: str, port: int) -> ByteStream:
            return self.wrap_stream(await environment.dial(host, port), host, port)

        return evolve(environment, dial=dial)

    async def run(self, main: Callable[[], Awaitable[None]]) -> None:
        """Run `main` until it returns or the process is killed."""

        async def run_as_process() -> None:
            TASKS.set(self.process.tasks)
            PROGRAM.set(self)
            try:
                with self.process.scope:
                    await main()
            except BaseException as error:
                if self.process.alive or only_cancelled(error):
                    raise
            finally:
                self.process.die()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_as_process)

    def kill(self) -> None:
        self.process.die()
        self.process.scope.cancel()


class Clock:
    """Stands in for the `time` module."""

    monotonic = staticmethod(trio.current_time)

    @staticmethod
    def time() -> float:
        return EPOCH_S + trio.current_time()


PATCHES: tuple[Patch, ...] = tuple(
    (module, "time", Clock) for module in (deadlines, postponements, periodic, periodic_schedules)
)
