"""Coordinates the forced promotion of this member's site.

The coordinator keeps no state, so any member of the site can repeat an interrupted promotion.

See also: `dledger_py.raft.promotion` explains the steps and why they are safe, and
`monitoring.succession` decides whether enough members take part.
"""

from typing import Final

from attrs import evolve

from dledger_py.broker.context import BrokerContext
from dledger_py.broker.sites.peers import request_statuses
from dledger_py.monitoring.succession import Profile, Succession
from dledger_py.raft.promotion import LogSummary, choose_log
from dledger_py.remoting.commands.site_rosters import decode_site_roster, newest_roster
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
    succession = Succession(
        site=site, voters=members.voters_at(site), statuses=local, failures=failures, roster=roster
    )
    for status in statuses.values():
        if status.leads and status.site != site and epoch_of(status.term) == epoch_of(highest_term):
            raise Refused(
                f"the site {status.site!r} is running, and {status.node} is its leader; "
                + _switch_advice(succession, status)
            )
    chosen = _choose(succession, "start them, or see 'dledger log rescue' if they are lost")
    if chosen.state == "active" and epoch_of(chosen.term) == epoch_of(highest_term):
        return chosen
    if request.dry_run:
        return _without_contact(evolve(chosen, state="standby", term=highest_term, roster=roster))
    term = promotion_term(site, highest_term)
    fenced, failures = await request_statuses(broker, local, FenceMember(term=term))
    voters = members.voters_at(site)  # The log may have grown until it was fenced.
    chosen = _choose(evolve(succession, voters=voters, statuses=fenced, failures=failures), _REPEAT)
    _, failures = await request_statuses(broker, (chosen.node,), TakeOver(term=term))
    if failures:
        raise Refused(f"{chosen.node} did not take over ({failures[chosen.node]}); {_REPEAT}")
    return _without_contact(chosen)


def _switch_advice(succession: Succession, leader: SiteStatus) -> str:
    """Explain how to move to the site while the other site is running."""
    site = succession.site
    switch = f"use 'dledger site switch {site}'"
    objection = succession.switch_objection(Profile.of_status(leader))
    if objection is None:
        return f"{switch}, which loses nothing"
    if any(status.state == "superseded" for status in succession.candidates.values()):
        return f"run 'dledger site export' and 'dledger site rejoin {site}', and then {switch}"
    return f"{switch} once the site is ready: {objection}"


def _without_contact(status: SiteStatus) -> SiteStatus:
    """Mark the count of lost messages as incomplete, even if the leader responded a moment ago."""
    return evolve(status, lag=evolve(status.lag, in_contact=False)) if status.lag else status


def _choose(succession: Succession, advice: str) -> SiteStatus:
    """Return the future voter with the best log. **Raises** Refused without a majority of them."""
    logs = {node: _log_of(status) for node, status in succession.candidates.items()}
    chosen = succession.statuses[choose_log(logs)] if logs else None
    objection = succession.promotion_objection(chosen)
    if objection or chosen is None:
        raise Refused(f"{objection}; {advice}")
    return chosen


def _log_of(status: SiteStatus) -> LogSummary:
    terms = tuple((place.index, place.term) for place in status.terms)
    return LogSummary(commit=status.commit_index, last_index=status.last_index, terms=terms)
