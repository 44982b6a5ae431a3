"""The methods of `Admin` that show, switch and promote the sites of broker groups.

They need only one name server and the members of one site, and never wait long for the other site.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, Final

import anyio
from attrs import evolve, frozen

from dledger_py.admin.broker_groups.members import MemberAdmin
from dledger_py.admin.broker_groups.replacement import replacement_address
from dledger_py.admin.health.site_health import read_statuses
from dledger_py.admin.health.stable_addresses import describe_failure
from dledger_py.admin.records import UnknownName
from dledger_py.admin.requests.addresses import expand_names
from dledger_py.admin.requests.all_groups import read_registrations
from dledger_py.admin.requests.requester import (
    MASTER_ID,
    ask,
    ask_for,
    decode_response,
    map_concurrently,
    try_concurrently,
)
from dledger_py.admin.sites.group_sites import (
    GroupSites,
    Promotion,
    describe_loss,
    describe_misnamed,
    misnamed_sites,
    registration_gaps,
)
from dledger_py.client.errors import (
    AUTH_ERRORS,
    ClientError,
    Indefinite,
    Refused,
    ResponseError,
    Unreachable,
)
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo
from dledger_py.remoting.commands.site_rosters import encode_site_roster
from dledger_py.remoting.commands.sites import (
    AnnouncePromotion,
    PromoteSite,
    RegisterStandby,
    RejoinSite,
    SiteStatus,
    SwitchSite,
)
from dledger_py.remoting.wire.codes import ResponseCode
from dledger_py.remoting.wire.schema import Request
from dledger_py.retries import Retries
from dledger_py.terms import epoch_of, promotion_term

__all__ = ["GroupSites", "SiteAdmin", "describe_loss"]

PROBE_TIMEOUT_S: Final = 1.5
"""How long to wait for a server that may be at a lost site. A promotion waits for a few of them."""

MOVE_TIMEOUT_S: Final = 30.0
"""How long a broker may take to switch or promote, and how long the new leader may then take."""

POLL_INTERVAL_S: Final = 0.1

LEADER_CHANGES_MAX: Final = 3  # A switch follows the leadership this often.
ELECTION_PAUSE_S: Final = 0.5  # This is longer than a handover takes.


@frozen
class SiteAdmin(MemberAdmin):
    """Shows, switches and promotes sites. Each change takes one result of `site_status`."""

    async def site_status(self, *, broker_name: str | None = None) -> tuple[GroupSites, ...]:
        """Return the sites of every broker group, or of the named one.

        A member counts as down after any error. **Raises** Unreachable if no name server responds,
        UnknownName if no group matches, and AccessDenied or TlsFailed if every member fails so.
        """
        registrations = await read_registrations(self, PROBE_TIMEOUT_S)
        listed = {
            group.broker_name for info in registrations.values() for group in _listed_groups(info)
        }
        names = [name for name in sorted(listed) if broker_name in (None, name)]
        if not names:
            wanted = f"broker group {broker_name!r} is not" if broker_name else "no broker group is"
            raise UnknownName(f"{wanted} registered")
        groups = await map_concurrently(names, lambda name: self._group_sites(name, registrations))
        if not any(group.statuses for group in groups):
            for error in (error for group in groups for error in group.failures.values()):
                if isinstance(error, AUTH_ERRORS):
                    raise error
        actual = misnamed_sites({group.broker_name: group.members for group in groups})
        return tuple(evolve(g, actual_site=actual.get(g.broker_name, "")) for g in groups)

    async def switch_site(self, group: GroupSites, site: str) -> SiteStatus:
        """Move a broker group to *site* without a loss, and return the new leader's status.

        Nothing changes if the site is already active. **Raises** ResponseError if it is not ready,
        and Refused if its stable address does not work.
        """

        async def switch_at_new_leader() -> SiteStatus:
            (current,) = await self.site_status(broker_name=group.broker_name)
            return await self._switch_once(current, site)

        retries = Retries(
            ResponseError,
            when=lambda error: error.code == ResponseCode.SERVICE_NOT_AVAILABLE,
            retries_max=LEADER_CHANGES_MAX,
            pause_s=ELECTION_PAUSE_S,
        )
        try:
            return await self._switch_once(group, site)
        except ResponseError as error:
            return await retries.run_after(error, switch_at_new_leader)

    async def _switch_once(self, group: GroupSites, site: str) -> SiteStatus:
        if group.actual_site:
            raise Refused(describe_misnamed(group.actual_site))
        if group.responding_at(site)[0].state != "active" and group.leader is None:
            raise Refused(
                f"a switch needs a leader, but none responded{group.describe_failures()}; if the "
                f"active site is lost, use 'dledger site promote {site}'"
            )
        if group.split_brain:
            raise Refused(f"{group.split_brain}; no switch is possible until then")
        if group.leader is not None and group.leader.site != site:
            if failure := group.address_failures.get(site):
                raise Refused(failure, hint="this machine must be able to reach that address")
            address = group.address_of(group.leader.node)
            await ask(self, address, SwitchSite(site=site), timeout_s=MOVE_TIMEOUT_S)
        return await self._wait_for_leader(group, site)

    async def promote_site(
        self, group: GroupSites, site: str, *, accept_data_loss: bool = False, force: bool = False
    ) -> Promotion:
        """Make *site* active without the other site, and wait until it has a leader.

        The members of the other site that can be reached are stopped first, and the name servers
        remove them from the routes. The call is safe to repeat, which also stops those that were
        out of reach before. Without *accept_data_loss*, this is a dry run.

        **Raises** ResponseError if *site* can reach a leader at the other site, or if most of its
        own members are down. Nothing has then been stopped, unless the error says otherwise.
        **Raises** Refused, unless *force* is true, if nothing confirms that its members have not
        been removed while they were down.
        """
        coordinator = max(group.responding_at(site), key=lambda status: status.has_log)
        address = group.address_of(coordinator.node)

        async def coordinate(request: PromoteSite) -> SiteStatus:
            return await ask_for(self, address, request, SiteStatus, timeout_s=MOVE_TIMEOUT_S)

        roster = encode_site_roster(group.roster)
        chosen = await coordinate(
            PromoteSite(dry_run=True, highest_term=group.highest_term, roster=roster)
        )
        is_active = chosen.state == "active"
        if not (is_active or force) and (doubt := group.membership_doubt(site)):
            raise Refused(
                f"{doubt}; promoting them apart from their successors would split the broker group",
                hint="if these are the site's present members, repeat the promotion with --force",
            )
        highest_term = max(group.highest_term, chosen.term)
        term = chosen.term if is_active else promotion_term(site, highest_term)
        if not accept_data_loss:
            others = [status for status in group.statuses.values() if status.site != site]
            down = {m.node: group.failure_of(m.node) for m in group.members if m.site != site}
            failures = {node: reason for node, reason in down.items() if reason}
            return Promotion.of(group, chosen, others, failures)
        stopped, failures = await self._announce(group, chosen, term)
        if not is_active:
            roster = encode_site_roster(chosen.roster)
            try:
                chosen = await coordinate(
                    PromoteSite(highest_term=highest_term, after_dry_run=True, roster=roster)
                )
            except ClientError as error:
                error.hint = "the other site may have been stopped, so repeat the promotion"
                raise
        await self._wait_for_leader(group, site, chosen.address)
        for status in await self._stopped_since(group, failures):
            stopped.append(status)
            del failures[status.node]
        return Promotion.of(group, chosen, stopped, failures)

    async def rejoin_site(self, group: GroupSites, site: str) -> tuple[str, ...]:
        """Make the superseded members at *site* copy the promoted site's log, and return them.

        This **deletes** the messages that only they have. The site's `leftovers` give up their logs
        too, but receive no copy and are not returned. A member whose data directory the promoted
        site refuses is removed and added again.

        **Raises** Refused, before any log is given up, if there is no leader or if such a member is
        part of a move.
        """
        leftovers = group.leftovers_at(site)
        statuses = group.statuses.values() if leftovers else group.responding_at(site)
        nodes = sorted(s.node for s in statuses if (s.site, s.state) == (site, "superseded"))
        epoch = epoch_of(group.highest_term)
        if nodes and (group.leader is None or epoch_of(group.leader.term) < epoch):
            raise Refused("the promoted site has no leader from which to copy the log")
        refused = [n for n in nodes if group.is_refused(n) and n not in group.non_members]
        if refused and group.leader:
            runtime = (await self._broker_state(group.address_of(group.leader.node))).table
            for node in refused:
                replacement_address(node, None, runtime)  # It raises what the replacement would.
        await map_concurrently([*map(group.address_of, nodes), *leftovers], self._rejoin)
        for node in refused:
            await self.replace_member(node, broker_name=group.broker_name)
        return tuple(nodes)

    async def _rejoin(self, address: str) -> None:
        """Repeat the request while the process reopens for another of its broker groups."""
        retries = Retries((Unreachable, Indefinite), pause_s=POLL_INTERVAL_S)
        with anyio.move_on_after(MOVE_TIMEOUT_S):
            await retries.run(lambda: ask(self, address, RejoinSite()))
            return
        raise Unreachable(address, "it stopped responding")

    async def _wait_for_leader(self, group: GroupSites, site: str, *others: str) -> SiteStatus:
        """Wait for a leader among the site's responding members and these other addresses."""
        listed = (group.address_of(status.node) for status in group.responding_at(site))
        addresses = sorted({*listed, *others})
        with anyio.move_on_after(MOVE_TIMEOUT_S):
            while True:
                for status in (await self._statuses(addresses)).values():
                    if isinstance(status, SiteStatus) and status.leads:
                        return status
                await anyio.sleep(POLL_INTERVAL_S)
        raise Indefinite(f"the site {site!r} has not elected a leader in {MOVE_TIMEOUT_S:g} s")

    async def _announce(
        self, group: GroupSites, chosen: SiteStatus, term: int
    ) -> tuple[list[SiteStatus], dict[str, str]]:
        """Stop the other site. Return its members' statuses, and why servers were not reached."""
        request = AnnouncePromotion(term=term, ledger_folders=chosen.fingerprint)
        members = {m.address: m.node for m in group.members if m.site != chosen.site and m.address}
        # Name servers learn of a promotion from a registration of its term.
        expired_registration = RegisterStandby(
            cluster_name="",
            broker_name=group.broker_name,
            broker_addr=chosen.address,
            term=term,
            heartbeat_timeout_millis=-1,
            ledger_cluster=chosen.cluster_id,
            ledger_folders=chosen.fingerprint,
        )
        addresses = (*members, *await expand_names(self.name_servers))

        async def notify(address: str) -> bytes:
            notice: Request[Any] = request if address in members else expired_registration
            return (await ask(self, address, notice, timeout_s=PROBE_TIMEOUT_S)).body

        # No server at a failing site may stop the promotion.
        bodies, errors = await try_concurrently(addresses, notify)
        stopped = [decode_response(SiteStatus, bodies[at], at) for at in members if at in bodies]
        failures = {members.get(at, f"the name server {at}"): str(errors[at]) for at in errors}
        return stopped, failures

    async def _stopped_since(self, group: GroupSites, nodes: Collection[str]) -> list[SiteStatus]:
        """Return the statuses of the members that have learned of the promotion in another way."""
        addresses = [group.address_of(node) for node in nodes if node in group.statuses]
        results = (await self._statuses(addresses)).values()
        return [s for s in results if isinstance(s, SiteStatus) and s.state == "superseded"]

    async def _group_sites(self, name: str, responses: Mapping[str, ClusterInfo]) -> GroupSites:
        registrations = responses.values()
        registered = {
            address
            for info in registrations
            for group in _listed_groups(info)
            if group.broker_name == name
            for address in group.members.values()
        }
        conflicts = (conflict for info in registrations for conflict in info.name_conflicts or ())
        registered |= {conflict.address for conflict in conflicts if conflict.broker_name == name}
        results = await self._statuses(sorted(registered))
        statuses = [result for result in results.values() if isinstance(result, SiteStatus)]
        listed = {member.address for status in statuses for member in status.members}
        results |= await self._statuses(sorted(listed - registered - {""}))
        routes = filter(None, (info.broker_addr_table.get(name) for info in registrations))
        group = GroupSites.of(name, results, {route.members.get(MASTER_ID, "") for route in routes})
        return evolve(
            group,
            address_failures=await self._address_failures(group),
            registration_gaps=registration_gaps(name, responses),
        )

    async def _address_failures(self, group: GroupSites) -> dict[str, str]:
        """Try the stable addresses that clients would be given after a change of site."""
        in_use = group.leader.settings.get("stable_address") if group.leader else None
        sites = {
            address: status.site
            for status in group.statuses.values()
            if status.state == "standby"
            and (address := status.settings.get("stable_address", "")) not in ("", in_use)
        }
        failures = {}
        for address, result in (await self._statuses(sorted(sites))).items():
            site = sites[address]
            if isinstance(result, ClientError):
                lags = (status.lag for status in group.statuses.values() if status.site == site)
                if group.leader is None or not any(lag and lag.in_contact for lag in lags):
                    # Members without a leader are not ready, so a load balancer may skip them all.
                    failures[site] = (
                        f"the stable address {address} of {site} cannot be checked while its "
                        "members have no leader; run 'dledger health' once they have one"
                    )
                    continue
                reason = describe_failure(address, result)
            elif result.broker_name != group.broker_name or _site_of(result, group) != site:
                reason = f"it leads to {result.node} of {result.broker_name} at {result.site}"
            else:
                continue
            failures[site] = f"the stable address {address} of {site} does not work: {reason}"
        return failures

    async def _statuses(self, addresses: Sequence[str]) -> dict[str, SiteStatus | ClientError]:
        return await read_statuses(self, addresses, PROBE_TIMEOUT_S)


def _listed_groups(info: ClusterInfo) -> Iterator[BrokerData]:
    for groups in (info.broker_addr_table, info.standby_groups, info.lost_groups):
        yield from (groups or {}).values()


def _site_of(status: SiteStatus, group: GroupSites) -> str:
    """Return a member's site, which the member itself does not know until it has a log."""
    recorded = (member.site for member in group.members if member.node == status.node)
    return next(recorded, status.site) if status.state == "joining" else status.site
