"""The methods of `Admin` that show, switch and promote the sites of broker groups.

They need only one name server and the members of one site, and never wait long for the other site.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import anyio
from attrs import frozen

from dledger_py.admin.addresses import expand_names
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requester import Requester, decode_response, map_concurrently
from dledger_py.client.errors import AUTH_ERRORS, ClientError, Indefinite, Refused, Unreachable
from dledger_py.remoting.commands.routes import ClusterInfo
from dledger_py.remoting.commands.routing import GetClusterInfo
from dledger_py.remoting.commands.sites import (
    GetSiteStatus,
    PromoteSite,
    RejoinSite,
    SiteMember,
    SiteStatus,
    StandbyLag,
    SwitchSite,
)
from dledger_py.remoting.wire.schema import Request
from dledger_py.terms import epoch_of

PROBE_TIMEOUT_S: Final = 1.5
"""How long to wait for a server that may be at a lost site. A promotion waits for a few of them."""

MOVE_TIMEOUT_S: Final = 30.0
"""How long a broker may take to switch or promote, and how long the new leader may then take."""

POLL_INTERVAL_S: Final = 0.1


@frozen(kw_only=True)
class GroupSites:
    """The members of one broker group at both sites."""

    broker_name: str
    """The name of the broker group."""
    members: tuple[SiteMember, ...]
    """The members according to the most recent log, or empty if no member responded."""
    statuses: Mapping[str, SiteStatus]
    """The status of each member that responded, by name."""

    @property
    def leader(self) -> SiteStatus | None:
        """The status of the leader with the highest term, or None if no leader responded."""
        leaders = (status for status in self.statuses.values() if status.leads)
        return max(leaders, key=lambda status: status.term, default=None)

    @property
    def best_standby(self) -> SiteStatus | None:
        """The status of the standby member that lags least, or None if none responded."""
        standbys = (s for s in self.statuses.values() if s.state == "standby" and s.lag)
        return max(standbys, key=_recency, default=None)

    def address_of(self, node: str) -> str:
        """Return a member's client address."""
        return next(member.address for member in self.members if member.node == node)

    def responding_at(self, site: str) -> list[SiteStatus]:
        """Return the statuses of a site's members, starting with the most recent log.

        **Raises** UnknownName if the site does not exist, and Unreachable if no member responded.
        """
        sites = sorted({member.site for member in self.members})
        if sites and site not in sites:
            raise UnknownName(f"there is no site {site!r} (the sites are {', '.join(sites)})")
        nodes = [m.node for m in self.members if m.site == site and m.node in self.statuses]
        if not nodes:
            raise Unreachable(f"the site {site!r}", "none of its members responded")
        return sorted((self.statuses[node] for node in nodes), key=_recency, reverse=True)


