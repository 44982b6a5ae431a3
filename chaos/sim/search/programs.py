"""Runs the programs of users and operators as processes on the simulated network.

These programs were written for a real machine. `patches` directs the few calls that bypass the
client's environment to the process that the current task belongs to.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from itertools import count
from typing import Any

import trio
from anyio.abc import ByteStream
from attrs import define, evolve, field, frozen

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.host import Machine, Process, client_environment
from chaos.sim.nodes.members import only_cancelled
from chaos.sim.nodes.scheduling import TASKS
from chaos.sim.search.model.history import EPOCH_S
from dledger_py.broker.clients import remote_connections
from dledger_py.client import deadlines
from dledger_py.client.environment import ClientEnvironment
from dledger_py.client.pop import postponements, suspects
from dledger_py.client.transport.other_protocols import HTTP2_GREETING
from dledger_py.remoting.commands.versions import UNKNOWN_VERSION
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.frame import Frame, Framer
from dledger_py.worker import periodic, periodic_schedules

PROGRAM: ContextVar[Program] = ContextVar("PROGRAM")

_QUERIES = frozenset(
    code
    for code in RequestCode
    if code.name.startswith(("GET_", "QUERY_", "VIEW_", "LIST_", "SEARCH_", "PULL_"))
)


def _is_query(frame: Frame) -> bool:
    return frame.code in _QUERIES or frame.fields.get("ledgerVersion") == str(UNKNOWN_VERSION)


@frozen(kw_only=True)
class Request:
    """A request that is not a mere query."""

    sender: str
    address: tuple[str, int]
    code: int
    content: bytes


Watcher = Callable[[Request], None]


@define(eq=False)
class Program:
    """One process of a client, with a machine of its own."""

    machine: Machine
    watchers: list[Watcher]
    """These are called after the process has sent a request."""
    holds_back: Callable[[Request], bool] = lambda _request: False
    process: Process = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.process = self.machine.boot()

    @property
    def environment(self) -> ClientEnvironment:
        environment = client_environment(self.process)

        async def dial(host: str, port: int) -> ByteStream:
            return _WatchedStream(self, await environment.dial(host, port), (host, port))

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


@define(eq=False)
class _WatchedStream(ByteStream):
    program: Program
    stream: ByteStream
    address: tuple[str, int]
    _framer: Framer = field(factory=Framer)

    # Any: AnyIO's typed attributes.
    @property
    def extra_attributes(self) -> Any:
        return self.stream.extra_attributes

    async def receive(self, max_bytes: int = 65536) -> bytes:
        return await self.stream.receive(max_bytes)

    async def send(self, item: bytes) -> None:
        frames = () if item == HTTP2_GREETING else self._framer.feed(item)
        codes = [frame.code for frame in frames if not _is_query(frame)]
        if not codes:
            return await self.stream.send(item)
        sender = self.program.machine.name
        request = Request(sender=sender, address=self.address, code=codes[0], content=bytes(item))
        if not self.program.holds_back(request):
            await self.stream.send(item)
            for watcher in self.program.watchers:
                watcher(request)

    async def send_eof(self) -> None:
        await self.stream.send_eof()

    async def aclose(self) -> None:
        await self.stream.aclose()


class Clock:
    """Stands in for the `time` module."""

    monotonic = staticmethod(trio.current_time)

    @staticmethod
    def time() -> float:
        return EPOCH_S + trio.current_time()


class _ProcessLocal:
    """Stands in for a global object, of which each simulated process needs its own."""

    def __init__(self, factory: Callable[[], object]) -> None:
        vars(self)["_objects"] = defaultdict(factory)

    # Any: an attribute of that object.
    def __getattr__(self, name: str) -> Any:
        return getattr(self._objects[TASKS.get()], name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._objects[TASKS.get()], name, value)


def patches() -> tuple[Patch, ...]:
    """Return the patches for a run, with which it shares no state with earlier runs."""
    clock_users = (deadlines, postponements, periodic, periodic_schedules)
    return (
        *((module, "time", Clock) for module in clock_users),
        (postponements, "_spacing", _ProcessLocal(postponements._Spacing)),
        (suspects, "_process", _ProcessLocal(suspects._Process)),
        (remote_connections, "_IDS", count(-1, -1)),
    )
