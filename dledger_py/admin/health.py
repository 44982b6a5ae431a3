"""Whether a cluster is healthy, judged by the answers of its name servers and members. Pure.

See also: the rules for one group, which /readyz shares (`dledger_py.monitoring.health`).
"""

from collections.abc import Mapping, Sequence

from attrs import evolve, frozen

from dledger_py.admin.membership import by_group, leader_among
from dledger_py.admin.records import MemberState, NameServerState, StableAddressState
from dledger_py.admin.stable_addresses import judge_stable_address, out_of_reach
from dledger_py.monitoring.health import (
    LAG_ENTRIES_MAX,
    Finding,
    MemberReport,
    Severity,
    judge_group,
    voters_among,
)

__all__ = ["LAG_ENTRIES_MAX", "Finding", "GroupHealth", "Health", "Severity", "judge"]


@frozen(kw_only=True)
class GroupHealth:
    """One broker group."""

    cluster: str
    broker_name: str
    leader: str
    """The member that leads; empty if there is none."""
    term: int | None
    voters: int
    """Members that count for a majority; for other brokers, all that are registered."""
    voters_ready: int
    """The leader, and those that follow it and have caught up; without a leader, those that
    answer."""
    findings: tuple[Finding, ...] = ()
    stable_address: str = ""
    """The address that clients get instead of the members' addresses; empty if there is none."""
    reached_node: str = ""
    """The member that responded at the stable address; empty if none did, or it was not tried."""

    @property
    def is_seen_from_outside(self) -> bool:
        """Whether only the stable address could be reached, so that the voters are unknown."""
        return bool(self.reached_node) and not self.voters_ready


@frozen(kw_only=True)
class Health:
    """The result of `judge`."""

    name_servers: tuple[NameServerState, ...]
    groups: tuple[GroupHealth, ...]
    findings: tuple[Finding, ...]
    """All problems, the worst first."""

    @property
    def severity(self) -> Severity:
        """The worst of the findings; NOTE if there are none."""
        return self.findings[0].severity if self.findings else Severity.NOTE

    @property
    def healthy(self) -> bool:
        """Whether nothing is missing."""
        return self.severity is Severity.NOTE

    @property
    def serves(self) -> bool:
        """Whether every group serves requests, possibly without one of its members."""
        return self.severity is not Severity.UNAVAILABLE


def judge(
    name_servers: Sequence[NameServerState],
    members: Sequence[MemberState],
    *,
    expected: Sequence[str] = (),
    stable: Sequence[StableAddressState] = (),
) -> Health:
    """The health of a cluster. *members* come from `Admin.cluster_list`; *expected* names broker
    groups that have to be there, whether or not a name server knows them. *stable* comes from
    `Admin.stable_address_states`."""
    answering = [each for each in name_servers if each.info is not None]
    found = [_silent(each, bool(answering)) for each in name_servers if each.info is None]
    grouped = by_group(members)
    groups = [
        _with_stable_address(_judge_group(name, group, answering), group, answering, stable)
        for name, group in sorted(grouped.items())
    ]
    if answering:
        found += [
            Finding(
                severity=Severity.UNAVAILABLE,
                about="group",
                text=f"{name}: no member of this group is registered with a name server",
                broker_name=name,
            )
            for name in dict.fromkeys(expected)
            if name not in grouped
        ]
        if not grouped and not expected:
            found.append(
                Finding(
                    severity=Severity.UNAVAILABLE,
                    about="group",
                    text="no broker is registered with "
                    + ", ".join(each.address for each in answering),
                )
            )
    found += [finding for group in groups for finding in group.findings]
    worst_first = list(Severity)[::-1]
    return Health(
        name_servers=tuple(name_servers),
        groups=tuple(groups),
        findings=tuple(sorted(found, key=lambda each: worst_first.index(each.severity))),
    )


def _judge_group(
    name: str, members: Sequence[MemberState], name_servers: Sequence[NameServerState]
) -> GroupHealth:
    leader = leader_among(members) or _master_among(members)
    views = [_view(each, leader) for each in members]
    routes = {each.address: _route(each, name) for each in name_servers}
    voters = voters_among(views)
    ready = [each for each in voters if each.in_touch and each.lag <= LAG_ENTRIES_MAX]
    return GroupHealth(
        cluster=members[0].cluster,
        broker_name=name,
        leader="" if leader is None else leader.node or leader.address,
        term=None if leader is None else leader.term,
        voters=len(voters),
        voters_ready=len(ready),
        findings=judge_group(views, routes),
    )


