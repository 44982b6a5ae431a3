"""The rules for growing a standby site. This module does no I/O.

A promotion needs a majority of its site, but the site's members change without their consent,
because no commit waits for them. A new standby member is therefore added as *arriving*, which
excludes it from `Members.voters_at`, and the leader *admits* it later by clearing that flag.

Invariants:
- *Any two promotion quorums intersect, unless one contains a member that has been removed.* A
  quorum is a majority according to the best log in it. An admission adds one member, and only when
  a majority have the current configuration. A quorum that receives no more entries thus remains at
  least half of the site: it misses one admission at most, and removals and moves add no seats.
- Removals and moves never wait for the standby members, so that lost ones can be replaced.
- A member is admitted only once it has the log, so a site stays promotable while it grows.
- A member is admitted before it becomes a voter, also if its site has become active meanwhile.

See also: `updater` admits the members, `raft.promotion` explains the need for a majority, and
`monitoring.succession` checks for removed members.
"""

from dledger_py.ledger.membership.member_info import Details
from dledger_py.ledger.membership.members import Members
from dledger_py.raft.raft import Raft


def needs_admission(members: Members, details: Details) -> bool:
    """Check whether a member that joins now with this metadata must be marked as arriving."""
    return details.site != members.active_site and not details.stays_learner


def admission_objection(members: Members, core: Raft, name: str) -> str | None:
    """Return the reason why the leader must not admit `name` yet, or None."""
    log, site = core.log, members.site_of(name)
    # Only an entry of this term outranks an admission that an earlier leader did not commit.
    lagging = {
        str(peer.peer)
        for peer in core.statistics().peers
        if peer.match < log.configuration_index or not log.matches(peer.match, core.term)
    }
    if name in lagging:
        return f"{name} is copying the log"
    counted = members.voters_at(site)
    recorded = [other for other in members.names if members.directory_id_of(other)]
    # The new member of a move counts without an admission, once the old one has been removed.
    awaited = [new for new in members.moves if new in lagging or new not in recorded]
    if not counted:  # An earlier leader may have made any of these the only one that counts.
        awaited += lagging.intersection(members.arrivals, recorded)
    elif 2 * len(lagging.intersection(counted)) >= len(counted):
        awaited += lagging.intersection(counted)
    first = min((other for other in awaited if members.site_of(other) == site), default=None)
    if first is None:
        return None
    return (
        f"{name} cannot join until {first} has caught up; if {first} is down, start it, or remove "
        "it with 'dledger admin removeMember'"
    )
