"""Evaluates the health of a broker group's standby site.

Invariants: A problem at the standby site never makes a broker group unavailable.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.health.stable_addresses import standby_addresses
from dledger_py.admin.records import MemberState, NameServerState, StableAddressState
from dledger_py.admin.requests.membership import by_group
from dledger_py.admin.requests.requester import (
    MASTER_ID,
    Requester,
    ask_for,
    map_concurrently,
)
from dledger_py.admin.sites.group_sites import GroupSites, describe_loss, registration_gaps
from dledger_py.client.errors import ClientError
from dledger_py.monitoring.health import describe_outdated, describe_span
from dledger_py.monitoring.succession import NOT_REGISTERED, Profile
from dledger_py.remoting.commands.sites import GetSiteStatus, SiteStatus, StandbyLag
from dledger_py.terms import epoch_of

BEHIND_MS_MAX: Final = 10_000
"""The greatest healthy lag, as in the alert. A limit in entries would depend on the distance."""


@frozen(kw_only=True)
class StandbyHealth:
    """The state of a broker group's standby site."""

    site: str
    """The name of the standby site."""
    members: int
    """The number of standby members that count in a promotion."""
    members_ready: int
    """The number of standby members that have a usable log and archive, and could serve clients."""
    lag: StandbyLag | None
    """What a promotion would lose, according to the longest of those logs, or None if unknown."""

    @property
    def summary(self) -> str:
        """A description of the ready members and the possible loss."""
        text = f"{self.members_ready} of {self.members} ready"
        if self.lag and 2 * self.members_ready <= self.members:
            text += ", which is not a majority"
        return f"{text}; a failover would lose {describe_loss(self.lag)}" if self.lag else text


async def read_sites(
    admin: Requester,
    name_servers: Sequence[NameServerState],
    members: Sequence[MemberState],
    stable: Sequence[StableAddressState],
) -> Sequence[GroupSites]:
    """Return what `Admin.site_status` would, for the broker groups that have standby members.

    Only the members that have responded are asked again, so a lost site causes no further delay.
    """
    registrations = {server.address: server.info for server in name_servers}

    async def read_group(group: Sequence[MemberState]) -> GroupSites:
        name, own_addresses = group[0].broker_name, standby_addresses(group, name_servers)
        results = await read_statuses(admin, [m.address for m in group if m.failure is None])
        routed_leaders = [member.address for member in group if member.broker_id == MASTER_ID]
        return evolve(
            GroupSites.of(name, results, routed_leaders),
            registration_gaps=registration_gaps(name, registrations),
            address_failures={
                own_addresses[state.address].site: state.failure
                for state in stable
                if state.failure and state.address in own_addresses
            },
        )

    return await map_concurrently(filter(standby_site, by_group(members).values()), read_group)


async def read_statuses(
    admin: Requester, addresses: Sequence[str], timeout_s: float | None = None
) -> dict[str, SiteStatus | ClientError]:
    """Return each address's status or error, because no failing server may stop a command."""

    async def read(address: str) -> SiteStatus | ClientError:
        try:
            return await ask_for(admin, address, GetSiteStatus(), SiteStatus, timeout_s=timeout_s)
        except ClientError as error:
            return error

    return dict(zip(addresses, await map_concurrently(addresses, read), strict=True))


def standby_site(members: Sequence[MemberState]) -> str:
    """Return the name of a broker group's standby site, or an empty string if it has none."""
    return next((member.site for member in members if member.membership == "standby"), "")


def evaluate_standby(sites: GroupSites, site: str) -> StandbyHealth:
    """Return the state of a broker group's standby site."""
    readiness, best = sites.readiness_at(site), sites.best_standby
    return StandbyHealth(
        site=site,
        members=len(readiness),
        members_ready=sum(readiness.values()),
        lag=best.lag if best else None,
    )


def site_problem(member: MemberState, leader: MemberState | None, gaps: Mapping[str, str]) -> str:
    """Describe what is wrong with a standby or outdated member, to follow its name."""
    leader_epoch = epoch_of(leader.term or 0) if leader else 0
    is_unlisted = not member.membership and epoch_of(member.term or 0) <= leader_epoch
    if member.site_state == "fenced" and is_unlisted:
        return (
            "is not a member according to the promoted log, but may have messages that the "
            "promotion lost; keep its data, and add a member with a new node name instead"
        )
    if member.is_outdated:
        return describe_outdated(member.site_state)
    if member.membership != "standby" or member.failure is not None:
        return ""
    if member.site_state == "joining":
        return "is still receiving its first copy of the log, or waits for its site's majority"
    if member.site_state == "active" and epoch_of(member.term or 0) < leader_epoch:
        return "has not learned of the promotion and may still accept writes; repeat the promotion"
    lag = member.standby_lag
    if lag is None or not lag.in_contact:
        return "has no contact with a leader"
    if Profile.of_runtime(member.runtime).is_registered is False:
        return NOT_REGISTERED
    if lag.behind_ms > BEHIND_MS_MAX:
        copying = " and is copying the whole log" if lag.copying else ""
        return f"is {describe_span(lag.behind_ms)} behind its leader{copying}"
    return gaps.get(member.address, "")