def _with_stable_address(
    group: GroupHealth,
    members: Sequence[MemberState],
    name_servers: Sequence[NameServerState],
    stable: Sequence[StableAddressState],
) -> GroupHealth:
    name = group.broker_name
    states = [state for state in stable if state.broker_name == name]
    working = next((state for state in states if state.failure is None), None)
    if working is not None and all(member.failure for member in members):
        group = _judge_from_outside(group, members, working)
    shown = (name_server.stable_addresses.get(name) for name_server in name_servers)
    return evolve(
        group,
        findings=(*group.findings, *judge_stable_address(members, name_servers, states)),
        stable_address=next(filter(None, shown), ""),
        reached_node="" if working is None else working.runtime.get("raftNode", ""),
    )


def _judge_from_outside(
    group: GroupHealth, members: Sequence[MemberState], state: StableAddressState
) -> GroupHealth:
    """A group of which only the stable address can be reached. It serves if the member there knows
    a leader; whether it has all its voters cannot be seen."""
    name, leader = group.broker_name, state.runtime.get("raftLeader", "")
    error = out_of_reach(name, state.address, (member.address for member in members))
    unknown = Finding(
        severity=Severity.DEGRADED,
        about="member",
        text=f"{error.reason}. Their state is unknown",
        broker_name=name,
    )
    leaderless = Finding(
        severity=Severity.UNAVAILABLE,
        about="leader",
        text=f"{name} has no leader, according to the member at its stable address",
        broker_name=name,
    )
    return evolve(
        group,
        leader=leader,
        term=int(state.runtime["raftTerm"]) if leader else None,
        findings=(unknown,) if leader else (leaderless, unknown),
    )


def _view(member: MemberState, leader: MemberState | None) -> MemberReport:
    wrong_clock = member.runtime.get("clockIsWrong") == "true"
    return MemberReport(
        broker_name=member.broker_name,
        node=member.node,
        address=member.address,
        membership=member.membership,
        leads=member is leader,
        failure=member.failure,
        in_touch=_is_in_touch(member, leader),
        lag=_lag(member, leader),
        disk_low=member.runtime.get("diskRefusesSends") == "true",
        disk_free_bytes=member.index("diskFreeBytes") or 0,
        disk_floor_bytes=member.index("diskFloorBytes") or 0,
        wrong_clock_ms=int(member.runtime["clockSkewMs"]) if wrong_clock else 0,
    )


def _route(name_server: NameServerState, broker_name: str) -> Mapping[int, str]:
    group = name_server.info.broker_addr_table.get(broker_name) if name_server.info else None
    return group.broker_addrs if group else {}


def _silent(name_server: NameServerState, others_answer: bool) -> Finding:
    why = str(name_server.error)
    if not why.startswith(name_server.address):  # it refused, as a broker does
        refusal = name_server.error.args[0] if name_server.error else why
        why = f"{name_server.address} {refusal}: is it a name server?"
    return Finding(
        severity=Severity.DEGRADED if others_answer else Severity.UNAVAILABLE,
        about="name server",
        text=f"name server {why}",
        address=name_server.address,
    )


def _master_among(members: Sequence[MemberState]) -> MemberState | None:
    """The leader of a group that does not replicate by Raft."""
    masters = [
        each
        for each in members
        if each.broker_id == 0 and each.failure is None and "raftRole" not in each.runtime
    ]
    return masters[0] if masters else None


def _is_in_touch(member: MemberState, leader: MemberState | None) -> bool:
    """Whether it answers, and follows the leader if there is one."""
    if member.failure is not None:
        return False
    if leader is None or member is leader or "raftRole" not in member.runtime:
        return True
    return member.runtime.get("raftLeader") == leader.node and member.term == leader.term


def _lag(member: MemberState, leader: MemberState | None) -> int:
    """Entries known to be on a majority's disks that are not on its own."""
    if leader is None:
        return 0
    durable, committed = member.index("raftDurableIndex"), leader.index("raftCommittedIndex")
    return 0 if durable is None or committed is None else max(0, committed - durable)
