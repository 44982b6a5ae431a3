"""Coordinates the forced promotion of this member's site.

The coordinator keeps no state, so any member of the site can repeat an interrupted promotion.

Invariants: Members that are known to have been removed never complete a majority that the rest of
the site could do without (see `ledger.membership.arrivals` for the majorities of the others).

See also: `dledger_py.raft.promotion` explains the steps and why they are safe.
"""

from collections.abc import Collection, Mapping
from typing import Final

from attrs import evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.sites.peers import request_statuses
from dledger_py.raft.promotion import LogSummary, choose_log
from dledger_py.remoting.commands.site_rosters import SiteRoster, decode_site_roster, newest_roster
from dledger_py.remoting.commands.sites import (
    FenceMember,
    GetSiteStatus,
    PromoteSite,
    SiteStatus,
    TakeOver,
)
from dledger_py.remoting.router import Refused
from dledger_py.terms import epoch_of, promotion_term

_REPEAT: Final = "the promotion has started but is incomplete, so repeat it"


async def promote(broker: BrokerContext, request: PromoteSite) -> SiteStatus:
    """Promote the site, and return the status of the member whose log is kept.

    If that status is `active`, no promotion was needed. **Raises** Refused if the other site has a
    leader, or if a majority of this site does not take part.
    """
    members = broker.ledger.members
    if members.is_newcomer:
        raise Refused(f"{broker.config.node} has no copy of the log, so it cannot be promoted")
    site = members.own_site
    nodes = [
        node
        for node in (broker.config.node, *broker.other_members())
        if members.site_of(node) == site or not request.after_dry_run
    ]
    statuses, failures = await request_statuses(broker, nodes, GetSiteStatus())
    rosters = (status.roster for status in statuses.values())
    roster = newest_roster([decode_site_roster(request.roster), *rosters])
    highest_term = max((request.highest_term, *(status.term for status in statuses.values())))
    local = {node: status for node, status in statuses.items() if status.site == site}
    for status in statuses.values():
        if status.leads and status.site != site and epoch_of(status.term) == epoch_of(highest_term):
            raise Refused(
                f"the site {status.site!r} is running, and {status.node} is its leader; "
                + _switch_advice(site, local, members.voters_at(site))
            )
    advice = "start them, or see 'dledger log rescue' if they are lost"
    chosen = _choose(site, members.voters_at(site), local, failures, advice, roster)
    if chosen.state == "active" and epoch_of(chosen.term) == epoch_of(highest_term):
        return chosen
    if request.dry_run:
        return _without_contact(evolve(chosen, state="standby", term=highest_term, roster=roster))
    term = promotion_term(site, highest_term)
    fenced, failures = await request_statuses(broker, local, FenceMember(term=term))
    chosen = _choose(site, members.voters_at(site), fenced, failures, _REPEAT, roster)
    _, failures = await request_statuses(broker, (chosen.node,), TakeOver(term=term))
    if failures:
        raise Refused(f"{chosen.node} did not take over ({failures[chosen.node]}); {_REPEAT}")
    return _without_contact(chosen)


def _switch_advice(site: str, local: Mapping[str, SiteStatus], voters: Collection[str]) -> str:
    """Explain how to move to `site` while the other site is running."""
    states = [status.state for node, status in local.items() if node in voters]
    switch = f"use 'dledger site switch {site}'"
    if 2 * states.count("standby") > len(voters):
        return f"{switch}, which loses nothing"
    switch += f" once 'dledger site status' shows most members at {site} as standby"
    if "superseded" in states:
        return f"run 'dledger site export' and 'dledger site rejoin {site}', and {switch}"
    return switch


def _without_contact(status: SiteStatus) -> SiteStatus:
    """Mark the count of lost messages as incomplete, even if the leader responded a moment ago."""
    return evolve(status, lag=evolve(status.lag, in_contact=False)) if status.lag else status


def _choose(
    site: str,
    voters: Collection[str],
    statuses: Mapping[str, SiteStatus],
    failures: Mapping[str, str],
    advice: str,
    roster: SiteRoster | None = None,
) -> SiteStatus:
    """Return the future voter with the best log. **Raises** Refused without a majority of them."""
    usable = {
        node: status
        for node, status in statuses.items()
        # A member may have the log, except for the entry that admitted it.
        if node in voters and (status.state != "joining" or node in status.arrivals)
    }

    def require_majority(counted: Collection[str]) -> None:
        absent = [node for node in counted if node not in usable]
        if 2 * len(absent) >= len(counted):
            reasons = "; ".join(f"{n}: {failures.get(n, 'it is not ready')}" for n in absent)
            raise Refused(
                f"a promotion needs a majority of the {len(counted)} members at the site "
                f"{site!r} ({reasons or 'none has finished joining'}); {advice}"
            )

    require_majority(voters)
    chosen = usable[choose_log({node: _log_of(status) for node, status in usable.items()})]
    for node, status in tuple(usable.items()):  # The newest roster may be from another history.
        if chosen.roster and chosen.roster.has_other_directory(node, status.directory_id):
            del usable[node]
            failures = {**failures, node: "it has been removed or replaced"}
    require_majority(chosen.voters or voters)  # Its log may list other members than this one's.
    counted = chosen.voters or voters
    current = _current_members(site, statuses, roster, chosen)
    # A site that has missed a removal can still be promoted if enough of the others take part.
    if not (
        _is_majority(current & usable.keys(), counted)
        or (roster and _is_majority(current, roster.voters_at(site)))
    ):
        removed = sorted(usable.keys() - current)
        raise Refused(
            f"{', '.join(removed)} {'has' if len(removed) == 1 else 'have'} been removed or "
            f"replaced, and a promotion needs a majority of the present members at the site "
            f"{site!r}; {advice}"
        )
    return chosen


def _current_members(
    site: str, statuses: Mapping[str, SiteStatus], roster: SiteRoster | None, chosen: SiteStatus
) -> set[str]:
    """Return those of the members that still count, as far as anyone knows."""
    current = {node for node, status in statuses.items() if not status.knows_of_removal}
    if roster is None or (not chosen.roster and (roster.term, roster.index) <= chosen.log_end):
        return current  # The chosen member runs release 0.9, and its log is the newest.
    return {
        node
        for node in current.intersection(roster.voters_at(site))
        if not roster.has_other_directory(node, statuses[node].directory_id)
    }


def _is_majority(nodes: set[str], voters: Collection[str]) -> bool:
    return 2 * len(nodes.intersection(voters)) > len(voters)


def _log_of(status: SiteStatus) -> LogSummary:
    terms = tuple((place.index, place.term) for place in status.terms)
    return LogSummary(commit=status.commit_index, last_index=status.last_index, terms=terms)
