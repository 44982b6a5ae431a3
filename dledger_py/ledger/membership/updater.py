"""Records member metadata in the log and makes learners voters, while this member leads.

Changes are made one at a time, and rejected changes are retried. Unless a learner is permanent or a
standby member, it becomes a voter once it has caught up and its data directory id is in the log
(see `ledger.membership.members`). The steps of a move (see `moves`) have the same conditions. An
application can delay both with a `MembershipGuard`.

In a new group, the metadata of all initial members is recorded in one entry. If a member does not
connect within `INITIAL_MEMBERS_TIMEOUT_S`, its metadata is recorded later.
"""

from typing import Final, Protocol

import structlog
import trio
from attrs import define, evolve, field

from dledger_py.actors import SupervisedTask
from dledger_py.ledger.consensus.driver import Driver
from dledger_py.ledger.errors import LedgerError
from dledger_py.ledger.membership import moves
from dledger_py.ledger.membership.arrivals import admission_objection
from dledger_py.ledger.membership.member_changes import quorum_loss_reason, recently_active_members
from dledger_py.ledger.membership.member_info import decode
from dledger_py.ledger.membership.members import Members
from dledger_py.ledger.peers.links import Links
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import Describe, MakeVoter, NodeId, Remove, Replace, Reset

log = structlog.get_logger()

type Step = Describe | MakeVoter | Remove | Replace | Reset

POLL_INTERVAL_S: Final = 0.1
"""The interval at which learners are checked and rejected changes are retried."""

_NEVER: Final = float("inf")

INITIAL_MEMBERS_TIMEOUT_S: Final = 5.0
"""How long the first leader of a group waits for the initial members to connect."""


class MembershipGuard(Protocol):
    """Protects data that an application stores on the members outside the log."""

    async def new_voter_objection(self, learner: str) -> str | None:
        """Return the reason why `learner` must not become a voter or replace a member, or None."""
        ...

    async def removal_objection(self, member: str) -> str | None:
        """Return the reason why `member` must not be removed, or None."""
        ...


@define(eq=False)
class MembershipUpdater(SupervisedTask):
    """Proposes the membership changes that happen automatically."""

    members: Members
    driver: Driver
    core: Raft
    links: Links
    guard: MembershipGuard | None = None
    blocked_by: str = field(default="", init=False)
    """What the new members were waiting for at the last check."""
    _changed: trio.Event = field(factory=trio.Event, init=False)
    _leader_since: float = field(default=_NEVER, init=False)

    def wake(self) -> None:
        """Wake the task after a change to the role, the configuration or a member's metadata."""
        self._changed.set()

    async def work(self) -> None:
        while True:
            self._changed = trio.Event()
            is_leader = self.driver.view.ready
            self._leader_since = (
                min(self._leader_since, trio.current_time()) if is_leader else _NEVER
            )
            change = await self._next_change() if is_leader else None
            if change is None:
                with trio.move_on_after(
                    POLL_INTERVAL_S if is_leader and self._must_poll() else _NEVER
                ):
                    await self._changed.wait()
                continue
            try:
                await self.driver.change_members(change)
            except LedgerError as error:
                log.debug("members.not_changed", reason=str(error), **_log_fields(change))
                await trio.sleep(POLL_INTERVAL_S)
            else:
                log.info("members.changed", **_log_fields(change))

    def _must_poll(self) -> bool:
        """Check whether the task is waiting for a condition that only polling can detect."""
        members = self.members
        return members.learners != members.standbys or bool(
            members.moves or members.arrivals or members.outdated_details()
        )

    def _may_record_metadata(self) -> bool:
        members = self.members
        deadline = self._leader_since + INITIAL_MEMBERS_TIMEOUT_S
        return members.completed or members.all_voters_connected or trio.current_time() >= deadline

    async def _next_change(self) -> Step | None:
        members = self.members
        if members.changing:
            return None
        if (last_step := moves.last_step(members)) is not None:
            return last_step
        outdated = members.outdated_details()
        if outdated and self._may_record_metadata():
            return moves.description({str(node): details for node, details in outdated})
        configuration, view, objections = self.core.configuration, self.driver.view, []
        for name, step in self._next_steps().items():
            objection = await self._objection(name)
            if self.core.configuration is not configuration or self.driver.view != view:
                return None  # The step is outdated, and the change has woken this task.
            if objection is None:
                self.blocked_by = ""
                return step
            objections.append(objection)
        self.blocked_by = "; ".join(objections)
        return None

    def _next_steps(self) -> dict[str, Step]:
        """Return the change for which each new member is waiting."""
        members = self.members
        steps: dict[str, Step] = {
            name: MakeVoter(node=NodeId(name))
            for name in members.learners
            if name not in members.standbys and not members.stays_learner(name)
        }
        for name in members.arrivals:
            steps[name] = moves.description({name: evolve(members.details[name], arriving=False)})
        return steps | {new: moves.next_step(members, new) for new in members.moves}

    async def _objection(self, name: str) -> str | None:
        """Return the reason why the new member `name` must wait, or None."""
        objection = self._replication_objection(name)
        if name in self.members.arrivals:
            return objection or admission_objection(self.members, self.core, name)
        if objection is None and self.guard is not None:
            objection = await self.guard.new_voter_objection(name)
        old = self.members.moves.get(name, "")
        return objection or quorum_loss_reason(self.core, old, added=(name,))

    def _replication_objection(self, name: str) -> str | None:
        statistics = self.core.statistics()
        peer = next((peer for peer in statistics.peers if peer.peer == name), None)
        if peer is None:
            return None  # It has taken over from a sole voter.
        link = self.links.by_peer.get(name)
        if (
            link is None
            or not link.statistics().connected
            or not self.members.directory_id_of(name)
        ):
            address = " or ".join(self.members.addresses_of(name))
            if link is not None and link.refusal:
                return f"the connection to {name} at {address} is refused: {link.refusal}"
            return f"{name} does not respond at {address}; it is stopped, starting or unreachable"
        if peer.state == "too-far-behind":
            return f"{name} is copying the log"
        # A member that is caught up receives new entries without delay.
        is_caught_up = peer.state == "streaming" or (
            peer.state == "catching-up" and peer.match == statistics.last_index
        )
        if name not in recently_active_members(self.core) or not is_caught_up:
            return (
                f"{name} is copying the log, and lacks {statistics.last_index - peer.match} entries"
            )
        return None


def _log_fields(change: Step) -> dict[str, object]:
    """Return the log fields that describe `change`."""
    match change:
        case MakeVoter(node=node):
            return {"promoted": node}
        case Remove(node=node):
            return {"removed": node}
        case Replace(old=old, new=new):
            return {"promoted": new, "removed": old}
        case Reset(node=node):
            return {"replaced": node}
        case Describe(details=details):
            return {"described": {node: decode(raw).address for node, raw in details}}
