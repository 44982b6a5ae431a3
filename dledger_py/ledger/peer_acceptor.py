"""Accepts peer connections for a process that has members of several groups.

    acceptor = PeerAcceptor(listener, host)
    Ledger(config_a, machine_a, reception=acceptor)
    Ledger(config_b, machine_b, reception=acceptor)
    # then run all three, the acceptor first

The hello names its group, and that group's ledger decides whether to accept it. Each ledger runs a
`GroupAcceptor`, which registers the group while it runs.

Invariants:

- No connection is accepted before every group has registered once. Earlier ones wait in the
  kernel's queue: a group whose data directory takes a while to open would otherwise refuse its
  peers, which would dial again and again.
- Once a group's acceptor has ended, its ledger gets no frame and no event any more, as with a
  listener of its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Never

import trio
from attrs import define, field

from dledger_py.actors import Inbox
from dledger_py.ledger.credentials import PeerCredentials
from dledger_py.ledger.frame_stream import FrameStream
from dledger_py.ledger.peer_frames import Hello
from dledger_py.ledger.peer_listener import PeerListener, Receiver, RequestServer
from dledger_py.runtime.host import Host, Socket

Admit = Callable[[Hello], Receiver | RequestServer | str]
"""Returns what reads the frames after a hello, or the reason to refuse it."""


class PeerAcceptor:
    """Accepts connections for all groups and passes each to the group that its hello names."""

    def __init__(
        self, listener: Socket, host: Host, credentials: PeerCredentials | None = None
    ) -> None:
        """The caller closes `listener`, after everything else has ended."""
        self.listener = listener
        self._awaited: set[str] = set()
        self._all_seen = trio.Event()
        self._open: dict[str, Admit] = {}
        self._closed: set[str] = set()
        self._acceptor = PeerListener(listener, self._admit, host, credentials)

    def expect(self, group: str) -> None:
        """Accept no connections before this group has registered. **Raises** ValueError if the name
        is taken."""
        if group in self._awaited:
            raise ValueError(f"two groups named {group!r} in one process")
        self._awaited.add(group)

    def open(self, group: str, admit: Admit) -> None:
        self._open[group] = admit
        self._closed.discard(group)
        self._awaited.discard(group)
        if not self._awaited:
            self._all_seen.set()

    def close(self, group: str) -> None:
        """Refuse this group's peers, and close its connections."""
        self._open.pop(group, None)
        self._closed.add(group)
        self._acceptor.close_group(group)

    def close_connection(self, group: str, peer: str) -> None:
        """Close the connection of this member of this group, if there is one."""
        self._acceptor.close_connection(group, peer)

    async def run(self, inbox: Inbox[Never]) -> None:
        inbox.ready()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_when_closed, inbox, nursery.cancel_scope)
            await self._all_seen.wait()
            nursery.cancel_scope.cancel()
        await self._acceptor.run(inbox)

    def _admit(self, hello: Hello) -> Receiver | RequestServer | str:
        admit = self._open.get(hello.group)
        if admit is None and hello.group in self._closed:
            return RequestServer(_refuse)
        if admit is None:
            here = ", ".join(sorted(self._open)) or "none"
            return f"{hello.sender!r} looks for group {hello.group!r}; open here: {here}"
        return admit(hello)


@define(eq=False)
class GroupAcceptor:
    """Registers one ledger's group with the shared acceptor while it runs."""

    peer_acceptor: PeerAcceptor
    group: str
    admit: Admit = field(repr=False)

    def close_connection(self, group: str, peer: str) -> None:
        self.peer_acceptor.close_connection(group, peer)

    async def run(self, inbox: Inbox[Never]) -> None:
        self.peer_acceptor.open(self.group, self.admit)
        try:
            inbox.ready()
            await inbox.wait_closed()
        finally:
            self.peer_acceptor.close(self.group)


async def _refuse(hello: Hello, stream: FrameStream) -> None:
    """Close the connection without a reason: the member is stopping, or opens its data directory
    again, and its peers dial again by themselves."""


async def _cancel_when_closed(inbox: Inbox[Never], scope: trio.CancelScope) -> None:
    await inbox.wait_closed()
    scope.cancel()
