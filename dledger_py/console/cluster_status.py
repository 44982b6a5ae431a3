"""The state of all servers at one moment."""

from collections.abc import Sequence

from attrs import frozen

from dledger_py.admin import GroupHealth, Health, MemberState, RaftState, Severity, UnknownName
from dledger_py.admin.records import raft_states


@frozen
class BrokerGroupStatus:
    """One broker group, with its members in the order of their names."""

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
    def is_measured(self) -> bool:
        """Whether any member has reported its figures."""
        return any(member.failure is None for member in self.members)

    @property
    def majority(self) -> int:
        return self.health.voters // 2 + 1

    @property
    def spare_voters(self) -> int:
        """How many more may fail; negative without a quorum."""
        return self.health.voters_ready - self.majority

    @property
    def severity(self) -> Severity:
        found = (each.severity for each in self.health.findings)
        return max(found, key=list(Severity).index, default=Severity.NOTE)

    @property
    def stored_per_s(self) -> float:
        return self.leader.put_per_s if self.leader else 0.0

    @property
    def delivered_per_s(self) -> float:
        return sum(each.get_per_s for each in self.members)

    def state_of(self, node: str) -> RaftState:
        """**Raises** UnknownName."""
        for each in self.states:
            if each.node == node and each.membership:
                return each
        raise UnknownName(f"broker group {self.name!r} has no member {node!r}")


@frozen
class ClusterStatus:
    """What name servers and members said, and what that means."""

    health: Health
    groups: tuple[BrokerGroupStatus, ...]

    @classmethod
    def of(cls, health: Health, members: Sequence[MemberState]) -> "ClusterStatus":
        ordered = sorted(members, key=lambda each: (len(each.node), each.node, each.address))
        groups = (
            BrokerGroupStatus(
                group, tuple(m for m in ordered if m.broker_name == group.broker_name)
            )
            for group in health.groups
        )
        return cls(health, tuple(groups))

    @property
    def absent(self) -> list[str]:
        """The broker groups of which no member responds, not even at the stable address."""
        return [
            group.name
            for group in self.groups
            if not group.is_measured and not group.health.reached_node
        ]

    def group(self, name: str) -> BrokerGroupStatus:
        """**Raises** UnknownName."""
        for each in self.groups:
            if each.name == name:
                return each
        raise UnknownName(f"there is no broker group {name!r}")
