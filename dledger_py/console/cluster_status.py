"""A snapshot of the state of all servers."""

from collections.abc import Sequence
from contextlib import suppress
from math import inf

from attrs import frozen

from dledger_py.admin import GroupHealth, Health, MemberState, RaftState, Severity, UnknownName
from dledger_py.admin.machines.layout import Machine, machines_of
from dledger_py.admin.records import raft_states
from dledger_py.monitoring.disk_space import WARNING_SHARE, used_share


@frozen(kw_only=True)
class Disk:
    """The disk of one member. A figure is None if the member does not report it."""

    member: MemberState
    used_share: float | None
    free_bytes: int | None
    log_bytes: int | None
    is_full: bool
    """Whether the free space is below the floor."""
    is_measuring: bool
    """Whether the member started too recently to know the trend."""
    full_in_s: float | None
    """The time until the disk is full at its recent rate. It is infinite if there is no growth."""

    @property
    def is_filling(self) -> bool:
        """Whether `health` warns about this disk."""
        return (self.used_share or 0) >= WARNING_SHARE

    @classmethod
    def of(cls, member: MemberState) -> Disk:
        free, growth = member.index("diskFreeBytes"), member.index("diskGrowthBytesPerSecond")
        first, end = member.index("commitLogMinOffset"), member.index("commitLogMaxOffset")
        used, full_in_s, share = member.index("diskUsedBytes"), None, None
        room = max(0, (free or 0) - (member.index("diskFloorBytes") or 0))
        if free is not None and growth is not None:
            full_in_s = room / growth if growth else inf
        if used is not None:
            share = used_share(used_bytes=used, room_bytes=room)
        else:  # RocketMQ and release 0.11 report only the share of the whole disk.
            with suppress(KeyError, ValueError):
                share = float(member.runtime["commitLogDiskRatio"])
        return cls(
            member=member,
            used_share=share,
            free_bytes=free,
            log_bytes=None if first is None or end is None else end - first,
            is_full=member.runtime.get("diskRefusesSends") == "true",
            is_measuring=member.runtime.get("diskGrowthBytesPerSecond") == "",
            full_in_s=full_in_s,
        )


@frozen
class BrokerGroupStatus:
    """The state of one broker group, with its members sorted by name."""

    health: GroupHealth
    members: tuple[MemberState, ...]

    @property
    def name(self) -> str:
        return self.health.broker_name

    @property
    def states(self) -> tuple[RaftState, ...]:
        return raft_states(self.members)

    @property
    def leader(self) -> MemberState | None:
        name = self.health.leader
        return next((m for m in self.members if name and name in (m.node, m.address)), None)

    @property
    def has_statistics(self) -> bool:
        """Whether any member has reported its statistics."""
        return any(member.failure is None for member in self.members)

    @property
    def sites(self) -> list[str]:
        """The names of the members' sites."""
        return sorted({member.site for member in self.members} - {""})

    @property
    def majority(self) -> int:
        return self.health.voters // 2 + 1

    @property
    def spare_voters(self) -> int:
        """How many more voter failures the group can tolerate. Negative if there is no quorum."""
        return self.health.voters_ready - self.majority

    @property
    def severity(self) -> Severity:
        severities = (finding.severity for finding in self.health.findings)
        return max(severities, key=list(Severity).index, default=Severity.NOTE)

    @property
    def stored_per_s(self) -> float:
        return self.leader.put_per_s if self.leader else 0.0

    @property
    def delivered_per_s(self) -> float:
        return sum(member.get_per_s for member in self.members)

    def state_of(self, node: str) -> RaftState:
        """Return the Raft state of a member. **Raises** UnknownName if it is not in the group."""
        for state in self.states:
            if state.node == node and state.membership:
                return state
        raise UnknownName(f"broker group {self.name!r} has no member {node!r}")


@frozen
class ClusterStatus:
    """The responses from the name servers and members, and the resulting health status."""

    health: Health
    groups: tuple[BrokerGroupStatus, ...]

    @classmethod
    def of(cls, health: Health, members: Sequence[MemberState]) -> ClusterStatus:
        sorted_members = sorted(
            members, key=lambda member: (len(member.node), member.node, member.address)
        )
        groups = (
            BrokerGroupStatus(
                group, tuple(m for m in sorted_members if m.broker_name == group.broker_name)
            )
            for group in health.groups
        )
        return cls(health, tuple(groups))

    @property
    def disks(self) -> list[Disk]:
        """The disks of the members that responded."""
        members = (member for group in self.groups for member in group.members)
        return [Disk.of(member) for member in members if member.failure is None]

    @property
    def machines(self) -> tuple[Machine, ...]:
        return machines_of(member for group in self.groups for member in group.members)

    def group(self, name: str) -> BrokerGroupStatus:
        """Return the named broker group. **Raises** UnknownName if it does not exist."""
        for group in self.groups:
            if group.name == name:
                return group
        raise UnknownName(f"broker group {name!r} does not exist")
