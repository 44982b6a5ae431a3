"""Compares the peers in a member's settings with its log and with other members' settings.

This module does no I/O.

**Initial members.** Until the log contains a configuration, the settings define the members. If
members had different lists, they could elect two leaders, each supported by a majority of a
different list. A member without a configuration therefore lists its initial members in its hello
(the first frame of a connection), and both sides compare their lists. Once the log contains a
configuration, the settings may be out of date and are not compared.

An existing group may also contact a member that has no configuration yet. In that case, the
member's list must include at least one other member of that group. Otherwise the member would
bootstrap a second group.

**Addresses.** The settings may contain addresses for only some members, whereas the log has an
address for every member. The address from the settings is tried first. The address from the log is
tried next, because the member may have moved since the settings were written.

Invariants:
- A joining member (`ledger.join`) never conflicts with another member. A hello without initial
  members is accepted.
- A group that has moved does not connect to the addresses in its log. If the settings and the log
  disagree on every address, including this member's own, all data directories must have been copied
  or moved together. The original members may still be running at the old addresses under the same
  names. Members therefore use only the addresses in their settings until the first leader has
  written the new addresses to the log.
"""

from collections.abc import Mapping
from typing import Final

from attrs import frozen

from dledger_py.ledger.membership.member_info import Details
from dledger_py.ledger.membership.member_info import decode as decode_details
from dledger_py.ledger.membership.member_info import encode as encode_details
from dledger_py.raft.membership import Configuration, decode, encode
from dledger_py.raft.types import NodeId

INITIAL_MEMBERS_MAX_BYTES: Final = 600
"""The maximum encoded size of the initial member list. A whole hello is limited to 1024 bytes.

A longer list is sent without the addresses.
"""

_DIFFERENCE_PREFIX: Final = "the settings differ: "
"""The prefix of the rejection reason that is sent to a member with conflicting settings.

The prefix is part of the protocol, because a member of a new group stops when it receives a reason
with this prefix.
"""


@frozen(kw_only=True)
class MembershipView:
    """One member's view of the group's membership."""

    node: str
    initial_members: Mapping[str, str]
    """The initial members and their addresses, or empty if the log has a configuration."""
    members: tuple[str, ...]
    """The members according to the log, or empty if the log has no configuration."""


def encode_initial_members(initial_members: Mapping[str, str]) -> bytes:
    """Encode the initial members for a hello. Return empty bytes if the list is too long."""
    names = tuple(NodeId(name) for name in sorted(initial_members))
    if not names:
        return b""
    addresses = tuple(
        (name, encode_details(Details(address=initial_members[name]))) for name in names
    )
    for member_details in (addresses, ()):
        encoded = encode(Configuration(voters=names, details=member_details))
        if len(encoded) <= INITIAL_MEMBERS_MAX_BYTES:
            return encoded
    return b""


def decode_membership_view(node: str, index: int, configuration: bytes) -> MembershipView:
    """Decode the sender's view of the membership from the fields of a hello.

    **Raises** ValueError if the configuration is malformed.
    """
    if not configuration:
        return MembershipView(node=node, initial_members={}, members=())
    decoded = decode(configuration)
    if index:
        return MembershipView(node=node, initial_members={}, members=decoded.members)
    addresses = {name: decode_details(raw).address for name, raw in decoded.details}
    return MembershipView(
        node=node,
        initial_members={name: addresses.get(name, "") for name in decoded.voters},
        members=(),
    )


def contradiction(first: MembershipView, second: MembershipView) -> str | None:
    """Return the reason why the two members cannot belong to the same group.

    Return None if they can, or if there is not enough information to decide.
    """
    if first.initial_members and second.initial_members:
        if first.initial_members.keys() == second.initial_members.keys():
            return None
        return f"{_DIFFERENCE_PREFIX}{_describe_settings(first)}, and {_describe_settings(second)}"
    for initial_member, member in ((first, second), (second, first)):
        if not (initial_member.initial_members and member.members):
            continue
        others = initial_member.initial_members.keys() - {initial_member.node}
        if others.isdisjoint(member.members):
            group = ", ".join(sorted(member.members))
            settings = _describe_settings(initial_member)
            return (
                f"{_DIFFERENCE_PREFIX}{settings}, but {member.node} belongs to a group with the "
                f"members {group}"
            )
    return None


def other_addresses(ours: MembershipView, theirs: MembershipView) -> dict[str, tuple[str, str]]:
    """Return the members whose configured addresses differ between the two views.

    The two members that hold these views are excluded, because a member's address for itself may
    differ from the address that its peers use.
    """
    return {
        name: (address, theirs.initial_members[name])
        for name, address in ours.initial_members.items()
        if name not in (ours.node, theirs.node)
        and theirs.initial_members.get(name)
        and address != theirs.initial_members[name]
    }


def is_settings_conflict(reason: str) -> bool:
    """Check whether `reason` means that a connection was rejected for conflicting settings."""
    return reason.startswith(_DIFFERENCE_PREFIX)


def _describe_settings(side: MembershipView) -> str:
    return f"{side.node} is configured with the members {', '.join(sorted(side.initial_members))}"


def has_moved(node: str, settings: Mapping[str, str], logged_addresses: Mapping[str, str]) -> bool:
    """Check whether every member that is in both the settings and the log has changed its address.

    Both sources must list `node` and at least one other member. In `settings`, the entry for `node`
    must be its listening address.
    """
    common_names = [name for name in settings if logged_addresses.get(name)]
    return (
        node in common_names
        and len(common_names) > 1
        and all(settings[name] != logged_addresses[name] for name in common_names)
    )


def addresses_of(
    name: str, settings: Mapping[str, str], logged_addresses: Mapping[str, str], *, moved: bool
) -> tuple[str, ...]:
    """Return the known addresses of a member in order of preference. There may be none."""
    sources = (settings,) if moved else (settings, logged_addresses)
    return tuple(dict.fromkeys(address for source in sources if (address := source.get(name))))
