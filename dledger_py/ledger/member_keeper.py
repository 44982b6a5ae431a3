"""While this member leads: writes the members' details into the log, and makes learners voters.

Changes are made one at a time, and refused ones are tried again. A learner becomes a voter once its
data directory id is in the log (see `members`) and it has caught up, unless it is to stay a
learner. The first time, all initial members are written down together; those that do not connect
within `INITIAL_MEMBERS_S` follow later.
"""

from __future__ import annotations

from typing import Final

import structlog
import trio
from attrs import define, field

from dledger_py.actors import SupervisedTask
from dledger_py.ledger.details import decode, encode
from dledger_py.ledger.driver import Driver
from dledger_py.ledger.errors import LedgerError
from dledger_py.ledger.members import Members
from dledger_py.raft.types import Describe, NodeId, Promote

log = structlog.get_logger()

LOOK_S: Final = 0.1
"""How often learners are checked, and refused changes are tried again."""

_NEVER: Final = float("inf")

INITIAL_MEMBERS_S: Final = 5.0
"""How long a first leader waits for the initial members to connect."""


@define(eq=False)
class MemberKeeper(SupervisedTask):
    """Proposes the changes that are due."""

    members: Members
    driver: Driver
    _news: trio.Event = field(factory=trio.Event, init=False)
    _leads_since: float = field(default=_NEVER, init=False)

    def look(self) -> None:
        """Check again: a role, the configuration or a member's details have changed."""
        self._news.set()

    async def work(self) -> None:
        while True:
            self._news = trio.Event()
            leads = self.driver.view.ready
            self._leads_since = min(self._leads_since, trio.current_time()) if leads else _NEVER
            change = self._next_change() if leads else None
            if change is None:
                with trio.move_on_after(LOOK_S if leads and self._waits() else _NEVER):
                    await self._news.wait()
                continue
            try:
                await self.driver.change_members(change)
            except LedgerError as error:
                log.debug("members.not_changed", reason=str(error), **_log_fields(change))
                await trio.sleep(LOOK_S)
            else:
                log.info("members.changed", **_log_fields(change))

    def _waits(self) -> bool:
        """Whether a change may become due without a further event."""
        members = self.members
        return bool(members.learners) or bool(members.outdated_details())

    def _may_describe(self) -> bool:
        members = self.members
        deadline = self._leads_since + INITIAL_MEMBERS_S
        return members.completed or members.all_heard or trio.current_time() >= deadline

    def _next_change(self) -> Describe | Promote | None:
        if self.members.changing:
            return None
        outdated = self.members.outdated_details()
        if outdated and self._may_describe():
            return Describe(details=tuple((node, encode(details)) for node, details in outdated))
        for name in self.members.learners:
            known = self.members.directory_id_of(name) and not self.members.stays_learner(name)
            if known and self.driver.is_caught_up(name):
                return Promote(node=NodeId(name))
        return None


def _log_fields(change: Describe | Promote) -> dict[str, object]:
    """A change for a log line."""
    if isinstance(change, Promote):
        return {"promoted": change.node}
    return {"described": {node: decode(raw).address for node, raw in change.details}}
