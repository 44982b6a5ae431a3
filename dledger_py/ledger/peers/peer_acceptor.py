"""Lets the ledgers of several groups in one process share a peer port.

    acceptor = PeerAcceptor(listener, host)
    Ledger(config_a, machine_a, peer_acceptor=acceptor)
    Ledger(config_b, machine_b, peer_acceptor=acceptor)
    # Run all three, starting with the acceptor.

Each hello specifies a group, and that group's ledger decides whether to accept the connection. Each
ledger runs a `GroupAcceptor`, which keeps its group registered while the ledger is running.

Invariants:
- Connections are accepted only after every group has registered. Earlier connections wait in the
  kernel's listen queue. Otherwise a group that is slow to open its data directory would reject its
  peers, and they would reconnect repeatedly.
- After a `GroupAcceptor` has stopped, its ledger receives no further frames or events. A ledger
  with its own listener behaves in the same way.
"""

from collections.abc import Callable
from typing import Never

import trio
from attrs import define, field

from dledger_py.actors import Inbox
from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.ledger.peers.frame_stream import FrameStream
from dledger_py.ledger.peers.member_proof import MemberProof
from dledger_py.ledger.peers.peer_frames import Hello
from dledger_py.ledger.peers.peer_listener import PeerListener, Receiver, RequestServer
from dledger_py.runtime.host import Host, Socket

Admit = Callable[[Hello], Receiver | RequestServer | str]
"""A function that returns the handler for the frames after a hello, or the reason to reject it."""


class PeerAcceptor:
    """Accepts the connections for all groups, and routes each to the group named in its hello."""

    def __init__(
        self, listener: Socket, host: Host, credentials: PeerCredentials | None = None
    ) -> None:
        """Create an acceptor. The caller must close `listener` after all ledgers have stopped."""
        self.listener = listener
        self._expected_groups: set[str] = set()
        self._all_registered = trio.Event()
        self._admit_by_group: dict[str, Admit] = {}
        self._closed_groups: set[str] = set()
        self._proofs: dict[str, MemberProof] = {}
        self._acceptor = PeerListener(listener, self._admit, host, credentials, self._proofs)

    def expect(self, group: str, proof: MemberProof | None = None) -> None:
        """Delay accepting connections until `group` has registered, and apply `proof` to its peers.

        **Raises** ValueError if a group with this name is already expected.
        """
        if group in self._expected_groups:
            raise ValueError(f"this process already has a group named {group!r}")
        self._expected_groups.add(group)
        if proof is not None:
            self._proofs[group] = proof

    def open(self, group: str, admit: Admit) -> None:
        self._admit_by_group[group] = admit
        self._closed_groups.discard(group)
        self._expected_groups.discard(group)
        if not self._expected_groups:
            self._all_registered.set()

    def close(self, group: str) -> None:
        """Close the connections of `group`, and reject its peers from now on."""
        self._admit_by_group.pop(group, None)
        self._closed_groups.add(group)
        self._acceptor.close_group(group)

    def close_connection(self, group: str, peer: str) -> None:
        """Close the connection from `peer` in `group`, if there is one."""
        self._acceptor.close_connection(group, peer)

    async def run(self, inbox: Inbox[Never]) -> None:
        inbox.ready()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(inbox.cancel_when_closed, nursery.cancel_scope)
            await self._all_registered.wait()
            nursery.cancel_scope.cancel()
        await self._acceptor.run(inbox)

    def _admit(self, hello: Hello) -> Receiver | RequestServer | str:
        admit = self._admit_by_group.get(hello.group)
        if admit is None and hello.group in self._closed_groups:
            return RequestServer(_refuse)
        if admit is None:
            open_groups = ", ".join(sorted(self._admit_by_group)) or "none"
            return (
                f"{hello.sender!r} requested group {hello.group!r}, which is not open in this "
                f"process (open groups: {open_groups})"
            )
        return admit(hello)


@define(eq=False)
class GroupAcceptor:
    """Keeps one ledger's group registered with the shared acceptor while the ledger runs."""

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
    """Close the connection without giving a reason.

    The member is stopping or is reopening its data directory, and its peers reconnect
    automatically.
    """
