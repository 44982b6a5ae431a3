"""Leadership transfer (thesis §3.10): before a planned stop, or to a member that is better placed.

The leader brings the target's log up to its own, then tells it to campaign at once. Meanwhile it
refuses proposals, because each would put the target behind again:

    refuse proposals -> target matches the leader's last entry -> TimeoutNow -> target's term

Invariants:
- A transfer ends. After one election timeout the leader gives up, reports the failure, and takes
  proposals again: a dead, slow or unreachable target costs no more than that. If the connection to
  it breaks, the leader gives up at once.
- Giving up takes nothing back: a late TimeoutNow may still move leadership, by an election like any
  other. So a transfer can cost a leader time, never entries.
- A member that has lost its leadership waits one more election timeout for news of the next leader,
  since the end of a term does not show which member won.

See also: what the target does with TimeoutNow (rules.py).
"""

from typing import TYPE_CHECKING

from attrs import define

from dledger_py.raft.roles import Leader
from dledger_py.raft.types import (
    Complete,
    NodeId,
    NotLeader,
    Outcome,
    Send,
    Ticket,
    TimeoutNow,
    TransferFailed,
    TransferLeadership,
    Transferred,
)

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


@define(eq=False)
class Transfer:
    """The one transfer under way. It outlives the leadership that it hands over, until it is
    complete.
    """

    ticket: Ticket
    to: NodeId
    deadline_tick: int
    """Tick."""

    sent_tick: int | None = None
    """Tick of the last TimeoutNow, which may get lost and is repeated like a heartbeat."""


def start(raft: "Raft", event: TransferLeadership) -> None:
    """Begin a transfer, or refuse it at once."""
    role = raft.role
    ticket = event.ticket
    to = event.to
    if type(role) is not Leader:
        raft.emit(Complete(ticket=ticket, outcome=NotLeader(leader=raft.leader)))
    elif raft.transfer is not None:
        _refuse(raft, ticket, f"a transfer to {raft.transfer.to} is under way")
    elif to == raft.node:
        raft.emit(Complete(ticket=ticket, outcome=Transferred(leader=to)))
    elif to not in raft.configuration.voters:
        _refuse(raft, ticket, f"{to} is not a voter")
    else:
        deadline_tick = raft.now + raft.config.election_timeout_ticks
        raft.transfer = Transfer(ticket=ticket, to=to, deadline_tick=deadline_tick)
        send_timeout_now(raft, role, raft.transfer)


def send_timeout_now(raft: "Raft", leader: Leader, transfer: Transfer) -> None:
    """Tell the target to campaign, if it has all entries and was not told within a heartbeat's
    time.
    """
    if leader.match.get(transfer.to) != raft.log.last_index:
        return
    sent_tick = transfer.sent_tick
    if sent_tick is None or raft.now - sent_tick >= raft.config.heartbeat_ticks:
        transfer.sent_tick = raft.now
        if leader.lease is not None:
            leader.lease.revoked = True
        raft.emit(Send(to=transfer.to, message=TimeoutNow(term=raft.term)))


def nominate_successor(raft: "Raft", leader: Leader) -> None:
    """Have another voter campaign at once: the leader steps down, and should not cost the others an
    election timeout.

    A hint, sent once. A leader that hears no answers may still reach the others. If the target is
    dead, or does not have the best log after all, the others wait for their timeouts.
    """
    others = [member for member in raft.members if member != raft.node]
    if others:
        foremost = max(others, key=lambda member: leader.match[member])
        raft.emit(Send(to=foremost, message=TimeoutNow(term=raft.term)))


def tick(raft: "Raft", transfer: Transfer) -> None:
    """A tick while a transfer is under way."""
    role = raft.role
    if raft.now >= transfer.deadline_tick:
        fail(raft, f"{transfer.to} did not take over in time")
    elif type(role) is Leader:
        send_timeout_now(raft, role, transfer)


def leadership_ended(raft: "Raft", transfer: Transfer) -> None:
    """This member's term is over: wait for news of the next leader."""
    transfer.deadline_tick = raft.now + raft.config.election_timeout_ticks


def leader_known(raft: "Raft", transfer: Transfer, leader: NodeId) -> None:
    """The next leader is known, and with it the outcome of the transfer."""
    if leader == transfer.to:
        _complete(raft, transfer, Transferred(leader=leader))
    else:
        fail(raft, f"{leader} was elected instead of {transfer.to}")


def fail(raft: "Raft", reason: str) -> None:
    """Give up. If this member still leads, it takes proposals again."""
    transfer = raft.transfer
    assert transfer is not None
    _complete(raft, transfer, TransferFailed(reason=reason))


def _complete(raft: "Raft", transfer: Transfer, outcome: Outcome) -> None:
    raft.transfer = None
    raft.emit(Complete(ticket=transfer.ticket, outcome=outcome))


def _refuse(raft: "Raft", ticket: Ticket, reason: str) -> None:
    raft.emit(Complete(ticket=ticket, outcome=TransferFailed(reason=reason)))
