"""Withholds the messages that the Raft core must not see in a group with two sites.

Invariants:
- *A superseded voter keeps its log.* After the other site has been promoted, that log may hold the
  only copy of acknowledged entries. The core would discard them, so it receives no messages of the
  new epoch until an operator has decided. It still learns their term.
- *A standby member does not append entries that its `StandbyGuard` does not accept yet.* It treats
  such an append as a heartbeat, and the leader sends the entries again.

See also: `dledger_py.terms` defines epochs, and `membership.site_control` acts on a promotion.
"""

from collections.abc import Callable, Sequence

from attrs import define, field
from msgspec.structs import replace

from dledger_py.ledger.consensus.applier import Applier
from dledger_py.ledger.membership.members import Members
from dledger_py.ledger.membership.sites import StandbyGuard
from dledger_py.raft.raft import Raft
from dledger_py.raft.types import AppendEntries, Entry, Message, TooFarBehind
from dledger_py.terms import epoch_of, first_term_of, is_promoted_in


@define(eq=False)
class SiteGate:
    """Screens the messages that one member receives."""

    _core: Raft
    _members: Members
    _applier: Applier
    _guard: StandbyGuard | None
    _learn_term: Callable[[int], None]
    _needs_copy: Callable[[], None]
    term_min: int = field(default=0, init=False)
    """Messages of earlier terms need no screening. That is nearly always all of them."""
    superseding_leader: str | None = field(default=None, init=False)
    """The last leader whose messages were withheld."""

    def members_changed(self) -> None:
        self.term_min = 0  # This member may have become a standby member.

    def screen(self, sender: str, message: Message, body: bytes) -> tuple[Message, bytes] | None:
        """Return the message and the body to pass to the core, or None to drop them."""
        if not self._members.is_standby:
            self.term_min = first_term_of(epoch_of(self._applier.applied_term) + 1)
        if self.is_superseded_by(message.term):
            self._learn_term(message.term)
            if type(message) in (AppendEntries, TooFarBehind):
                self.superseding_leader = sender
                self._needs_copy()
            return None
        if type(message) is AppendEntries and self._must_wait_for(message.entries):
            return replace(message, entries=()), b""
        return message, body

    def is_superseded_by(self, term: int) -> bool:
        """Check whether `term` shows that the other site has taken over from this voter."""
        core, members = self._core, self._members
        return (
            epoch_of(term) > epoch_of(core.log.last_term)
            and not is_promoted_in(members.own_site, term)
            and members.is_recorded
            and core.log.may_campaign(core.node, core.commit)
        )

    def _must_wait_for(self, entries: Sequence[Entry]) -> bool:
        if self._guard is None or not self._members.is_standby or self._core.is_fenced:
            return False
        return not self._guard.accepts(entries)
