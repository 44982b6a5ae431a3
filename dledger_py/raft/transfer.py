"""Leadership transfer (thesis §3.10), used before a planned shutdown or to choose a better leader.

The leader brings the target's log up to date and then sends `TimeoutNow`, which makes the target
start an election immediately. The leader rejects proposals during the transfer, because each new
entry would put the target behind again.

Invariants:
- Every transfer terminates. After one election timeout, the leader aborts the transfer, reports the
  failure and accepts proposals again. A dead, slow or unreachable target therefore blocks proposals
  for at most that long. If the connection to the target breaks, the leader aborts immediately.
- Aborting does not revoke `TimeoutNow`. A delayed message may still cause a change of leader, but
  only through a normal election. A transfer can therefore cause a delay, but never the loss of
  entries.
- A member that has lost its leadership waits up to one more election timeout to hear from the next
  leader, because a new term alone does not show who won the election.

See also: rules.py for how the target handles `TimeoutNow`.
"""

from __future__ import annotations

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
    """A leadership transfer whose outcome is not known yet. It can outlast the leader's term."""

    ticket: Ticket
    to: NodeId
    deadline_tick: int
    """The tick at which the transfer is aborted."""

    sent_tick: int | None = None
    """The tick at which `TimeoutNow` was last sent.

    The message may be lost, so it is resent once per heartbeat interval.
    """


def start(raft: Raft, event: TransferLeadership) -> None:
    """Start a leadership transfer, or reject the request immediately."""
    role = raft.role
    ticket = event.ticket
    to = event.to
    if type(role) is not Leader:
        raft.emit(Complete(ticket=ticket, outcome=NotLeader(leader=raft.leader)))
    elif raft.transfer is not None:
        _refuse(raft, ticket, f"a leadership transfer to {raft.transfer.to} is already in progress")
    elif to == raft.node:
        raft.emit(Complete(ticket=ticket, outcome=Transferred(leader=to)))
    elif to not in raft.configuration.voters:
        _refuse(raft, ticket, f"{to} is not a voter")
    else:
        deadline_tick = raft.now + raft.config.election_timeout_ticks
        raft.transfer = Transfer(ticket=ticket, to=to, deadline_tick=deadline_tick)
        send_timeout_now(raft, role, raft.transfer)


def send_timeout_now(raft: Raft, leader: Leader, transfer: Transfer) -> None:
    """Send `TimeoutNow` once the target has caught up, at most once per heartbeat interval."""
    if leader.match.get(transfer.to) != raft.log.last_index:
        return
    sent_tick = transfer.sent_tick
    if sent_tick is None or raft.now - sent_tick >= raft.config.heartbeat_ticks:
        transfer.sent_tick = raft.now
        if leader.lease is not None:
            leader.lease.revoked = True
        raft.emit(Send(to=transfer.to, message=TimeoutNow(term=raft.term)))


def nominate_successor(raft: Raft, leader: Leader) -> None:
    """Ask the most up-to-date voter to start an election as this leader steps down.

    This saves the other members from waiting for an election timeout. The message is only a hint
    and is sent once. It is sent even after a loss of quorum, because the network may have failed in
    only one direction. If the target is dead or its log is not up to date, the other members wait
    for their election timeouts as usual.
    """
    others = [member for member in raft.members if member != raft.node]
    if others:
        successor = max(others, key=lambda member: leader.match[member])
        raft.emit(Send(to=successor, message=TimeoutNow(term=raft.term)))


def tick(raft: Raft, transfer: Transfer) -> None:
    """Abort the transfer if it has timed out. Otherwise resend `TimeoutNow` when due."""
    role = raft.role
    if raft.now >= transfer.deadline_tick:
        fail(raft, f"{transfer.to} did not take over in time")
    elif type(role) is Leader:
        send_timeout_now(raft, role, transfer)


def leadership_ended(raft: Raft, transfer: Transfer) -> None:
    """Extend the deadline after a loss of leadership, to wait for the next leader."""
    transfer.deadline_tick = raft.now + raft.config.election_timeout_ticks


def on_leader_elected(raft: Raft, transfer: Transfer, leader: NodeId) -> None:
    """Complete the transfer. It has succeeded if the new `leader` is the target."""
    if leader == transfer.to:
        _complete(raft, transfer, Transferred(leader=leader))
    else:
        fail(raft, f"{leader} was elected instead of {transfer.to}")


def fail(raft: Raft, reason: str) -> None:
    """Abort the transfer. If this member is still the leader, it accepts proposals again."""
    transfer = raft.transfer
    assert transfer is not None
    _complete(raft, transfer, TransferFailed(reason=reason))


def _complete(raft: Raft, transfer: Transfer, outcome: Outcome) -> None:
    raft.transfer = None
    raft.emit(Complete(ticket=transfer.ticket, outcome=outcome))


def _refuse(raft: Raft, ticket: Ticket, reason: str) -> None:
    raft.emit(Complete(ticket=ticket, outcome=TransferFailed(reason=reason)))
