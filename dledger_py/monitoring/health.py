"""Judges one broker group, for `dledger health` and for /readyz. Pure.

A group is healthy if it has a leader, all its voters follow that leader and have all but the last
`LAG_ENTRIES_MAX` entries of its log, their clocks are correct, and every name server routes sends
to the leader.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Final

from attrs import frozen

LAG_ENTRIES_MAX: Final = 256
"""A member that lacks at most this many entries has caught up: a busy leader is always some entries
ahead. Leadership is handed to a preferred leader under the same condition."""


class Severity(Enum):
    """What a finding means for clients."""

    NOTE = "note"
    """Nothing is missing."""
    DEGRADED = "degraded"
    """All requests are served, with less redundancy than configured."""
    UNAVAILABLE = "unavailable"
    """Something is not served."""


@frozen(kw_only=True)
class Finding:
    """One problem, in a sentence."""

    severity: Severity
    about: str
    """name server, group, route, leader, quorum, member, disk, clock or stable address."""
    text: str
    broker_name: str = ""
    node: str = ""
    address: str = ""


@frozen(kw_only=True)
class MemberReport:
    """What the judge knows of a member."""

    broker_name: str
    node: str
    address: str
    membership: str
    """voter, learner, joining or leaving; empty if it was removed, or does not use Raft."""
    leads: bool
    in_touch: bool
    """Whether it answers, and follows the leader if there is one."""
    failure: str | None = None
    lag: int = 0
    """Committed entries that it lacks."""
    disk_low: bool = False
    disk_free_bytes: int = 0
    disk_floor_bytes: int = 0
    wrong_clock_ms: int = 0
    """How far its wall clock is ahead of the group time; 0 unless that is too far."""


Routes = Mapping[str, Mapping[int, str]]
"""By name server: the address for each broker id of the group."""


def judge_group(members: Sequence[MemberReport], routes: Routes) -> tuple[Finding, ...]:
    """What is missing in the group of these members."""
    leader = next((each for each in members if each.leads), None)
    voters = voters_among(members)
    findings = [_broken(members[0].broker_name, voters, leader)]
    findings += [_of_member(each, leader, counts=each in voters) for each in members]
    findings += [_of_disk(each, leader) for each in members]
    findings += [_of_clock(member) for member in members]
    if leader is not None:
        findings += _of_routes(leader, members, routes)
    return tuple(each for each in findings if each is not None)


def voters_among(members: Sequence[MemberReport]) -> list[MemberReport]:
    """Those that count for a majority; without Raft, all."""
    replicated = any(each.membership for each in members)
    return [each for each in members if each.membership not in ("", "learner") or not replicated]


def _broken(
    name: str, voters: Sequence[MemberReport], leader: MemberReport | None
) -> Finding | None:
    """The finding that a group cannot store messages, because a majority or a leader is missing."""
    in_touch = any(each.in_touch for each in voters)
    old = [each for each in voters if each.membership != "joining"]
    new = [each for each in voters if each.membership != "leaving"]
    for needed in (old, new):  # a change of members takes a majority of both
        majority = len(needed) // 2 + 1
        there = sum(each.in_touch for each in needed)
        if there < majority and any(each.membership for each in voters):
            verb = "takes part" if there == 1 else "take part"
            return Finding(
                severity=Severity.UNAVAILABLE,
                about="quorum",
                text=f"{name} has lost its quorum: {there} of {len(needed)} voters {verb},"
                f" and {majority} are needed",
                broker_name=name,
            )
    if leader is None:
        why = "its members elect one, or cannot reach each other"
        return Finding(
            severity=Severity.UNAVAILABLE,
            about="leader",
            text=f"{name} has no leader: {why if in_touch else 'none of its members answers'}",
            broker_name=name,
        )
    return None


def _of_member(
    member: MemberReport, leader: MemberReport | None, *, counts: bool
) -> Finding | None:
    """The problem of one member; only a note unless the member *counts* for a majority."""
    if member.failure is not None:
        text = f"is down: {member.failure}"
    elif not counts and not member.membership:
        text = f"runs at {member.address}, and its group has removed it: it can be stopped"
    elif leader is None:
        return None
    elif not member.in_touch:
        text = f"runs at {member.address}, but does not follow the leader {leader.node}"
    elif member.lag > LAG_ENTRIES_MAX:
        text = f"is {member.lag} entries behind its leader, and catches up"
    else:
        return None
    learner = member.membership == "learner"
    who = f"{member.node or member.address} of {member.broker_name}"
    return Finding(
        severity=Severity.DEGRADED if counts else Severity.NOTE,
        about="member",
        text=f"{who}{', a learner,' if learner else ''} {text}",
        broker_name=member.broker_name,
        node=member.node,
        address=member.address,
    )


def _of_disk(member: MemberReport, leader: MemberReport | None) -> Finding | None:
    if not member.disk_low:
        return None
    free, floor = member.disk_free_bytes, member.disk_floor_bytes
    consequence = (
        "it refuses messages" if member is leader else "it would refuse messages if it led"
    )
    return Finding(
        severity=Severity.UNAVAILABLE if member is leader else Severity.DEGRADED,
        about="disk",
        text=f"{member.node} of {member.broker_name} has {free >> 20} MiB of disk left, and keeps"
        f" {floor >> 20} MiB free: {consequence}",
        broker_name=member.broker_name,
        node=member.node,
        address=member.address,
    )


def _of_clock(member: MemberReport) -> Finding | None:
    if not member.wrong_clock_ms:
        return None
    return Finding(
        severity=Severity.DEGRADED,
        about="clock",
        text=f"the clock of {member.node} of {member.broker_name}"
        f" {describe_skew(member.wrong_clock_ms)}",
        broker_name=member.broker_name,
        node=member.node,
        address=member.address,
    )


def describe_skew(skew_ms: int) -> str:
    """The end of a sentence about a wrong clock."""
    direction = "ahead of" if skew_ms > 0 else "behind"
    return (
        f"is {describe_span(abs(skew_ms))} {direction} the group time;"
        " check the machine's time synchronisation"
    )


def describe_span(span_ms: int) -> str:
    """A duration in the largest unit of which it has at least two."""
    for unit, unit_ms in (("days", 86_400_000), ("hours", 3_600_000), ("minutes", 60_000)):
        if span_ms >= 2 * unit_ms:
            return f"{span_ms / unit_ms:.0f} {unit}"
    return f"{span_ms / 1000:.0f} seconds"


def _of_routes(
    leader: MemberReport, members: Sequence[MemberReport], routes: Routes
) -> list[Finding]:
    """Name servers that do not send clients to the leader, or do not know a member that runs."""
    name = leader.broker_name
    routed = [address for address, ids in routes.items() if ids.get(0) == leader.address]
    findings = []
    for name_server, ids in routes.items():
        absent = [
            member.node
            for member in members
            if member.failure is None and member.address not in ids.values()
        ]
        if name_server not in routed:
            severity = Severity.DEGRADED if routed else Severity.UNAVAILABLE
            text = f"routes no messages to {leader.node}, which leads {name}"
        elif absent:
            severity = Severity.DEGRADED
            text = f"does not know {', '.join(absent)} of {name}"
        else:
            continue
        findings.append(
            Finding(
                severity=severity,
                about="route",
                text=f"name server {name_server} {text}",
                broker_name=name,
                address=name_server,
            )
        )
    return findings
