"""A simulated operator that switches, promotes and rejoins sites with the product's admin client.

The operator looks inside the members only to decide when to act. It outlives the faults, because a
promotion that has started must be completed.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial

import trio
from attrs import define, field, frozen

from chaos.sim.nodes.event_log import EventLog
from chaos.sim.nodes.host import Process, client_environment
from chaos.sim.nodes.members import FIRST_GROUP, Member, newest_leader
from chaos.sim.nodes.scheduling import TASKS
from dledger_py.admin import Admin
from dledger_py.admin.sites.sites import GroupSites
from dledger_py.client import ClientError
from dledger_py.client.credentials import Credentials
from dledger_py.client.transport.addresses import parse_address
from dledger_py.client.transport.connection import Reply, open_connection
from dledger_py.remoting.commands.sites import SiteStatus
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Header, Request
from dledger_py.terms import MAIN_SITE, epoch_of

POLL_INTERVAL_S = 0.3


@frozen
class SimulatedAdmin(Admin):
    """Sends the admin client's requests from a machine of the simulated network."""

    process: Process = field(kw_only=True)
    credentials: Credentials | None = field(kw_only=True)
    errors: dict[str, Callable[[str], ClientError]] = field(kw_only=True, factory=dict)
    """The error with which each request to a machine fails, by IP address."""

    async def _ask[HeaderT: Header | None](
        self,
        address: str,
        request: Request[HeaderT],
        body: bytes = b"",
        *,
        accept: Collection[int] = (ResponseCode.SUCCESS,),
        timeout_s: float | None = None,
    ) -> Reply[HeaderT]:
        TASKS.set(self.process.tasks)
        timeout_s, dial = timeout_s or self.timeout_s, client_environment(self.process).dial
        host, port = parse_address(address)
        async with open_connection(
            host, port, connect_timeout_s=timeout_s, dial=dial, credentials=self.credentials
        ) as connection:
            if host in self.errors:
                raise self.errors[host](address)
            return await connection.call(request, body, timeout_s=timeout_s, accept=accept)


@define(eq=False)
class SiteOperator:
    """Follows the runbook for a standby site during one run."""

    members: Mapping[str, Member]
    admin: SimulatedAdmin
    event_log: EventLog
    target: str = MAIN_SITE
    """The site that was to be promoted in the latest disaster."""
    may_rejoin: bool = True
    """False from the start of a disaster until the old site has returned."""

    async def run(self) -> None:
        """Promote again if the group stays without a leader, and let superseded members rejoin."""
        while True:
            await trio.sleep(POLL_INTERVAL_S)
            fenced = [m for m in self.members.values() if m.ledger and m.ledger.sites.is_fenced]
            old = [m.site for m in fenced if m.ledger and m.ledger.sites.is_superseded]
            if fenced and not self.is_promoted():
                await self.promote()
            elif old and self.may_rejoin:
                await self._command("rejoin", self.admin.rejoin_site, old[0])

    def is_promoted(self) -> bool:
        """Check whether the target site has a leader, and no member knows of a later promotion."""
        leader = newest_leader(self.members)
        if leader is None or leader.ledger is None or leader.site != self.target:
            return False
        terms = (member.ledger.view.term for member in self.members.values() if member.ledger)
        return epoch_of(leader.ledger.view.term) == epoch_of(max(terms))

    async def promote(self) -> SiteStatus | None:
        """Promote the target site. Return what the command reports, or None if it fails."""
        promote_site = partial(self.admin.promote_site, accept_data_loss=True, force=True)
        return await self._command("promote", promote_site, self.target)

    async def switch(self, site: str) -> bool:
        """Request a planned switch, and return whether it is known to have succeeded."""
        return await self._command("switch", self.admin.switch_site, site) is not None

    async def standbys(self) -> set[str]:
        """Return the members that `site status` reports as `standby`."""
        try:
            (group,) = await self.admin.site_status(broker_name=FIRST_GROUP)
        except ClientError:
            return set()
        return {node for node, status in group.statuses.items() if status.state == "standby"}

    async def _command[ResultT](
        self, name: str, command: Callable[[GroupSites, str], Awaitable[ResultT]], site: str
    ) -> ResultT | None:
        try:
            (group,) = await self.admin.site_status(broker_name=FIRST_GROUP)
            result = await command(group, site)
        except ClientError as error:
            self.event_log.add("op", f"site {name} {site} failed: {error}")
            return None
        self.event_log.add("op", f"site {name} {site} succeeded")
        return result
