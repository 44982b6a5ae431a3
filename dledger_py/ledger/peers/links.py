"""Maintains the set of outgoing connections as members are added and removed.

There is one link to each current member with a known address. There is also a link to each
non-member that has connected and reported its address. A non-member may be a removed member, or a
new leader that this member's log does not list yet. The link to a non-member is removed when the
connection from that peer closes.

Invariants:
- The set of links is updated immediately, and frames for peers without a link are dropped. The
  links' tasks are started and stopped shortly afterwards.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import structlog
from attrs import define, field

from dledger_py.actors import Child, ChildSet, DynamicSupervisor
from dledger_py.ledger.config import LedgerConfig, split_address
from dledger_py.ledger.peers.credentials import PeerCredentials
from dledger_py.ledger.peers.member_proof import MemberProof
from dledger_py.ledger.peers.peer_link import PeerLink
from dledger_py.runtime.host import Host

log = structlog.get_logger()

NON_MEMBERS_MAX: Final = 16
"""The maximum number of links to non-members. Further non-members receive no responses.

The limit can be small, because a group adds or removes only one member at a time.
"""

RESTARTS_MAX: Final = 10
"""The maximum number of link restarts per minute. More frequent crashes indicate a bug."""


@define(eq=False)
class Links:
    """The set of peer links, which can be used before its supervisor is running."""

    config: LedgerConfig
    hello_to: Callable[[str], bytes]
    on_lost: Callable[[str], None]
    on_refused: Callable[[str, str], None]
    host: Host
    credentials: PeerCredentials | None
    proof: MemberProof
    by_peer: dict[str, PeerLink] = field(factory=dict, init=False)
    _addresses: dict[str, tuple[str, ...]] = field(factory=dict, init=False)
    _non_members: dict[str, tuple[str, ...]] = field(factory=dict, init=False)
    _members: dict[str, tuple[str, ...]] = field(factory=dict, init=False)
    _children: ChildSet = field(factory=ChildSet, init=False)

    def supervisor(self) -> DynamicSupervisor:
        """Create the supervisor that runs the links."""
        return DynamicSupervisor("links", self._children, max_restarts=RESTARTS_MAX)

    def set_members(self, addresses: Mapping[str, tuple[str, ...]]) -> None:
        """Set the other members and their addresses.

        Removed members are kept as non-members, so that their last requests still receive
        responses.
        """
        for name in [member for member in self._members if member not in addresses]:
            self._non_members[name] = self._members[name]
        self._members = dict(addresses)
        for name in addresses:
            self._non_members.pop(name, None)
        self._update_links()

    def add_non_member(self, peer: str, address: str) -> None:
        """Add a link to a non-member that has connected and listens at `address`."""
        if peer in self._members:
            return
        if len(self._non_members) >= NON_MEMBERS_MAX:
            log.warning("peer.not_answered", peer=peer, reason="too many non-members")
            return
        self._non_members[peer] = (address,)
        self._update_links()

    def remove_non_member(self, peer: str) -> bool:
        """Remove the link to a disconnected `peer` unless it is a member. Return True if it did."""
        if self._non_members.pop(peer, None) is None:
            return False
        self._update_links()
        return True

    def _update_links(self) -> None:
        peer_addresses = self._non_members | self._members
        for peer in [
            name for name in self.by_peer if not self._can_keep_link(name, peer_addresses)
        ]:
            del self.by_peer[peer], self._addresses[peer]
            self._children.remove(f"link to {peer}")
        for peer, addresses in peer_addresses.items():
            if self._addresses.get(peer) == addresses:
                continue
            try:
                endpoints = tuple(split_address(address, owner=peer) for address in addresses)
            except ValueError as error:
                log.warning("peer.not_answered", peer=peer, reason=str(error))
                continue
            if peer in self.by_peer:
                self.by_peer[peer].use(endpoints)
            else:
                self._add_link(peer, endpoints)
            self._addresses[peer] = addresses

    def _can_keep_link(self, peer: str, peer_addresses: Mapping[str, tuple[str, ...]]) -> bool:
        """Check whether the link to `peer` can be kept.

        A link can be kept if its current list of addresses is a prefix of the new list.
        """
        current_addresses = self._addresses[peer]
        return current_addresses == peer_addresses.get(peer, ())[: len(current_addresses)]

    def _add_link(self, peer: str, addresses: tuple[tuple[str, int], ...]) -> None:
        config = self.config
        link = self.by_peer[peer] = PeerLink(
            peer,
            addresses,
            partial(self.hello_to, peer),
            buffer_max_bytes=config.send_buffer_max_bytes,
            connect_timeout_s=config.connect_timeout_ms / 1000,
            redial_max_s=config.redial_max_ms / 1000,
            on_lost=self.on_lost,
            on_refused=self.on_refused,
            host=self.host,
            credentials=self.credentials,
            proof=self.proof,
        )
        self._children.add(Child(f"link to {peer}", lambda: link))
