"""The invariants of a broker group with two sites.

- W32: A promotion loses nothing that a majority of the promoted site has (see `checks`).
- W33: A member that has been told of a promotion commits nothing more in an earlier epoch.
- W34: A standby member is neither elected nor routed, unless an operator moves the group to its
  site. After healing, the routes contain only the active site (see `settling`).
- W35: The old leader keeps its log until an operator lets it rejoin.
- W39: Once `promote` has returned, no old member that the operator could reach commits anything.
  An old leader soon stops if it can reach a member that knows, or a name server that was reached.
- W40: Clients that can reach the promoted site and its name server soon send and receive again.
- W41: A name server that has known the group with its messages never accepts an empty one in its
  place, and the group with the messages soon gets the routes at every name server.
- W42: A site whose members were reported as `standby`, or are rejoining, can be promoted.
- W43: A promotion loses only writes of the period that it reports.

What a member has been told is observed where it decodes a message, before it can act on it.
`site_disasters` checks what must happen soon.
"""

from collections.abc import Callable
from typing import Any

import trio
from attrs import define, field

from chaos.sim.mutants.planted_bug import Patch
from chaos.sim.nodes.checks import Checks
from chaos.sim.nodes.event_log import Violation
from chaos.sim.nodes.host import Process
from chaos.sim.nodes.members import Member
from chaos.sim.nodes.name_servers import NameServerNode
from chaos.sim.nodes.scheduling import TASKS, Tasks
from dledger_py.broker.registration.registrar import Registrar
from dledger_py.broker.sites.lag import FRESH_S
from dledger_py.ledger.consensus import driver
from dledger_py.ledger.machine import RoleView
from dledger_py.ledger.membership.site_control import SiteControl
from dledger_py.ledger.peers.peer_frames import decode_message
from dledger_py.raft.types import AppendEntries, Message
from dledger_py.remoting.commands.routing import RegisterBroker, RegisterReply
from dledger_py.remoting.commands.sites import SiteStatus
from dledger_py.terms import MAIN_SITE, epoch_of

REACTION_S = 0.01
"""The time for the turn of the event loop in which a member is told."""


@define(eq=False)
class SiteChecks:
    """Checks what must never happen during one run."""

    members: dict[str, Member]
    name_servers: dict[str, NameServerNode]
    checks: Checks
    fail: Callable[[Violation], None]
    permitted_sites: set[str] = field(factory=lambda: {MAIN_SITE})
    _told: dict[Tasks, tuple[int, float]] = field(factory=dict)
    """The latest epoch of which each process has been told, and the time."""
    _applied: dict[Member, int] = field(factory=dict)
    _stopped: dict[Member, tuple[Process | None, int]] = field(factory=dict)
    """The members that the operator could reach, with their process and the epoch that ended."""
    _fenced_s: dict[tuple[str, int], float] = field(factory=dict)
    """When each member was asked to enter the term of a promotion."""
    _knowing: set[Process | None] = field(factory=set)
    """The name servers at which the group has registered since it has had messages."""

    def observers(self) -> tuple[Patch, ...]:
        """Return the patches that show what the members receive and register."""
        original_register, original_fence = Registrar._register, SiteControl.fence

        def decode(*frame: Any) -> Message:
            message = decode_message(*frame)
            if type(message) is AppendEntries:
                self._tell(message.term)
            return message

        async def fence(control: SiteControl, term: int) -> None:
            self._fenced_s.setdefault((TASKS.get().name, term), trio.current_time())
            await original_fence(control, term)

        async def register(registrar: Registrar, address: Any, *args: Any) -> RegisterReply | None:
            member = self.members.get(TASKS.get().name)
            is_routed = any(isinstance(argument, RegisterBroker) for argument in args)
            is_stranger = member is not None and member.machine.address in self.checks.strangers
            if member and is_routed and not is_stranger:
                self._check_permitted(member, "registered for the routes")
            server = next(s for s in self.name_servers.values() if s.config.listen == address.entry)
            process, has_messages = server.process, registrar.state.queues.messages_total > 0
            knew = process in self._knowing
            reply = await original_register(registrar, address, *args)
            if reply is not None and reply.ledger_promoted_term:
                self._tell(reply.ledger_promoted_term)
            elif reply is not None and member and is_routed:
                if is_stranger and knew:
                    text = f"W41: {server.machine.name} has accepted the empty member {member.name}"
                    self.fail(Violation(text))
                elif has_messages and process is not None:
                    self._knowing.add(process)
            return reply

        return (
            (driver, "decode_message", decode),
            (SiteControl, "fence", fence),
            (Registrar, "_register", register),
        )

    def must_have_stopped(self, member: Member, epoch: int) -> None:
        """Record that a promotion has returned, during which the operator could reach a member."""
        self._stopped[member] = member.process, epoch

    def emptied(self, member: Member) -> None:
        self._stopped.pop(member, None)

    def end_disaster(self) -> None:
        self._stopped.clear()
        self._fenced_s.clear()

    def check_declared_loss(self, status: SiteStatus) -> None:
        """Compare the result of `promote` with the first entry that was really lost."""
        fenced_s = self._fenced_s.get((status.node, status.term))
        lost_s = self.checks.lost_since_s.get(epoch_of(status.term))
        if status.state == "active" or status.lag is None or fenced_s is None or lost_s is None:
            return  # The command has found a completed promotion, or reports an unknown loss.
        if (behind_s := status.lag.behind_ms / 1000) + FRESH_S < fenced_s - lost_s:
            self.fail(
                Violation(
                    f"W43: the promotion reported a loss of {behind_s:.2f} s of writes, but lost "
                    f"those of {fenced_s - lost_s:.2f} s"
                )
            )

    def check_log_kept(self, leader: Member, epoch: int) -> None:
        """Check that the old site's leader has no entry of an epoch after this one."""
        if leader.ledger and epoch_of(leader.ledger.log.last_term) > epoch:
            self.fail(Violation(f"W35: {leader.name} gave up its log before it was told to"))

    def _tell(self, term: int) -> None:
        if epoch_of(term) > self._told.get(TASKS.get(), (0, 0.0))[0]:
            self._told[TASKS.get()] = epoch_of(term), trio.current_time()

    def check_applied(self, member: Member) -> None:
        if member.process is None or (ledger := member.ledger) is None:
            return
        before = self._applied.get(member, ledger.applied_index)
        self._applied[member] = ledger.applied_index
        if ledger.applied_index <= before:
            return
        process, ended_epoch = self._stopped.get(member, (None, -1))
        is_bound = process is member.process or self.checks.disks_are_reliable
        if is_bound and ledger.view.role == "leader" and epoch_of(ledger.view.term) <= ended_epoch:
            self.fail(
                Violation(
                    f"W39: two sites are writable: {member.name} committed in term "
                    f"{ledger.view.term}, although the operator could reach it"
                )
            )
        epoch, at_s = self._told.get(member.process.tasks, (0, 0.0))
        if epoch_of(ledger.view.term) < epoch and trio.current_time() > at_s + REACTION_S:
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
