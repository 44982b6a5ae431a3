"""PURE. Compares what a member's settings say of the group with its log and with other members.

**Initial members.** While the log holds no configuration, the members are those in the settings.
Two members with different settings could elect two leaders, each by a majority of its own. So the
hello of such a member lists its initial members, and both sides compare. Once the log holds a
configuration, the settings may be older, and are not compared. But a member without one must know
at least one other member of the group that counts it, or it would start a second group.

**Addresses.** The settings have an address for the members that they name, the log has one for each
member. The settings come first, and the log's address is tried next: a member may have moved since
the settings were written.

Invariants:

- A member that joins (`ledger.join`) contradicts no other. A hello without initial members is
  accepted.
- A group that has moved does not dial the addresses in its log. If the settings and the log agree
  on no address, neither this member's own nor any other's, all data directories were copied or
  moved together. At the addresses in the log there may be the original members, under the same
  names. So only the settings count until the first leader has written the new addresses into the
  log.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from attrs import frozen

from dledger_py.ledger import details
from dledger_py.ledger.details import Details
from dledger_py.raft.membership import Configuration, decode, encode
from dledger_py.raft.types import NodeId

INITIAL_MEMBERS_MAX_BYTES: Final = 600
"""Of the initial members in a hello, which has 1024 bytes at most. A longer list is sent without
addresses."""

_DIFFERENCE_PREFIX: Final = "the settings differ: "
"""Begins the reason that a member with contradicting settings gets. It is part of the protocol: a
member of a new group stops when it receives it."""


@frozen(kw_only=True)
class Side:
    """What one member knows of the group."""

    node: str
    initial_members: Mapping[str, str]
    """The members in its settings and their addresses, while its log has no configuration; else
    empty."""
    members: tuple[str, ...]
    """The members in its log's configuration; else empty."""


def encode_initial_members(initial_members: Mapping[str, str]) -> bytes:
    """For a hello; empty if they do not fit."""
    names = tuple(NodeId(name) for name in sorted(initial_members))
    if not names:
        return b""
    addresses = tuple(
        (name, details.encode(Details(address=initial_members[name]))) for name in names
    )
    for included in (addresses, ()):
        encoded = encode(Configuration(voters=names, details=included))
        if len(encoded) <= INITIAL_MEMBERS_MAX_BYTES:
            return encoded
    return b""


def decode_side(node: str, index: int, configuration: bytes) -> Side:
    """What a hello says of the group. **Raises** ValueError if it cannot be read."""
    if not configuration:
        return Side(node=node, initial_members={}, members=())
    decoded = decode(configuration)
    if index:
        return Side(node=node, initial_members={}, members=decoded.members)
    where = {name: details.decode(raw).address for name, raw in decoded.details}
    return Side(
        node=node,
        initial_members={name: where.get(name, "") for name in decoded.voters},
        members=(),
    )


def contradiction(one: Side, other: Side) -> str | None:
    """Why these two cannot belong to one group; None if they can, or if too little is known."""
    if one.initial_members and other.initial_members:
        if one.initial_members.keys() == other.initial_members.keys():
            return None
        return f"{_DIFFERENCE_PREFIX}{_initial_members_of(one)}, and {_initial_members_of(other)}"
    for initial_member, member in ((one, other), (other, one)):
        if not (initial_member.initial_members and member.members):
            continue
        others = initial_member.initial_members.keys() - {initial_member.node}
        if others.isdisjoint(member.members):
            group = ", ".join(sorted(member.members))
            settings = _initial_members_of(initial_member)
            return f"{_DIFFERENCE_PREFIX}{settings}, and {member.node} is of the group {group}"
    return None


def other_addresses(one: Side, other: Side) -> dict[str, tuple[str, str]]:
    """Members for which the two settings have different addresses. The two members themselves are
    left out: the other one may reach them in another way."""
    return {
        name: (address, other.initial_members[name])
        for name, address in one.initial_members.items()
        if name not in (one.node, other.node)
        and other.initial_members.get(name)
        and address != other.initial_members[name]
    }


def says_settings_differ(reason: str) -> bool:
    """Whether a connection was refused because the settings differ."""
    return reason.startswith(_DIFFERENCE_PREFIX)


def _initial_members_of(side: Side) -> str:
    return f"{side.node} is told of the members {', '.join(sorted(side.initial_members))}"


def has_moved(node: str, settings: Mapping[str, str], written: Mapping[str, str]) -> bool:
    """Whether the settings and the log agree on no address, among `node` itself and at least one
    other member. `settings` has the address at which `node` listens."""
    known = [name for name in settings if written.get(name)]
    return (
        node in known and len(known) > 1 and all(settings[name] != written[name] for name in known)
    )


def addresses_of(
    name: str, settings: Mapping[str, str], written: Mapping[str, str], *, moved: bool
) -> tuple[str, ...]:
    """The addresses of a member, best first; empty if none is known."""
    sources = (settings,) if moved else (settings, written)
    return tuple(dict.fromkeys(found for each in sources if (found := each.get(name))))
