"""A simulated operator that switches, promotes and rejoins sites with the product's admin client.

The operator looks inside the members only to decide when to act. It outlives the faults, because a
promotion that has started must be completed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from functools import partial

import trio
from attrs import define, field, frozen

from chaos.sim.nodes.clients import Clients
from chaos.sim.nodes.members import FIRST_GROUP, NAME_SERVER_ADDRESS, Member, newest_leader
from dledger_py.admin import Admin
from dledger_py.admin.sites import GroupSites
from dledger_py.client import ClientError
from dledger_py.client.transport.connection import HeaderT, Reply, parse_address
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request
from dledger_py.terms import MAIN_SITE, epoch_of

POLL_INTERVAL_S = 0.3


@frozen
class SimulatedAdmin(Admin):
    """Sends the admin client's requests over the simulated network."""

    clients: Clients = field(kw_only=True)

    async def ask(
        self,
        address: str,
        request: Request[HeaderT],
        body: bytes = b"",
        *,
        accept: Collection[int] = (ResponseCode.SUCCESS,),
        timeout_s: float | None = None,
    ) -> Reply[HeaderT]:
        timeout_s = timeout_s or self.timeout_s
        async with self.clients.dial_address(*parse_address(address), timeout_s) as connection:
            return await connection.call(request, body, timeout_s=timeout_s, accept=accept)


@define(eq=False)
class SiteOperator:
    """Follows the runbook for a standby site during one run."""

    members: dict[str, Member]
    clients: Clients
    target: str = MAIN_SITE
    """The site that was to be promoted in the latest disaster."""
    is_disaster: bool = False
    """Whether the other site is considered lost. It may rejoin only afterwards."""

    @property
    def admin(self) -> Admin:
        return SimulatedAdmin(NAME_SERVER_ADDRESS, clients=self.clients)

    async def run(self) -> None:
        """Repeat promotions until they are complete, and let superseded members rejoin."""
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            fenced = [m for m in self.members.values() if m.ledger and m.ledger.sites.is_fenced]
            if (self.is_disaster or fenced) and not self.is_promoted():
                await self.promote()
            elif not self.is_disaster:
                old = [m.site for m in fenced if m.ledger and m.ledger.sites.is_superseded]
                if old:
                    await self._command("rejoin", self.admin.rejoin_site, old[0])

    def is_promoted(self) -> bool:
        """Check whether the target site has a leader, and no member knows of a later promotion."""
        leader = newest_leader(self.members)
        if leader is None or leader.ledger is None or leader.site != self.target:
            return False
        terms = (member.ledger.view.term for member in self.members.values() if member.ledger)
        return epoch_of(leader.ledger.view.term) == epoch_of(max(terms))

    async def promote(self) -> None:
        promote_site = partial(self.admin.promote_site, accept_data_loss=True)
        await self._command("promote", promote_site, self.target)

    async def switch(self, site: str) -> bool:
        """Request a planned switch, and return whether it is known to have succeeded."""
        return await self._command("switch", self.admin.switch_site, site)

    async def _command(
        self, name: str, command: Callable[[GroupSites, str], Awaitable[object]], site: str
    ) -> bool:
        try:
            (group,) = await self.admin.site_status(broker_name=FIRST_GROUP)
            await command(group, site)
        except ClientError as error:
            self.clients.event_log.add("op", f"site {name} {site} failed: {error}")
            return False
        self.clients.event_log.add("op", f"site {name} {site} succeeded")
        return True
