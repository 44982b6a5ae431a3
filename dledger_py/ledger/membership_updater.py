"""Records member metadata in the log and promotes learners, while this member is the leader.

Changes are made one at a time, and rejected changes are retried. Unless a learner is permanent or a
standby member, it is promoted once it has caught up and its data directory id is in the log (see
`ledger.members`). An application can delay the promotion with a `MembershipGuard`.

In a new group, the metadata of all initial members is recorded in one entry. If a member does not
connect within `INITIAL_MEMBERS_TIMEOUT_S`, its metadata is recorded later.
"""

from __future__ import annotations

from typing import Final, Protocol

import structlog
import trio
from attrs import define, field

from dledger_py.actors import SupervisedTask
from dledger_py.ledger.driver import Driver
from dledger_py.ledger.errors import LedgerError
from dledger_py.ledger.member_info import decode, encode
from dledger_py.ledger.members import Members
from dledger_py.raft.types import Describe, NodeId, Promote

log = structlog.get_logger()

POLL_INTERVAL_S: Final = 0.1
"""The interval at which learners are checked and rejected changes are retried."""

_NEVER: Final = float("inf")

INITIAL_MEMBERS_TIMEOUT_S: Final = 5.0
"""How long the first leader of a group waits for the initial members to connect."""


class MembershipGuard(Protocol):
    """Protects data that an application stores on the members outside the log."""

    async def promotion_objection(self, learner: str) -> str | None:
        """Return the reason why `learner` must not become a voter yet, or None."""
        ...

    async def removal_objection(self, member: str) -> str | None:
        """Return the reason why `member` must not be removed, or None."""
        ...


@define(eq=False)
class MembershipUpdater(SupervisedTask):
    """Proposes the membership changes that happen automatically."""

    members: Members
    driver: Driver
    guard: MembershipGuard | None = None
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
        return members.learners != members.standbys or bool(members.outdated_details())

    def _may_record_metadata(self) -> bool:
        members = self.members
        deadline = self._leader_since + INITIAL_MEMBERS_TIMEOUT_S
        return members.completed or members.all_voters_connected or trio.current_time() >= deadline

    async def _next_change(self) -> Describe | Promote | None:
        if self.members.changing:
            return None
        outdated = self.members.outdated_details()
        if outdated and self._may_record_metadata():
            return Describe(details=tuple((node, encode(details)) for node, details in outdated))
        for name in self.members.learners:
            may_promote = name in self.members.voters_at(self.members.active_site)
            if not (may_promote and self.driver.is_caught_up(name)):
                continue
            directory_id = self.members.directory_id_of(name)
            if self.guard is not None and await self.guard.promotion_objection(name):
                continue
            if self.members.directory_id_of(name) == directory_id:  # It was not replaced meanwhile.
                return Promote(node=NodeId(name))
        return None


def _log_fields(change: Describe | Promote) -> dict[str, object]:
    """Return the log fields that describe `change`."""
    if isinstance(change, Promote):
        return {"promoted": change.node}
    return {"described": {node: decode(raw).address for node, raw in change.details}}
