"""Reports the disks that are filling, and the commands that free their space.

A broker group gets a finding for each such disk, and then one for each step of the advice. The
steps are computed for the disk that decides whether sends are refused, or else for the fullest one.

This module does no I/O.
"""

import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from attrs import evolve, frozen

from dledger_py.admin.definitions.units import format_retention
from dledger_py.admin.records import MemberState
from dledger_py.monitoring.disk_space import (
    POPS_SHARE,
    RECOVERY_SHARE,
    WARNING_SHARE,
    Holder,
    Holdings,
    of_majority,
    used_share,
)
from dledger_py.monitoring.health import Finding, Severity
from dledger_py.remoting.commands.json_bodies import MalformedBody, decode_body
from dledger_py.remoting.commands.retention_rules import parse_rule
from dledger_py.remoting.commands.topic_prefixes import DEAD_LETTER_PREFIX
from dledger_py.values.sizes import format_size

MINOR_SHARE: Final = 0.1
"""Nobody is asked to delete something that is less than this share of what holds the space."""

FOREIGN_SHARE_MIN: Final = 0.2  # The indexes of small messages take almost this much.

AMPLE_BYTES: Final = 10 << 30
"""With this much room, a disk that mostly other programs use is only worth a note. Otherwise no
cluster on a workstation would count as healthy.
"""

LOWERED_FLOOR_FACTOR: Final = 1.25
"""A floor of this multiple of the free space permits everything except sends."""


@frozen(kw_only=True)
class _Disk:
    """One member's view of its file system."""

    member: MemberState
    used_bytes: int
    free_bytes: int
    floor_bytes: int
    own_bytes: int
    """What this member stores."""
    brokers_bytes: int
    """What all members on this file system store."""

    @property
    def room_bytes(self) -> int:
        return self.free_bytes - self.floor_bytes

    @property
    def share(self) -> float:
        return used_share(used_bytes=self.used_bytes, room_bytes=self.room_bytes)

    @property
    def is_full(self) -> bool:
        return self.member.runtime.get("diskRefusesSends") == "true"

    @property
    def foreign_bytes(self) -> int:
        return max(0, self.used_bytes - self.brokers_bytes)

    @property
    def has_foreign_files(self) -> bool:
        """Whether other programs' files are worth naming. The broker's indexes count as such."""
        return self.foreign_bytes > FOREIGN_SHARE_MIN * self.used_bytes

    @property
    def excess_bytes(self) -> int:
        """What must be freed to end the warning, with a margin."""
        return int(self.used_bytes - RECOVERY_SHARE * (self.used_bytes + self.room_bytes))

    @property
    def has_needlessly_low_floor(self) -> bool:
        """Whether the floor has been lowered, and restoring it would cause no warning."""
        configured_bytes = self.member.index("diskConfiguredFloorBytes") or 0
        restored = evolve(self, floor_bytes=configured_bytes)
        return self.floor_bytes < configured_bytes and restored.share < WARNING_SHARE

    @property
    def is_ample(self) -> bool:
        return self.room_bytes > AMPLE_BYTES and self.foreign_bytes > self.brokers_bytes


