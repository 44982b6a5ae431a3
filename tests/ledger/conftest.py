"""Fixtures for a group of ledgers in one process, with real actors and loopback sockets."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
from attrs import define, field

from dledger_py.actors import Child, Restart, Supervisor
from dledger_py.cluster.ports import PortReservations
from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.ledger import Ledger
from dledger_py.ledger.machine import Applied, Committed
from dledger_py.ledger.peers.peer_listener import open_listener
from dledger_py.ledger.persistence import snapshotter
from dledger_py.storage import FileSystem
from tests.polling import Changes, WaitTimedOut, wait_until

HEARTBEAT_MS = 40
TIMEOUT_S = 90.0  # A failed election is retried after 10 to 20 s.
"""The time after which a broken build fails. In a working build, an event ends every wait."""


@define(eq=False)
class Recorder:
    """A state machine that records its commands and replies with their count."""

    commands: list[bytes] = field(factory=list)
    positions: list[int] = field(factory=list)
    performed: list[Any] = field(factory=list)

    def apply(self, committed: Committed) -> Applied:
        if bytes(committed.payload) == b"poison":
            raise RuntimeError("no such command")
        self.commands.append(bytes(committed.payload))
        self.positions.append(committed.position)
        return Applied(reply=len(self.commands), effects=(("seen", committed.index),))

    def perform(self, committed: Committed, applied: Applied) -> None:
        self.performed.extend(applied.effects)


@define(eq=False)
class Member:
    """A ledger that is running or has stopped."""

    name: str
    ledger: Ledger
    machine: Recorder
    scope: trio.CancelScope = field(factory=trio.CancelScope)
    ended: trio.Event = field(factory=trio.Event)
    error: BaseException | None = None
    supervisor: Supervisor = field(init=False)

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        self.supervisor = Supervisor(
            f"around {self.name}", (Child("ledger", lambda: self.ledger, restart=Restart.NEVER),)
        )
        try:
            with self.scope:
                await self.supervisor.serve(task_status=task_status)
        except Exception as error:
            self.error = error
        finally:
            self.ended.set()


@define(eq=False)
class Group:
    """A set of members on reserved ports, which can be started, stopped and restarted."""

    nursery: trio.Nursery
    folder: Path
    names: tuple[str, ...]
    settings: dict[str, Any]
    files: Callable[[str], FileSystem | None]
    machine: Callable[[], Recorder] = Recorder
    own_settings: Callable[[str], dict[str, Any]] = lambda name: {}
    peers: dict[str, str] = field(factory=dict)
    members: dict[str, Member] = field(factory=dict)
    _ports: PortReservations = field(factory=PortReservations)
    _sockets: dict[str, socket.socket] = field(factory=dict)
    _changes: Changes = field(factory=Changes)

    def __attrs_post_init__(self) -> None:
        for name in self.names:
            sock = open_listener("127.0.0.1", self._ports.reserve_any())
            self._sockets[name] = sock
            self.peers[name] = f"127.0.0.1:{sock.getsockname()[1]}"

    def make(self, name: str, **settings: Any) -> Member:
        """Create a member without starting it."""
        config = LedgerConfig(
            node=name,
            peers=settings.pop("peers", self.peers),
            data_dir=str(self.folder / name),
            **{
                # The test machine's disk may occasionally hang for half a second, and a leader
                # whose disk hangs steps down. Tests that need to detect a silent member set a short
                # timeout. A broken connection is detected immediately in any case.
                "election_timeout_ms": 10_000,
                "heartbeat_ms": HEARTBEAT_MS,
                **self.settings,
                **self.own_settings(name),
                **settings,
            },
        )
        machine = self.machine()
        ledger = Ledger(
            config,
            machine,
            perform=machine.perform,
            files=self.files(name),
            # The ledger closes the listener, so a restarted member opens a new one.
            listener=None if name in self.members else self._sockets[name],
        )
        ledger.on_role_change(lambda view: self._changes.notify())
        ledger.after_turn(self._changes.notify)
        member = self.members[name] = Member(name, ledger, machine)
        return member

    async def start(self, *names: str, **settings: Any) -> None:
        for name in names or self.names:
            member = self.make(name, **settings)
            await self.nursery.start(member.run)
            if member.error is not None:
                raise member.error

    async def stop(self, name: str) -> None:
        """Stop the member gracefully, so that its log is complete and closed."""
        member = self.members[name]
        member.scope.cancel()
        await member.ended.wait()

    async def wait_until(self, condition: Callable[[], Any]) -> Any:
        """Wait until the condition is true.

        The condition is checked whenever a member changes its role or applies an entry. It is also
        checked at every heartbeat, because no callback reports a new connection or a hello.
        """
        return await wait_until(
            condition, changes=self._changes, timeout_s=TIMEOUT_S, interval_s=HEARTBEAT_MS / 1000
        )

    async def wait_leader(self, *, but: str | None = None) -> Member:
        """Wait for a leader that is ready, and return it."""

        def leader() -> Member | None:
            for member in self.members.values():
                view = member.ledger.view
                alive = not member.ended.is_set() and not member.scope.cancel_called
                if alive and member.name != but and view.role == "leader" and view.ready:
                    return member
            return None

        found = await self.wait_until(leader)
        assert isinstance(found, Member)
        return found

    async def wait_connected(self) -> None:
        """Wait until every member has connected to every other member."""
        running = [member.ledger.parts for member in self.members.values()]
        await self.wait_until(
            lambda: all(
                link.statistics().connected for p in running for link in p.links.by_peer.values()
            )
        )

    async def wait_heard(self) -> None:
        """Wait until every running member has received a hello from all the others."""
        running = [m.ledger for m in self.members.values() if not m.ended.is_set()]
        await self.wait_until(
            lambda: all(ledger.members.all_voters_connected for ledger in running)
        )

    async def wait_applied(self, count: int, *names: str) -> None:
        """Wait until these members (by default, all running) have applied `count` commands."""
        running = [
            self.members[name]
            for name in names or self.names
            if not self.members[name].ended.is_set()
        ]
        await self.wait_until(lambda: all(len(m.machine.commands) >= count for m in running))

    def follower(self) -> Member:
        return next(m for m in self.members.values() if m.ledger.view.role != "leader")

    def close_listener(self, name: str) -> None:
        """Close this member's listener until it is started, so that frames sent to it are lost."""
        self._sockets[name].close()
        self.make(name)  # The new member opens its own listener when it is started.

    def close(self) -> None:
        for sock in self._sockets.values():
            sock.close()
        self._ports.close()


