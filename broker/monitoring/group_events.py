"""Reports events when the leader changes or a member goes down or recovers.

The old leader may stop right after a handover, so the new leader infers the handover from its own
role changes. Only the target of a handover moves directly from follower to candidate in the next
term. Before a normal election, a member first loses contact with the leader and requests pre-votes
in the current term.
"""

from collections.abc import Mapping

from attrs import define, field

from dledger_py.broker.monitoring.events import Events
from dledger_py.ledger.machine import RoleView


@define(eq=False)
class GroupEvents:
    """Detects events by comparing the broker group's current and previous states."""

    events: Events
    _view: RoleView = RoleView(role="follower", term=0, leader=None, ready=False)
    _elected_term: int = -1
    _handover: tuple[str, int] = ("", -1)  # The old leader and the new term.
    _down_members: set[str] = field(factory=set)

    def role_changed(self, view: RoleView, *, at_active_site: bool = True) -> None:
        """Report a change of leader. At another site, a loss of contact does not indicate one."""
        old_view, self._view = self._view, view
        report, leader, term = self.events.report, view.leader, view.term
        if leader is None:
            if old_view.leader is not None and term == old_view.term:
                if at_active_site:
                    text = f"contact with the leader {old_view.leader} was lost"
                    report("leader.lost", old_view.leader, text)
            elif old_view.leader is not None and view.role == "candidate":
                self._handover = old_view.leader, term
        elif term != self._elected_term:
            self._elected_term = term
            old_leader, handover_term = self._handover
            if view.role == "leader" and handover_term == term:
                report(
                    "leader.handed_over", leader, f"{old_leader} handed leadership over to {leader}"
                )
            report("leader.elected", leader, f"{leader} was elected for term {term}")
        elif old_view.leader is None:
            report("member.came_back", leader, f"the leader {leader} is reachable again")

    def update_followers(self, up: Mapping[str, bool]) -> None:
        """Record which followers are responding. `up` is empty unless this member is the leader."""
        for name, is_up in up.items():
            if is_up and name in self._down_members:
                self._down_members.remove(name)
                self.events.report(
                    "member.came_back", name, f"{name} is responding to the leader again"
                )
            elif not is_up and name not in self._down_members:
                self._down_members.add(name)
                self.events.report(
                    "member.went_down", name, f"{name} is not responding to the leader"
                )
        # If another member has become the leader, it reports on the followers instead.
        if self._view.leader is not None:
            self._down_members.intersection_update(up)
