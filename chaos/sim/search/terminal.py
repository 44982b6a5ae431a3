"""Runs the real `dledger` command inside the simulation, and records what its operator sees.

A command is synchronous code that calls `trio.run`. greenback lets it wait for the simulation's
event loop instead. Commands can overlap, so each has its own output and its own click contexts.
"""

import io
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any

import click.globals
import greenback
import outcome
import trio
from attrs import define, field, frozen

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.event_log import Violation
from chaos.sim.search.model.history import Command
from chaos.sim.search.programs import PROGRAM, Clock, Program, Request
from dledger_py import client
from dledger_py.admin.requests import addresses, requester
from dledger_py.cli.access import secrets
from dledger_py.cli.admin import resize
from dledger_py.cli.main import main
from dledger_py.cli.options import timestamps
from dledger_py.cli.terminal import progress
from dledger_py.client.errors import ClientClosed, ResponseError
from dledger_py.client.transport.connection import Connection, open_connection


@frozen(kw_only=True)
class Accident:
    """What happens to a command. Each number counts its requests that are not mere queries."""

    kill_at: int = 0
    """The command is killed when it has sent this request."""
    ctrl_c_at: int = 0
    late_at: int = 0
    """This request is held back, and passed to `deliver_late`."""
    deliver_late: Callable[[Request], None] = lambda _request: None


@define(eq=False)
class _Terminal:
    program: Program
    accident: Accident
    stdout: io.StringIO = field(factory=io.StringIO)
    stderr: io.StringIO = field(factory=io.StringIO)
    click_state: dict[str, Any] = field(factory=dict)
    event_loop: trio.Nursery = field(init=False)
    idle_connections: dict[tuple[str, int], list[Connection]] = field(init=False)
    requests: int = 0

    def holds_back(self, request: Request) -> bool:
        self.requests += 1
        if is_late := self.requests == self.accident.late_at:
            self.accident.deliver_late(request)
        return is_late

    def interrupt(self, _request: Request) -> None:
        if 0 < self.accident.kill_at <= self.requests:
            self.program.kill()
        elif self.requests == self.accident.ctrl_c_at:
            self.event_loop.cancel_scope.cancel()


_TERMINAL: ContextVar[_Terminal] = ContextVar("_TERMINAL")


async def run_command(
    program: Program, command: Command, options: list[str], accident: Accident
) -> None:
    """Run a command with `--json` and these options, and fill in its result."""
    terminal = _Terminal(program, accident)
    program.holds_back = terminal.holds_back
    program.watchers = [*program.watchers, terminal.interrupt]

    exit_code = None

    async def run() -> None:
        nonlocal exit_code
        _TERMINAL.set(terminal)
        exit_code = await greenback.with_portal_run_sync(
            _main, [*command.words, "--json", *options]
        )

    try:
        await program.run(run)
    except Exception as error:
        raise Violation(f"{command} ended with a traceback: {error!r}") from error
    finally:
        command.exit_code, command.ended_s = exit_code, trio.current_time()
        command.output, command.warnings = terminal.stdout.getvalue(), terminal.stderr.getvalue()


def _main(arguments: list[str]) -> int:
    try:
        main(arguments)
    except SystemExit as stop:
        return int(stop.code or 0)
    raise AssertionError("a command always exits")


def _run_event_loop[T](function: Callable[..., Awaitable[T]], *arguments: object) -> T:
    async def run() -> T:
        terminal = _TERMINAL.get()
        terminal.idle_connections = defaultdict(list)
        async with trio.open_nursery() as terminal.event_loop:
            result = await outcome.acapture(function, *arguments)
            is_interrupted = terminal.event_loop.cancel_scope.cancel_called
            terminal.event_loop.cancel_scope.cancel()
        if is_interrupted:
            raise KeyboardInterrupt
        return result.unwrap()

    return greenback.await_(run())


class _Stream:
    """Stands in for a standard stream, which is not a terminal."""

    def __init__(self, name: str) -> None:
        self._name, self._original = name, getattr(sys, name)

    def __getattr__(self, attribute: str) -> Any:
        terminal = _TERMINAL.get(None)
        return getattr(getattr(terminal, self._name) if terminal else self._original, attribute)


class _ClickState:
    """Stands in for the thread-local object that has click's stack of contexts."""

    @property
    def __dict__(self) -> dict[str, Any]:  # type: ignore[override]
        return _TERMINAL.get().click_state

    @property
    def stack(self) -> Any:
        return self.__dict__.get("stack", [])


@asynccontextmanager
async def _open_connection(host: str, port: int, **options: Any) -> AsyncIterator[Connection]:
    """Reuse a connection that has got its response, because opening one is expensive."""

    async def keep_open(task_status: trio.TaskStatus[Connection]) -> None:
        dial = PROGRAM.get().environment.dial
        async with open_connection(host, port, dial=dial, **options) as connection:
            task_status.started(connection)
            await trio.sleep_forever()

    terminal = _TERMINAL.get()
    idle = terminal.idle_connections[host, port]
    idle[:] = (connection for connection in idle if not connection.closed)
    connection = idle.pop() if idle else await terminal.event_loop.start(keep_open)
    try:
        yield connection
    except ResponseError:
        idle.append(connection)
        raise
    except BaseException:
        connection.end(ClientClosed)
        raise
    idle.append(connection)


class _Secrets:
    """Stands in for the standard library's `secrets` module."""

    @staticmethod
    def token_hex(size_bytes: int) -> str:
        return PROGRAM.get().process.random.randbytes(size_bytes).hex()


async def _resolve(host: str) -> list[str]:
    return [host]


def patches() -> tuple[Patch, ...]:
    """Return the patches for a run. They must be applied inside its event loop."""
    connect = client.connect
    return (
        (trio, "run", _run_event_loop),
        (sys, "stdin", io.StringIO()),
        (sys, "stdout", _Stream("stdout")),
        (sys, "stderr", _Stream("stderr")),
        (click.globals, "_local", _ClickState()),
        (requester, "open_connection", _open_connection),
        (
            client,
            "connect",
            lambda *a, **k: connect(*a, environment=PROGRAM.get().environment, **k),
        ),
        (secrets, "secrets", _Secrets),
        (addresses, "_resolve", _resolve),
        (resize, "_treat_sigterm_as_ctrl_c", lambda: None),
        *((module, "time", Clock) for module in (resize, timestamps, progress)),
    )