@frozen
class SiteAdmin(Requester):
    """Shows, switches and promotes sites. Each change takes one result of `site_status`."""

    async def site_status(self, *, broker_name: str | None = None) -> tuple[GroupSites, ...]:
        """Return the sites of every broker group, or of the named one.

        **Raises** Unreachable if no name server responds, and UnknownName if no group matches.
        """
        addresses = await self._registered_addresses()
        names = [name for name in sorted(addresses) if broker_name in (None, name)]
        if not names:
            wanted = f"broker group {broker_name!r} is not" if broker_name else "no broker group is"
            raise UnknownName(f"{wanted} registered")
        return await map_concurrently(names, lambda name: self._group_sites(name, addresses[name]))

    async def switch_site(self, group: GroupSites, site: str) -> SiteStatus:
        """Move a broker group to *site* without a loss, and return the new leader's status.

        Nothing changes if the site is already active. **Raises** ResponseError if it is not ready.
        """
        if group.responding_at(site)[0].state != "active" and group.leader is None:
            raise Refused(
                "a switch needs a leader, but none responded; if the active site is lost, use "
                f"'dledger site promote {site}'"
            )
        if group.leader is not None and group.leader.site != site:
            address = group.address_of(group.leader.node)
            await self.ask(address, SwitchSite(site=site), timeout_s=MOVE_TIMEOUT_S)
        return await self._wait_for_leader(group, site)

    async def promote_site(
        self, group: GroupSites, site: str, *, accept_data_loss: bool = False
    ) -> SiteStatus:
        """Make *site* active without the other site, and wait until it has a leader.

        Without *accept_data_loss*, this is a dry run. The result is the earlier status of the
        member whose log is kept: its `lag` is the loss, and its `state` is `active` if no promotion
        was needed. The call is safe to repeat.

        **Raises** ResponseError if the other site has a leader, or if most of this one is down.
        """
        address = group.address_of(group.responding_at(site)[0].node)
        request = PromoteSite(dry_run=not accept_data_loss)
        reply = await self.ask(address, request, timeout_s=MOVE_TIMEOUT_S)
        if accept_data_loss:
            await self._wait_for_leader(group, site)
        return decode_response(SiteStatus, reply.body, address)

    async def rejoin_site(self, group: GroupSites, site: str) -> tuple[str, ...]:
        """Make the superseded members at *site* copy the promoted site's log, and return them.

        This **deletes** the messages that only they have. **Raises** Refused if there is no leader.
        """
        nodes = sorted(s.node for s in group.responding_at(site) if s.state == "superseded")
        epoch = max(epoch_of(status.term) for status in group.statuses.values())
        if nodes and (group.leader is None or epoch_of(group.leader.term) < epoch):
            raise Refused("the promoted site has no leader from which to copy the log")
        await map_concurrently(nodes, lambda node: self._rejoin(group.address_of(node)))
        return tuple(nodes)

    async def _rejoin(self, address: str) -> None:
        """Repeat the request while the process reopens for another of its broker groups."""
        with anyio.move_on_after(MOVE_TIMEOUT_S):
            while True:
                with suppress(Unreachable, Indefinite):
                    await self.ask(address, RejoinSite())
                    return
                await anyio.sleep(POLL_INTERVAL_S)
        raise Unreachable(address, "it stopped responding")

    async def _wait_for_leader(self, group: GroupSites, site: str) -> SiteStatus:
        addresses = [group.address_of(status.node) for status in group.responding_at(site)]
        with anyio.move_on_after(MOVE_TIMEOUT_S):
            while True:
                for status in (await self._statuses(group.broker_name, addresses)).values():
                    if status.leads:
                        return status
                await anyio.sleep(POLL_INTERVAL_S)
        raise Indefinite(f"the site {site!r} has not elected a leader in {MOVE_TIMEOUT_S:g} s")

    async def _registered_addresses(self) -> dict[str, set[str]]:
        servers = await expand_names(self.name_servers)
        results = await map_concurrently(servers, lambda at: self._probe(at, GetClusterInfo()))
        errors = [result for result in results if isinstance(result, ClientError)]
        if len(errors) == len(results):
            raise errors[0]
        addresses: dict[str, set[str]] = {}
        for server, body in zip(servers, results, strict=True):
            if isinstance(body, bytes):
                info = decode_response(ClusterInfo, body, server)
                for groups in (info.broker_addr_table, info.standby_groups, info.lost_groups):
                    for name, group in (groups or {}).items():
                        addresses.setdefault(name, set()).update(group.members.values())
        return addresses

    async def _group_sites(self, name: str, registered: set[str]) -> GroupSites:
        statuses = await self._statuses(name, sorted(registered))
        listed = {m.address for s in statuses.values() for m in s.members if m.node not in statuses}
        statuses |= await self._statuses(name, sorted(listed - registered - {""}))
        members = {  # An old site may still run members that the promoted site has removed.
            member.node: member
            for status in statuses.values()
            for member in status.members
            if member.node == status.node and status.state == "superseded"
        }
        if statuses:
            members |= {m.node: m for m in max(statuses.values(), key=_recency).members}
        return GroupSites(
            broker_name=name,
            members=tuple(sorted(members.values(), key=lambda m: (m.site, m.node))),
            statuses={node: status for node, status in statuses.items() if node in members},
        )

    async def _statuses(self, name: str, addresses: Sequence[str]) -> dict[str, SiteStatus]:
        results = await map_concurrently(addresses, lambda at: self._probe(at, GetSiteStatus()))
        statuses = (
            decode_response(SiteStatus, body, address)
            for address, body in zip(addresses, results, strict=True)
            if isinstance(body, bytes)
        )
        return {status.node: status for status in statuses if status.broker_name == name}

    async def _probe(self, address: str, request: Request[None]) -> bytes | ClientError:
        try:
            return bytes((await self.ask(address, request, timeout_s=PROBE_TIMEOUT_S)).body)
        except AUTH_ERRORS:
            raise
        except ClientError as error:
            return error


def _recency(status: SiteStatus) -> tuple[int, int]:
    return max((place.term for place in status.terms), default=0), status.last_index


def describe_loss(lag: StandbyLag | None) -> str:
    """Describe in words what a promotion with this lag loses."""
    if lag is None:
        return "an unknown number of writes"
    count = (
        f"{lag.messages:,} message{'s' * (lag.messages != 1)}" if lag.messages is not None else ""
    )
    if not lag.in_contact:
        unknown = "whatever the other site has stored since the last contact"
        count = f"{count} and {unknown}" if lag.messages else unknown
    chunks = f", and {lag.missing_chunks:,} of the archive's chunks" if lag.missing_chunks else ""
    return f"up to {lag.behind_ms / 1000:,.1f} s of writes ({count}){chunks}"
