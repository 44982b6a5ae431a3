"""The rules for growing a standby site that has one member. This module does no I/O.

A promotion needs a majority of its site, and a member without a log cannot take part. A second
member would therefore prevent promotions until it has its copy. It is added as *arriving*, which
excludes it from `Members.voters_at`, and the leader *admits* it later by clearing that flag.

Invariants:
- *An admission never makes two promotions disjoint.* It adds one member, and only when that member
  and all that already count have the current configuration. Each of them therefore counts either
  the old set or the new one, and any majorities of two sets that differ by one member intersect.
- A member is admitted before it becomes a voter, also if its site has become active meanwhile.

See also: `updater` admits the members, and `raft.promotion` explains the need for a majority.
"""

from dledger_py.ledger.membership.member_changes import recently_active_members
from dledger_py.ledger.membership.members import Members
from dledger_py.raft.raft import Raft


def must_arrive(members: Members, core: Raft, site: str) -> bool:
    """Check whether a new member would keep the only standby member from being promoted.

    If that member is down, there is nothing to protect, and the admission would wait for it.
    """
    counted = members.voters_at(site)
    is_sole_standby = len(counted) == 1 and counted[0] in members.standbys
    return is_sole_standby and counted[0] in recently_active_members(core)


def admission_objection(members: Members, core: Raft, name: str) -> str | None:
    """Return the reason why the leader must not admit `name` yet, or None."""
    index = core.log.configuration_index
    lagging = {peer.peer for peer in core.statistics().peers if peer.match < index}
    if name in lagging:
        return f"{name} is copying the log"
    for other in members.voters_at(members.site_of(name)):
        if other in lagging:
            return f"{name} cannot join until {other} has caught up; start or remove {other}"
    return None
