"""The rules for moves, replacements and the preferred leader. This module does no I/O.

A *move* is a new member whose metadata names the member that it `replaces`. Every step follows from
the current configuration, so any leader can continue a move, also after a change of sites:

1. The new member joins as a learner, at the site of the old one, and catches up.
2. It takes an old voter's place in one joint change. An old learner or standby member is removed.
   A sole voter is joined by the new member and removed later, so that it can hand over first.
3. The leader clears `replaces`. Until then, the old name cannot be added again.

If the old member is removed by other means, the last step follows too, and the new member continues
like any other that has been added. If the new member is removed, the move is cancelled.

A *replacement* is a member whose metadata says that it `replaces` itself, because it is to get a
new data directory. It never leaves the configuration, so it keeps its site, role and preference:

1. One change marks the member and makes it a learner. Only its old directory may still connect.
2. The leader clears `replaces` and the directory id. The member continues like an added one.

Invariants:
- *A replaced directory never votes or counts, and a new one never inherits its vote.* A marked
  member counts at no site (see `Members.voters_at`), and clearing the mark precedes every other
  automatic change. The id is cleared only once the first step is committed, so no truncation can
  give the name its vote back while another directory is connected under it.
- A group has at most one move, and neither of its members is being replaced.
- A move ends when either of its members has left. Its last step waits for no member.
- A change of sites never makes voters of both members of a move (see `Members.voters_at`).
- Each site has at most one preferred leader. Both members of a move carry its flag, so the
  preference outlasts the removal of either.

See also: `updater` takes the steps, and `move_control` starts a move.
"""

from collections.abc import Mapping

from attrs import evolve

from dledger_py.ledger.errors import ChangeRefused
from dledger_py.ledger.membership.arrivals import needs_admission
from dledger_py.ledger.membership.member_info import Details, encode
from dledger_py.ledger.membership.members import Members
from dledger_py.raft.types import AddLearner, Describe, MakeVoter, NodeId, Remove, Replace, Reset


def addition(members: Members, name: str, details: Details) -> AddLearner:
    """Return the change that adds a learner. **Raises** ChangeRefused if a move has its name."""
    for new, old in members.moves.items():
        if name == old and name not in members.names:
            reason = f"{new} is taking the place of {old}; wait until it has finished"
            raise ChangeRefused(reason, passing=True)
    return AddLearner(node=NodeId(name), details=encode(details))


def first_step(
    members: Members, new: str, address: str, old: str, *, configured_leader: str
) -> AddLearner | Describe:
    """Return the change that starts a move. It is empty if the move has started or finished.

    **Raises** ChangeRefused if the move is not allowed.
    """
    if new in members.names:
        logged = members.details.get(new)
        if members.moves.get(new) != old and old in members.names:
            raise ChangeRefused(f"{new} is already a member")
        if logged is not None and not logged.directory_id and logged.address != address:
            raise ChangeRefused(f"{new} was added with the address {logged.address}; remove it")
        return Describe(details=())
    if old not in members.names:
        raise ChangeRefused(f"{old} is not a member")
    if old in (*members.arrivals, *members.replacements):  # It has no seat to hand over.
        raise ChangeRefused(f"{old} has not finished joining; remove it, and add {new}")
    if members.moves:
        other_new, other_old = next(iter(members.moves.items()))
        raise _move_in_progress(members, other_new, other_old)
    site = members.site_of(old)
    details = Details(
        address=address,
        stays_learner=members.stays_learner(old),
        site=site,
        replaces=old,
        preferred=preferred_leader(members, site, configured_leader) == old,
    )
    return addition(members, new, details)


def replacement(members: Members, name: str, address: str) -> Reset:
    """Return the change that starts a replacement. **Raises** ChangeRefused during its move."""
    for new, old in members.moves.items():
        if name in (new, old):
            raise _move_in_progress(members, new, old)
    details = members.details.get(name, Details(address=address))
    return _reset(members, name, evolve(details, address=address, replaces=name))


def _reset(members: Members, name: str, details: Details) -> Reset:
    """Return the change that makes a member a learner, which must earn its seat again."""
    details = evolve(details, arriving=needs_admission(members, details))
    return Reset(node=NodeId(name), details=encode(details))


def _move_in_progress(members: Members, new: str, old: str) -> ChangeRefused:
    return ChangeRefused(
        f"{new} is taking the place of {old}; wait until it has finished, or remove {new} to "
        "cancel that move",
        passing=old not in members.names,
    )


def cancellation(members: Members, new: str, old: str) -> Remove:
    """Return the change that cancels a move. **Raises** ChangeRefused if `old` has left."""
    if members.moves.get(new) != old or old not in members.names:
        raise ChangeRefused(f"{new} is not waiting to take the place of {old}")
    return Remove(node=NodeId(new))


def next_step(members: Members, new: str) -> MakeVoter | Remove | Replace:
    """Return the change to make once the new member of a move is ready to relieve the old one."""
    old, voters = members.moves[new], members.voters
    if new in voters or old not in voters:
        return Remove(node=NodeId(old))
    if len(voters) == 1:
        return MakeVoter(node=NodeId(new))
    return Replace(old=NodeId(old), new=NodeId(new))


def last_step(members: Members) -> Describe | Reset | None:
    """Return the change that ends a replacement, or a move whose old member has left, if any."""
    if members.replacements:
        name = members.replacements[0]  # A change resets one member, so the others follow later.
        details = evolve(members.details[name], replaces="", directory_id=0, contact="", fork=None)
        return _reset(members, name, details)
    for new, old in members.moves.items():
        if old not in members.names:
            details = members.details[new]
            # With a recorded directory, it has counted at its site since the old member left.
            arriving = not details.directory_id and needs_admission(members, details)
            return description({new: evolve(details, replaces="", arriving=arriving)})
    return None


def preferred_leader(members: Members, site: str, configured: str) -> str:
    """Return the preferred leader of `site`. `configured` applies if the log names none.

    If that member is being replaced, the result is the member that takes its place.
    """
    flagged = (
        name
        for name, details in members.details.items()
        if details.preferred and details.site == site
    )
    name = next(flagged, configured)
    return next((new for new, old in members.moves.items() if old == name), name)


def preference(members: Members, name: str) -> Describe:
    """Return the change that makes `name` the preferred leader of its site.

    **Raises** ChangeRefused if it cannot become the leader.
    """
    if name not in members.names:
        raise ChangeRefused(f"{name} is not a member")
    if name not in members.details:
        raise ChangeRefused(f"{name} has never connected to the group", passing=True)
    if members.stays_learner(name):
        raise ChangeRefused(f"{name} is a permanent learner")
    chosen = (name, *(new for new, old in members.moves.items() if old == name))
    return description(
        {
            node: evolve(details, preferred=node in chosen)
            for node, details in members.details.items()
            if details.site == members.site_of(name)
        }
    )


def site_naming(members: Members, site: str) -> Describe:
    """Return the change that renames the group's site. **Raises** ChangeRefused if it has two.

    The result is the same as after a switch to `site` and the removal of the other site.
    """
    views = members.views()
    if len({view.site for view in views}) > 1:
        raise ChangeRefused("the group has two sites, so they cannot be renamed")
    details = {view.name: Details(address=view.address) for view in views} | dict(members.details)
    return description({name: evolve(value, site=site) for name, value in details.items()})


def description(details: Mapping[str, Details]) -> Describe:
    """Return the change that records the metadata of these members."""
    return Describe(details=tuple((NodeId(name), encode(value)) for name, value in details.items()))
