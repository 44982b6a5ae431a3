"""The members of each broker group, including those that no name server knows.

A name server forgets a member whose connection ends. The log of the group lists all members, and
each member that answers reports the list with their addresses.
"""

from collections.abc import Iterable, Mapping, Sequence

from attrs import evolve, frozen

from dledger_py.admin.records import NOT_REGISTERED_ID, MemberState
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo


@frozen(kw_only=True)
class ListedMember:
    """One member, as its group's log has it."""

    node: str
    membership: str
    """voter, learner, joining or leaving."""
    address: str
    """Where clients reach it; empty if the group does not know, or its version does not tell."""


def merged(found: Iterable[ClusterInfo]) -> ClusterInfo:
    """The knowledge of several name servers in one; where two differ about a member, the first
    counts. A stable address takes precedence over the addresses of members."""
    groups: dict[str, BrokerData] = {}
    clusters: dict[str, tuple[str, ...]] = {}
    lost: dict[str, BrokerData] = {}
    for info in found:
        lost |= info.lost_groups or {}
        for name, group in info.broker_addr_table.items():
            known = groups.setdefault(name, group)
            if known.member_addrs is not None or group.member_addrs is not None:
                groups[name] = group if known.member_addrs is None else known
                continue
            addresses = dict(known.broker_addrs)
            for broker_id, address in group.broker_addrs.items():
                if address not in addresses.values():
                    addresses.setdefault(broker_id, address)
            groups[name] = evolve(known, broker_addrs=addresses)
        for cluster, names in info.cluster_addr_table.items():
            clusters[cluster] = tuple(dict.fromkeys((*clusters.get(cluster, ()), *names)))
    return ClusterInfo(
        broker_addr_table=groups,
        cluster_addr_table=clusters,
        lost_groups={name: group for name, group in lost.items() if name not in groups},
    )


def by_group(members: Iterable[MemberState]) -> Mapping[str, Sequence[MemberState]]:
    """The members of each broker group, in their order."""
    groups: dict[str, list[MemberState]] = {}
    for member in members:
        groups.setdefault(member.broker_name, []).append(member)
    return groups


def leader_among(members: Iterable[MemberState]) -> MemberState | None:
    """The leader of a group: of several members that report to lead, the one with the highest
    term."""
    leading = [each for each in members if each.failure is None and each.role == "leader"]
    return max(leading, key=lambda each: each.term or 0, default=None)


def listed(members: Sequence[MemberState]) -> tuple[ListedMember, ...]:
    """The members of a group from the leader's log, or else from the log of the member with the
    highest term and the most entries; none if no member reports them."""
    answering = [each for each in members if each.runtime.get("raftMembership")]
    if not answering:
        return ()
    teller = leader_among(answering) or max(answering, key=_progress)
    addresses = _pairs(teller.runtime.get("raftClientAddresses", ""), "=")
    memberships = _pairs(teller.runtime["raftMembership"], ":")
    return tuple(
        ListedMember(node=node, membership=membership, address=addresses.get(node, ""))
        for node, membership in memberships.items()
    )


def identified(members: Sequence[MemberState]) -> tuple[MemberState, ...]:
    """The same members, group by group, each with its name and membership as far as its group knows
    them."""
    found = []
    for group in by_group(members).values():
        known = {each.node: each for each in listed(group)}
        at = {each.address: each.node for each in known.values() if each.address}
        nodes = [
            each.node or each.runtime.get("raftNode") or at.get(each.address, "") for each in group
        ]
        unnamed = [number for number, node in enumerate(nodes) if not node]
        left = known.keys() - set(nodes)
        if len(unnamed) == len(left) == 1:  # a version that does not tell addresses
            (nodes[unnamed[0]],) = left
        for member, node in zip(group, nodes, strict=True):
            membership = known[node].membership if node in known else ""
            found.append(evolve(member, node=node, membership=membership))
    return tuple(found)


def unregistered(members: Sequence[MemberState]) -> tuple[MemberState, ...]:
    """Members of the same groups that are not among *members*, without figures. *members* are
    `identified`."""
    found = []
    for name, group in by_group(members).items():
        present = {each.node for each in group}
        found += [
            MemberState(
                cluster=group[0].cluster,
                broker_name=name,
                broker_id=NOT_REGISTERED_ID,
                address=each.address,
                node=each.node,
                membership=each.membership,
                runtime={},
            )
            for each in listed(group)
            if each.node not in present
        ]
    return tuple(found)


def _progress(member: MemberState) -> tuple[int, int]:
    last = member.runtime.get("raftLastIndex", "")
    return member.term or 0, int(last) if last.isdecimal() else 0


def _pairs(text: str, separator: str) -> dict[str, str]:
    """`n0=a,n1=b`"""
    found = (each.partition(separator) for each in text.split(",") if each)
    return {name: value for name, _, value in found}
