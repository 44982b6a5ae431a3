"""The invariants of a broker group with two sites.

- W32: A promotion loses nothing that a majority of the promoted site has applied (see `checks`).
- W33: A member that has been told of a promotion commits nothing more in an earlier epoch.
- W34: A standby member is neither elected nor routed, unless an operator moves the group to its
  site. After healing, the routes contain only the active site (see `settling`).
- W35: The old leader keeps its log until an operator lets it rejoin (see `site_faults`).

What a member has been told is observed where it decodes a message, before it can act on it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import trio
from attrs import define, field

from chaos.sim.mutants.mutant import Patch
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.members import Member
from chaos.sim.nodes.scheduling import TASKS, Tasks
from dledger_py.broker.registration.registrar import Registrar
from dledger_py.ledger import driver
from dledger_py.ledger.machine import RoleView
from dledger_py.ledger.peer_frames import decode_message
from dledger_py.raft.types import AppendEntries, Message
from dledger_py.remoting.commands.routing import RegisterBroker, RegisterReply
from dledger_py.terms import MAIN_SITE, epoch_of

REACTION_S = 0.01
"""The time for the turn of the event loop in which a member is told."""


@define(eq=False)
class SiteChecks:
    """Checks W33 and W34 during one run."""

    members: dict[str, Member]
    fail: Callable[[Violation], None]
    permitted_sites: set[str] = field(factory=lambda: {MAIN_SITE})
    _told: dict[Tasks, tuple[int, float]] = field(factory=dict)
    """The latest epoch of which each process has been told, and the time."""
    _applied: dict[Member, int] = field(factory=dict)

    def observers(self) -> tuple[Patch, ...]:
        """Return the patches that show what the members receive and register."""
        original_register = Registrar._register

        def decode(*frame: Any) -> Message:
            message = decode_message(*frame)
            if type(message) is AppendEntries:
                self._tell(message.term)
            return message

        async def register(*args: Any) -> RegisterReply | None:
            member = self.members.get(TASKS.get().name)
            if member and any(isinstance(argument, RegisterBroker) for argument in args):
                self._check_permitted(member, "registered for the routes")
            reply = await original_register(*args)
            if reply is not None and reply.ledger_promoted_term:
                self._tell(reply.ledger_promoted_term)
            return reply

        return (driver, "decode_message", decode), (Registrar, "_register", register)

    def _tell(self, term: int) -> None:
        if epoch_of(term) > self._told.get(TASKS.get(), (0, 0.0))[0]:
            self._told[TASKS.get()] = epoch_of(term), trio.current_time()

    def check_applied(self, member: Member) -> None:
        if member.process is None or member.process.tasks not in self._told:
            return
        if (ledger := member.ledger) is None:
            return
        epoch, at_s = self._told[member.process.tasks]
        before = self._applied.get(member, ledger.applied_index)
        self._applied[member] = ledger.applied_index
        is_outdated = epoch_of(ledger.view.term) < epoch and trio.current_time() > at_s + REACTION_S
        if is_outdated and ledger.applied_index > before:
            self.fail(
                Violation(
                    f"W33: two sites are writable: {member.name} committed in term "
                    f"{ledger.view.term}, but was told of epoch {epoch} at {at_s:.2f} s"
                )
            )

    def role_changed(self, member: Member, view: RoleView) -> None:
        if view.role == "leader":
            self._check_permitted(member, "was elected")

    def _check_permitted(self, member: Member, action: str) -> None:
        if member.site not in self.permitted_sites:
            self.fail(Violation(f"W34: the standby member {member.name} {action}"))
