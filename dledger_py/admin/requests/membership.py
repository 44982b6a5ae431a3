"""Determines the members of each broker group, including those that are not registered.

A name server unregisters a member when the member's connection closes. However, the group's log
lists all members and their addresses, and any running member can report that list.
"""

from collections.abc import Iterable, Mapping, Sequence

from attrs import evolve

from dledger_py.admin.records import NOT_REGISTERED_ID, MemberState
from dledger_py.remoting.commands.routes import BrokerData, ClusterInfo


def merge_cluster_info(responses: Iterable[ClusterInfo]) -> ClusterInfo:
    """Merge the registrations of several name servers.

    If two name servers disagree about a member, the first server takes precedence. A stable address
    takes precedence over member addresses.
    """
    groups: dict[str, BrokerData] = {}
    clusters: dict[str, tuple[str, ...]] = {}
    lost_groups: dict[str, BrokerData] = {}
    standby_groups: dict[str, BrokerData] = {}
    for info in responses:
        for name, group in (info.standby_groups or {}).items():
            known = {*standby_groups.get(name, group).members.values(), *group.members.values()}
            standby_groups[name] = evolve(group, broker_addrs=dict(enumerate(sorted(known), 1)))
        lost_groups |= info.lost_groups or {}
        for name, group in info.broker_addr_table.items():
            existing = groups.setdefault(name, group)
            if existing.member_addrs is not None or group.member_addrs is not None:
                groups[name] = group if existing.member_addrs is None else existing
                continue
            addresses = dict(existing.broker_addrs)
            for broker_id, address in group.broker_addrs.items():
                if address not in addresses.values():
                    addresses.setdefault(broker_id, address)
            groups[name] = evolve(existing, broker_addrs=addresses)
        for cluster, names in info.cluster_addr_table.items():
            clusters[cluster] = tuple(dict.fromkeys((*clusters.get(cluster, ()), *names)))
    return ClusterInfo(
        broker_addr_table=groups,
        cluster_addr_table=clusters,
        lost_groups={name: group for name, group in lost_groups.items() if name not in groups},
        standby_groups=standby_groups or None,
    )


def by_group(members: Iterable[MemberState]) -> Mapping[str, Sequence[MemberState]]:
    """Return the members keyed by broker group, in their original order."""
    groups: dict[str, list[MemberState]] = {}
    for member in members:
        groups.setdefault(member.broker_name, []).append(member)
    return groups


def at_active_site(members: Sequence[MemberState]) -> Sequence[MemberState]:
    """Return the members of a group that belong in routes, or all of them if none does."""
    return [member for member in members if member.belongs_in_routes] or members


def leader_among(members: Iterable[MemberState]) -> MemberState | None:
    """Return the leader among a group's members, or None if there is none.

    If several members claim to be the leader, return the one with the highest term.
    """
    own = of_routed_group(tuple(members))
    leaders = [member for member in own if member.failure is None and member.role == "leader"]
    return max(leaders, key=lambda member: member.term or 0, default=None)


def of_routed_group(members: Sequence[MemberState]) -> list[MemberState]:
    """Omit the processes whose log shares no data directory with the group that has the routes.

    After a restore or a rescue, two groups can run under one name, and their terms are unrelated.
    """
    routed = [m for m in members if m.broker_id != NOT_REGISTERED_ID and fingerprint_of(m)]
    masters = [member for member in routed if member.broker_id == 0]
    known = {number for member in masters or routed for number in fingerprint_of(member)}
    return [
        member
        for member in members
        if not known or "raftFingerprint" not in member.runtime or known & fingerprint_of(member)
    ]


def fingerprint_of(member: MemberState) -> set[str]:
    """Return the numbers that identify a member's group, or none if it does not know them."""
    return parse_names(member.runtime.get("raftFingerprint", ""))


def best_informed(members: Sequence[MemberState]) -> MemberState | None:
    """Return the member that knows a broker group's membership best, or None if none reports it.

    This is the leader if there is one, and otherwise the member with the highest term and the most
    entries.
    """
    reporters = [m for m in of_routed_group(members) if m.runtime.get("raftMembership")]
    return leader_among(reporters) or max(reporters, key=_progress, default=None)


def members_in_log(members: Sequence[MemberState]) -> tuple[MemberState, ...]:
    """Return the members that are recorded in the log of `best_informed`, if there is one.

    They have no statistics. An address is empty if it is unknown.
    """
    if (source := best_informed(members)) is None:
        return ()
    addresses = parse_pairs(source.runtime.get("raftClientAddresses", ""), "=")
    sites = parse_pairs(source.runtime.get("raftSites", ""), "=")
    memberships = parse_pairs(source.runtime["raftMembership"], ":")
    return tuple(
        MemberState(
            cluster=members[0].cluster,
            broker_name=source.broker_name,
            broker_id=NOT_REGISTERED_ID,
            address=addresses.get(node, ""),
            node=node,
            membership=membership,
            site=sites.get(node, ""),
            runtime={},
        )
        for node, membership in memberships.items()
    )


def identify_members(members: Sequence[MemberState]) -> tuple[MemberState, ...]:
    """Fill in each member's node name and membership status, where they can be determined.

    The result is ordered by broker group.
    """
    results = []
    for group in by_group(members).values():
        entries_by_node = {entry.node: entry for entry in members_in_log(group)}
        node_by_address = {
            entry.address: entry.node for entry in entries_by_node.values() if entry.address
        }
        nodes = [
            state.node or state.runtime.get("raftNode") or node_by_address.get(state.address, "")
            for state in group
        ]
        for member, node in zip(group, nodes, strict=True):
            entry = entries_by_node.get(node)
            membership, site = (entry.membership, entry.site) if entry else ("", "")
            results.append(evolve(member, node=node, membership=membership, site=site))
    return tuple(results)


def unregistered_members(members: Sequence[MemberState]) -> tuple[MemberState, ...]:
    """Return the members that appear in their group's log but not in *members*.

    *members* must be the result of `identify_members`. The returned members have no statistics.
    """
    return tuple(
        entry
        for group in by_group(members).values()
        for entry in members_in_log(group)
        if all(member.node != entry.node for member in group)
    )


def _progress(member: MemberState) -> tuple[bool, int, int]:
    has_usable_log = not member.is_outdated and member.site_state != "joining"
    return has_usable_log, member.term or 0, member.index("raftLastIndex") or 0


def permanent_learners(runtime: Mapping[str, str]) -> set[str]:
    """Return the members that never become voters, according to a leader's runtime statistics."""
    return parse_names(runtime.get("raftPermanentLearners", ""))


def parse_names(text: str) -> set[str]:
    """Parse a list of names, such as `n0,n1`."""
    return set(filter(None, text.split(",")))


def parse_pairs(text: str, separator: str) -> dict[str, str]:
    """Parse a list of pairs, such as `n0=a,n1=b`."""
    pairs = (pair.partition(separator) for pair in text.split(",") if pair)
    return {name: value for name, _, value in pairs}
