"""The connections to the other members, as members come and go.

There is a link to every member of the current configuration whose address is known, and to each
non-member that has connected here and said where it listens: a leader that this member's log does
not know yet, or a member that was removed. The link to a non-member ends with its connection.

Invariants: the set of links changes at once, and frames for other peers are dropped; the links'
tasks start and stop a little later.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import Child, DynamicSupervisor, StartChild, StopChild, SupervisedTask
from dledger_py.ledger.config import LedgerConfig, split_address
from dledger_py.ledger.credentials import PeerCredentials
from dledger_py.ledger.peer_link import PeerLink
from dledger_py.runtime.host import Host

log = structlog.get_logger()

NON_MEMBERS_MAX: Final = 16
"""Groups change one member at a time; further non-members get no answer."""

RESTARTS_MAX: Final = 10
"""Links that crash more often than this in a minute have a bug."""


@define(eq=False)
class Links(SupervisedTask):
    """Starts and stops links as their set changes. The set may be used before the task runs."""

    config: LedgerConfig
    hello_to: Callable[[str], bytes]
    on_lost: Callable[[str], None]
    on_refused: Callable[[str, str], None]
    host: Host
    credentials: PeerCredentials | None
    supervisor: Child[Any] = field(
        init=False,
        factory=lambda: Child(
            "links", lambda: DynamicSupervisor("links", max_restarts=RESTARTS_MAX)
        ),
    )
    """Runs the links. It must start before this task."""
    _links: dict[str, PeerLink] = field(factory=dict, init=False)
    _addresses: dict[str, tuple[str, ...]] = field(factory=dict, init=False)
    _non_members: dict[str, tuple[str, ...]] = field(factory=dict, init=False)
    _members: dict[str, tuple[str, ...]] = field(factory=dict, init=False)
    _news: trio.Event = field(factory=trio.Event, init=False)

    def get(self, peer: str) -> PeerLink | None:
        return self._links.get(peer)

    def all(self) -> Iterable[PeerLink]:
        return self._links.values()

    def set_members(self, addresses: Mapping[str, tuple[str, ...]]) -> None:
        """Set the other members and their addresses. Former members stay as non-members, so that
        their last requests are answered."""
        for name in [each for each in self._members if each not in addresses]:
            self._non_members[name] = self._members[name]
        self._members = dict(addresses)
        for name in addresses:
            self._non_members.pop(name, None)
        self._choose()

    def add_non_member(self, peer: str, address: str) -> None:
        """A peer that is no member has connected, and listens at this address."""
        if peer in self._members:
            return
        if len(self._non_members) >= NON_MEMBERS_MAX:
            log.warning("peer.not_answered", peer=peer, reason="too many non-members")
            return
        self._non_members[peer] = (address,)
        self._choose()

    def remove_non_member(self, peer: str) -> None:
        """The connection of a peer broke; a non-member's link ends with it."""
        if self._non_members.pop(peer, None) is not None:
            self._choose()

    def _choose(self) -> None:
        wanted = self._non_members | self._members
        for peer in [each for each in self._links if not self._is_kept(each, wanted)]:
            del self._links[peer], self._addresses[peer]
        for peer, addresses in wanted.items():
            if self._addresses.get(peer) == addresses:
                continue
            try:
                places = tuple(split_address(address, of=peer) for address in addresses)
            except ValueError as error:
                log.warning("peer.not_answered", peer=peer, reason=str(error))
                continue
            if peer in self._links:
                self._links[peer].use(places)
            else:
                self._links[peer] = self._link_to(peer, places)
            self._addresses[peer] = addresses
        self._news.set()

    def _is_kept(self, peer: str, wanted: Mapping[str, tuple[str, ...]]) -> bool:
        """Whether the link to this peer goes on: if all its addresses are still valid and come
        first."""
        before = self._addresses[peer]
        return before == wanted.get(peer, ())[: len(before)]

    def _link_to(self, peer: str, addresses: tuple[tuple[str, int], ...]) -> PeerLink:
        config = self.config
        return PeerLink(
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
        )

    async def work(self) -> None:
        running: dict[str, PeerLink] = {}
        while True:
            self._news = trio.Event()
            wanted = dict(self._links)
            for peer in [each for each, link in running.items() if wanted.get(each) is not link]:
                del running[peer]
                await self.supervisor.ref.ask(StopChild(_name(peer)))
            for peer, link in wanted.items():
                if peer not in running:
                    running[peer] = link
                    await self.supervisor.ref.ask(StartChild(_child(peer, link)))
            await self._news.wait()


def _name(peer: str) -> str:
    return f"link to {peer}"


def _child(peer: str, link: PeerLink) -> Child[Any]:
    return Child(_name(peer), lambda: link)
