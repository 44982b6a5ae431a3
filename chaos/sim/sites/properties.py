"""The properties of promotions and of recovery. `side.electable` checks every election."""

from collections.abc import Iterable
from functools import cache
from typing import Final

from chaos.sim.sites.member import SITES, Member, recency, status, view
from chaos.sim.sites.side import (
    Side,
    Stages,
    Violation,
    connected,
    electable,
    has_seat,
    is_listed,
    leader_of,
    promote,
    rejoin,
    run,
    site_status,
    updated,
)
from dledger_py.ledger.membership.member_info import decode
from dledger_py.raft.membership import Configuration
from dledger_py.raft.types import NodeId

REMOVED_MEMBER_PROMOTED: Final = "two promotions share a term, and one could not know of a removal"
KNOWN_FAULTS: Final = frozenset({REMOVED_MEMBER_PROMOTED})
"""docs/reference/recovery.md describes this one, under removed standby members."""


def checked_promotion(everyone: frozenset[Member], side: Side, site: str) -> Stages:
    """Promote a site. A ready one must get a leader, in a term that no other promotion has."""
    stages, old_logs = promote(side, site), {member.name: member.log for member in side}
    new = next((m for stage in stages for m in stage if m.log is not old_logs[m.name]), None)
    if new is None or not new.has_voted:
        if _is_ready(side, site):
            raise Violation("a site that is ready cannot be promoted")
        return stages
    for rival in (member for member in sorted(everyone) if recency(member)[0] == new.term):
        if _removals(new, [rival]) - _removals(new, side) or _removals(rival, [new]):
            raise Violation(REMOVED_MEMBER_PROMOTED)
        raise Violation("two promotions share a term")
    if not leader_of(stages[-1]):
        raise Violation("a promoted site cannot elect a leader")
    return stages


def _is_ready(side: Side, site: str) -> bool:
    """Check whether most members of a standby site are present, and have the best log."""
    best = max(side, key=recency)
    current = (m for m in side if m.site == site and m.log is best.log and not m.knows_of_removal)
    states = [status(member).state for member in current]
    return 2 * states.count("standby") > len(view(best).members.voters_at(site))


def _removals(promoted: Member, witnesses: Iterable[Member]) -> set[NodeId]:
    """Return the voters of a promotion whose removal it has missed, but a witness has logged."""
    fork, voters = next(
        (index, set(configuration.voters))
        for index, (term, configuration) in enumerate(promoted.log.entries)
        if term == promoted.log.entries[-1][0]
    )
    entries = (entry for witness in witnesses for entry in witness.log.entries[fork:])
    return {name for _, configuration in entries for name in voters - _seats(configuration)}


def _seats(configuration: Configuration) -> set[NodeId]:
    """Return the members, except those whose replacement has started."""
    replaced = {name for name, raw in configuration.details if decode(raw).replaces == name}
    return set(configuration.members) - replaced


def check_recovery(everyone: frozenset[Member]) -> None:
    """Heal the network. The other site returns with its listed, or its newest, directories."""
    best = max(sorted(everyone), key=recency)
    listed = [member for member in everyone if is_listed(member, best)]
    active = [member for member in listed if member.site == view(best).members.active_site]
    for directories in (listed, active):
        _check_recovery(run(updated(sorted(everyone), *directories))[-1])


@cache
def _check_recovery(side: Side) -> None:
    """Follow the manual: promote a site if there is no current leader, and rejoin the other."""
    for site in sorted(SITES.values(), key=lambda site: site != max(side, key=recency).site):
        if {m.term for m in electable(connected(side))} != {site_status(side).highest_term}:
            side = (side, *promote(side, site))[-1]
    side = (side, *rejoin(side))[-1]
    if not (leader := leader_of(side)):
        raise Violation("no site can be promoted although all members run")
    names = view(leader).members.names
    for member in (m for m in side if m.name in names and m.log is not leader.log):
        if _is_rightful(member, leader):
            raise Violation("a rightful member cannot rejoin")
    rivals = (m for m in electable(connected(side)) if m.site != leader.site and m.name in names)
    if any(leader.name in view(rival).members.names for rival in rivals):
        raise Violation("the old site accepts writes although the promotion has reached it")


def _is_rightful(member: Member, leader: Member) -> bool:
    # If each site has replaced the other's only directory, nothing shows that they are one group.
    is_stranger = status(member).is_of_other_group(status(leader).fingerprint)
    if is_stranger and not is_listed(member, leader):
        return False
    return has_seat(member, leader) or status(member).state == "superseded"


def check_writers(*sides: Side) -> None:
    """Check that the sides of a partition do not both have a leader of the same epoch."""
    terms = [leader.term for side in sides if (leader := leader_of(side))]
    if len(set(terms)) < len(terms):
        raise Violation("both sides accept writes without a promotion")