def disk_findings(
    members: Sequence[MemberState], leader: MemberState | None, cluster: Sequence[MemberState]
) -> list[Finding]:
    """Evaluate the disks of a broker group. `cluster` has the members of all broker groups."""
    disks = [_disk_of(member, cluster) for member in members if "diskFreeBytes" in member.runtime]
    filling = [disk for disk in disks if disk.is_full or _has_warning(disk)]
    deciding = _deciding_disk(members, disks)
    if leader is None:
        is_refusing = deciding is not None and deciding.is_full
    else:  # Release 0.11 reports only its own disk.
        refusal = leader.runtime.get("groupRefusesSends") or leader.runtime.get("diskRefusesSends")
        is_refusing = refusal == "true"
    findings = [_describe(disk, is_refusing=is_refusing) for disk in filling]
    if is_refusing and leader is not None and not any(disk.is_full for disk in filling):
        text = f"{leader.broker_name} refuses sends until a majority of its voters reports room"
        findings.append(_finding(leader, Severity.UNAVAILABLE, text))
    if pressing := [disk for disk in filling if not disk.is_ample]:
        disk = deciding if deciding in pressing else max(pressing, key=lambda disk: disk.share)
        steps = list(_steps(disk, leader, decides=disk is deciding, is_refusing=is_refusing))
        others = (other for other in pressing if other is not disk and other.has_foreign_files)
        steps += map(_remove_other_files, others)
        texts = (f"to make room in {disk.member.broker_name}, {step}" for step in steps)
        findings += [_finding(disk.member, Severity.NOTE, text) for text in texts]
    elif disks and all(disk.has_needlessly_low_floor for disk in disks):
        findings.append(_restore_floor(disks[0].member))
    stopped = leader.runtime.get("diskStoppedMembers", "").split(",") if leader else ()
    return findings + [_restart(m) for m in members if m.failure and m.node and m.node in stopped]


def _restore_floor(member: MemberState) -> Finding:
    name = member.broker_name
    restore = _command("updateBrokerConfig", "-b", name, "-k", "diskFloorBytes", "-v", "")
    text = f"{name} has room for its configured floor of free disk space again: {restore}"
    return _finding(member, Severity.NOTE, text)


def _restart(member: MemberState) -> Finding:
    replace = _command("replaceMember", "-b", member.broker_name, "-m", member.node)
    text = (
        f"{member.node} of {member.broker_name} stopped with a full disk; free or add space and "
        "start it, or, once the log fits and the other voters are healthy, empty its data "
        f"directory, start it, and run {replace}"
    )
    return _finding(member, Severity.NOTE, text)


def _has_warning(disk: _Disk) -> bool:
    return "diskUsedBytes" in disk.member.runtime and disk.share >= WARNING_SHARE


def _disk_of(member: MemberState, cluster: Sequence[MemberState]) -> _Disk:
    def place(state: MemberState) -> tuple[str, str]:
        return state.address.rpartition(":")[0], state.runtime.get("diskId") or state.address

    sharers = [other for other in cluster if place(other) == place(member)]
    return _Disk(
        member=member,
        used_bytes=member.index("diskUsedBytes") or 0,
        free_bytes=member.index("diskFreeBytes") or 0,
        floor_bytes=member.index("diskFloorBytes") or 0,
        own_bytes=member.index("storedBytes") or 0,
        brokers_bytes=sum(other.index("storedBytes") or 0 for other in sharers),
    )


def _deciding_disk(members: Sequence[MemberState], disks: Sequence[_Disk]) -> _Disk | None:
    """Return the fullest disk of the majority that has the most room."""
    roles = ("voter", "joining", "leaving")
    voters = [disk for disk in disks if disk.member.membership in roles]
    if not voters:
        return None
    count = sum(member.membership in roles for member in members)
    room_bytes = of_majority((disk.room_bytes for disk in voters), count)
    return next(disk for disk in voters if disk.room_bytes == room_bytes)


def _describe(disk: _Disk, *, is_refusing: bool) -> Finding:
    member = disk.member
    text = (
        f"the disk of {member.node} of {member.broker_name} is {disk.share:.0%} full: "
        f"{format_size(disk.free_bytes)} are free, and {format_size(disk.floor_bytes)} must stay "
        "free; "
    )
    if disk.is_full and is_refusing:
        return _finding(member, Severity.UNAVAILABLE, f"{text}sends are refused")
    if disk.is_full:
        text += "the other members continue, but this one stops if no space is left"
    else:
        text += "sends are refused when a majority of the voters reaches 100%"
    return _finding(member, Severity.NOTE if disk.is_ample else Severity.DEGRADED, text)


