"""The network between the clients and the servers of an awkward cluster."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import trio
from attrs import define, field

from chaos.nemesis.network import Link, Network
from dledger_py.broker.context import BrokerContext
from dledger_py.broker.settings.config import BrokerConfig
from tests.awkward.situations import SWITCH, Situation
from tests.polling import wait_until

ROUND_TRIP_S = 0.08
BYTES_PER_S = 1_000_000
"""The slow link has 8 Mbit/s in each direction, and the round trip of an ocean crossing."""

PUMP_START_STEPS = 12
"""Within this many steps of the event loop, a new connection's first data is on the link."""

CLIENTS, SERVERS = "clients", "servers"

FindMembers = Callable[[], Sequence[str] | Awaitable[Sequence[str]]]


@define(eq=False)
class _WatchedLink(Link):
    in_transit: int = 0

    async def wait_arrival(self, sent_at: float, size: int) -> None:
        self.in_transit += 1
        try:
            await super().wait_arrival(sent_at, size)
        finally:
            self.in_transit -= 1


@define(eq=False)
class Links(Network):
    """Provides the slow link to each server, and a load balancer for each broker group."""

    _balancers: dict[str, FindMembers] = field(factory=dict)
    _turns: count = field(factory=count)
    _connecting: set[trio.SocketStream] = field(factory=set)

    def __attrs_post_init__(self) -> None:
        limits = (ROUND_TRIP_S / 2, BYTES_PER_S) if Situation.SLOW_LINK in SWITCH else ()
        self._links[CLIENTS, SERVERS] = _WatchedLink(*limits)
        self._links[SERVERS, CLIENTS] = _WatchedLink(*limits)

    def to(self, address: str) -> str:
        """Return the address at which clients reach the server that listens on `address`."""
        return self.dialled(CLIENTS, SERVERS, address) if Situation.SLOW_LINK in SWITCH else address

    def balancer(self, find_members: FindMembers) -> str:
        """Return an address that passes new connections to `find_members()`, in turn."""
        name = f"127.0.0.1:balancer-{len(self._balancers)}"
        self._balancers[name] = find_members
        return self.dialled(CLIENTS, SERVERS, name)

    def settings(self, config: BrokerConfig, find_followers: FindMembers) -> dict[str, Any]:
        """Return the settings with which a broker group publishes the addresses of these links."""
        settings = {"members": {name: self.to(at) for name, at in config.members.items()}}
        if Situation.FOLLOWER in SWITCH and not config.stable_address:
            settings["stable_address"] = self.balancer(find_followers)
        return settings

    @property
    def is_delivering(self) -> bool:
        """Whether some data is on its way from a client to a server."""
        return bool(self._connecting or self._links[CLIENTS, SERVERS].in_transit)

    async def _forward(
        self, client: trio.SocketStream, dialler: str, owner: str, address: str
    ) -> None:
        self._connecting.add(client)
        try:
            if address in self._balancers:
                members = await wait_until(self._balancers[address], "a member to balance to")
                address = members[next(self._turns) % len(members)]
            await super()._forward(client, dialler, owner, address)
        finally:
            self._connecting.discard(client)

    async def _forward_both_directions(self, client: trio.SocketStream, *others: Any) -> None:
        self._nursery.start_soon(self._finish_connecting, client)
        await super()._forward_both_directions(client, *others)

    async def _finish_connecting(self, client: trio.SocketStream) -> None:
        for _ in range(PUMP_START_STEPS):
            await trio.lowlevel.checkpoint()
        self._connecting.discard(client)


def followers_among(members: Iterable[BrokerContext]) -> list[str]:
    """Return the addresses on which these members listen, without the leader if it is not alone."""
    members = list(members)
    followers = [member for member in members if not member.leadership.leads]
    return [member.config.listen for member in followers or members]


@asynccontextmanager
async def open_links() -> AsyncIterator[Links]:
    """Yield the links. An exception from the block is not wrapped in an exception group."""
    manager = trio.open_nursery()
    nursery = await manager.__aenter__()
    try:
        yield Links(nursery)
    finally:
        nursery.cancel_scope.cancel()
        await manager.__aexit__(None, None, None)