@pytest.fixture
def open_group(tmp_path: Path, instant_syncs: None) -> Callable[..., Any]:
    """Provide `async with open_group(3) as group`, which creates stopped members n0, n1, …."""

    @asynccontextmanager
    async def opened(
        size: int = 3,
        *,
        files: Callable[[str], FileSystem | None] = lambda name: None,
        machine: Callable[[], Recorder] = Recorder,
        own_settings: Callable[[str], dict[str, Any]] = lambda name: {},
        **settings: Any,
    ) -> AsyncIterator[Group]:
        names = tuple(f"n{number}" for number in range(size))
        # Listeners are closed only after all tasks have stopped waiting on them.
        with ExitStack() as at_last:
            async with trio.open_nursery() as nursery:
                group = Group(nursery, tmp_path, names, settings, files, machine, own_settings)
                at_last.callback(group.close)
                try:
                    with trio.fail_after(TIMEOUT_S):
                        yield group
                except (trio.TooSlowError, WaitTimedOut) as error:
                    for member in group.members.values():
                        if member.error is not None:
                            error.add_note(f"{member.name} had ended: {member.error!r}")
                    raise
                finally:
                    for member in group.members.values():
                        member.scope.cancel()

    return opened


@pytest.fixture
def frequent_checks(monkeypatch):
    """Make the snapshotter check the log's growth often."""
    monkeypatch.setattr(snapshotter, "CHECK_INTERVAL_S", 0.005)