def _finding(member: MemberState, severity: Severity, text: str) -> Finding:
    return Finding(
        severity=severity,
        about="disk",
        text=text,
        broker_name=member.broker_name,
        node=member.node,
        address=member.address,
    )


def _steps(
    disk: _Disk, leader: MemberState | None, *, decides: bool, is_refusing: bool
) -> Iterator[str]:
    """Yield the advice for a disk, in the order in which to follow it."""
    name, is_blocking = disk.member.broker_name, decides and is_refusing
    if is_blocking and disk.free_bytes < POPS_SHARE * disk.floor_bytes:
        floor_bytes = _rounded(int(disk.free_bytes * LOWERED_FLOOR_FACTOR))
        yield (
            "first lower the floor, so that it has a leader and consumers can continue: "
            f"{_change(name, 'diskFloorBytes', floor_bytes)}"
        )
    is_foreign = disk.foreign_bytes >= max(disk.excess_bytes, disk.brokers_bytes)
    if disk.has_foreign_files:
        yield _remove_other_files(disk)
    # Messages are not given up for another program's files while a majority has room.
    is_minor = disk.brokers_bytes < MINOR_SHARE * disk.used_bytes or (is_foreign and not decides)
    holdings = _holdings_of(leader)
    if not is_minor and leader is not None and holdings is not None:
        is_stuck = is_refusing and bool(leader.runtime.get("archiveTrimmingDelay"))
        yield from _free_messages(disk, holdings, is_stuck=is_stuck)
    elif not is_minor and (leader is None or "diskHoldings" in leader.runtime):
        yield "run `dledger health` again in a few seconds, when a leader has measured the messages"
    if is_blocking and holdings is not None and not is_foreign and _is_too_small(disk, holdings):
        floor_bytes = _rounded(disk.free_bytes // 4)
        yield (
            "enlarge its disks, or lower the floor, which is too high for them: "
            f"{_change(name, 'diskFloorBytes', floor_bytes)}"
        )


def _holdings_of(leader: MemberState | None) -> Holdings | None:
    with suppress(MalformedBody):
        if leader is not None and (text := leader.runtime.get("diskHoldings")):
            return decode_body(Holdings, text.encode())
    return None


def _is_too_small(disk: _Disk, holdings: Holdings) -> bool:
    """Check whether sends would be refused even without all the messages that can be deleted."""
    freed_bytes = holdings.held_bytes + holdings.spare_bytes + holdings.released_bytes
    freed_bytes = freed_bytes * disk.brokers_bytes // max(1, disk.own_bytes)
    return disk.room_bytes + freed_bytes < MINOR_SHARE * disk.floor_bytes


def _remove_other_files(disk: _Disk) -> str:
    return (
        f"enlarge the disk of {disk.member.node}, or remove other programs' files, which hold "
        f"{format_size(disk.foreign_bytes)} of the file system of "
        f"{disk.member.runtime.get('diskDirectory', 'its data directory')}"
    )


def _free_messages(disk: _Disk, holdings: Holdings, *, is_stuck: bool) -> Iterator[str]:
    """Yield the steps that free this broker group's part of the excess.

    Unfinished messages are named only if trimming the log is not enough. If `is_stuck`, they cannot
    be archived, so they hold the finished messages after them too.
    """
    needed_bytes = disk.excess_bytes * disk.own_bytes // max(1, disk.brokers_bytes)
    needed_bytes -= holdings.released_bytes
    missing_bytes = needed_bytes - (0 if is_stuck else holdings.spare_bytes)
    is_worthwhile = is_stuck or holdings.held_bytes >= MINOR_SHARE * disk.own_bytes
    spare_bytes, has_steps = holdings.spare_bytes, False
    for holder in holdings.holders if is_worthwhile else ():
        if missing_bytes <= 0 or holder.size_bytes < MINOR_SHARE * holdings.holders[0].size_bytes:
            break
        yield _release(holder, missing_bytes + holdings.segment_bytes)
        has_steps = True
        missing_bytes -= holder.size_bytes
        needed_bytes -= holder.size_bytes - holder.log_bytes
        spare_bytes += holder.log_bytes
    # The messages that stay may be the oldest, and the log exceeds its limit by a segment.
    limit_bytes = (
        spare_bytes + holdings.active_segment_bytes - needed_bytes - holdings.segment_bytes
    )
    least_bytes = min(holdings.segment_bytes // 4, holdings.active_segment_bytes)
    limit_bytes = _rounded(max(limit_bytes, least_bytes))
    is_limited = 0 < holdings.limit_bytes <= 2 * limit_bytes and (
        holdings.log_bytes - holdings.limit_bytes >= min(needed_bytes, spare_bytes)
    )
    if needed_bytes > 0 and spare_bytes > MINOR_SHARE * holdings.segment_bytes and not is_limited:
        effect = (
            "finished messages sooner"
            if holdings.keeps_unfinished
            else "the oldest messages, even unfinished ones, because keep_unfinished is off"
        )
        yield (
            f"limit the log, which holds {format_size(holdings.log_bytes)}; this deletes {effect}: "
            f"{_change(disk.member.broker_name, 'retentionBytes', limit_bytes)}"
        )
    elif not has_steps and missing_bytes <= 0:
        yield "wait for up to half a minute, while it deletes the messages that were released"
    elif not has_steps:
        yield "enlarge its disks, because its messages would free little"


def _release(holder: Holder, needed_bytes: int) -> str:
    """Return the step that frees a holder's space."""
    what, topic = holder.describe(), holder.topic
    purges = [_command("purgeQueue", "-g", group, "-t", topic) for group in holder.groups]
    deletion = _command("deleteTopic", "-t", topic)
    rule = parse_rule(holder.rule or {})
    if holder.kind == "backlog":
        return f"consume the backlog of {what}, or drop it: {' and '.join(purges)}"
    if holder.kind == "dead letters":
        group = topic.removeprefix(DEAD_LETTER_PREFIX)
        commands = [_command("discardDeadLetters", "-g", group, "--all"), *purges]
        return f"discard {what}: {' and '.join(commands)}"
    if holder.kind == "transactions":
        return f"discard {what}: {_command('discardTransactions', '--all')}"
    if holder.kind == "scheduled" and holder.groups:
        purge = _command("purgeQueue", "-g", holder.groups[0], "-t", topic, "--scheduled")
        return f"drop {what}, together with the backlog of {holder.groups[0]}: {purge}"
    if holder.kind == "unread":
        return f"start a consumer for {what}, give it a retention rule, or delete it: {deletion}"
    if rule is not None and not rule.compacted:
        kept_share = max(0, 1 - needed_bytes / holder.size_bytes)
        size_bytes = _rounded(int(holder.stored_bytes * kept_share))
        shorter = format_retention(evolve(rule, forever=False, size_bytes=size_bytes))
        return (
            f"keep less than {what}: {_command('updateTopic', '-t', topic, '--retention', shorter)}"
        )
    if holder.kind in ("scheduled", "rule"):
        return f"delete {what}, together with the topic: {deletion}"
    return f"enlarge its disks, because it keeps {what}"


def _rounded(size_bytes: int) -> int:
    """Round a size down by at most a tenth, to a positive number that is short to write."""
    unit = next((unit for unit in (1 << 30, 1 << 20, 1 << 10) if size_bytes >= 10 * unit), 1)
    return max(1, size_bytes - size_bytes % unit)


def _change(broker_name: str, key: str, size_bytes: int) -> str:
    value = format_size(size_bytes, exact=True).replace(" ", "")
    return _command("updateBrokerConfig", "-b", broker_name, "-k", key, "-v", value)


def _command(*words: str) -> str:
    return f"`dledger admin {shlex.join(words)}`"
