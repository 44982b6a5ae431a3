"""Read barriers, which determine when it is safe to read the leader's state (thesis §6.4).

A barrier records the commit index and completes when two conditions are met. First, a majority must
have responded to an append that was sent *after* the barrier started, which proves that there was
no newer leader at that time. Second, an entry from the leader's current term must be committed,
which ensures that the commit index covers everything that earlier leaders acknowledged.

Invariants:
- A barrier is confirmed only by rounds that were sent after it started. Round numbers are unique
  within a term, and a member never leads the same term again after a restart. A response to an
  earlier request therefore cannot confirm the barrier.
- If the leader has a valid lease (see lease.py), a barrier completes without a round.
- At most one round of barrier heartbeats is in flight at a time. Barriers that start in the
  meantime share the next round. Ordinary appends also confirm barriers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dledger_py.raft import lease, replication
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import ClockStalled, Complete, NotLeader, ReadReady, Ticket

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


def begin_read(raft: Raft, leader: Leader, ticket: Ticket) -> None:
    """Complete a barrier immediately if the lease is valid, and queue it otherwise.

    The first barrier in the queue starts a round of heartbeats.
    """
    if lease.holds(raft, leader):
        raft.emit(Complete(ticket=ticket, outcome=ReadReady(index=raft.commit)))
        return
    leader.reads.append((ticket, leader.round, max(raft.commit, leader.start_index)))
    if len(leader.reads) == 1:
        leader.read_round = leader.round
        replication.send_to_all(raft, leader)
        complete_confirmed(raft, leader)  # A single voter is a majority by itself.


def complete_confirmed(raft: Raft, leader: Leader) -> None:
    """Complete the barriers that a majority has confirmed, and start another round if needed."""
    if raft.commit < leader.start_index:
        return
    confirmed_round = raft.configuration.agreed(leader.acknowledged_round)
    waiting = leader.reads
    while waiting and waiting[0][1] < confirmed_round:
        ticket, _, index = waiting.popleft()
        raft.emit(Complete(ticket=ticket, outcome=ReadReady(index=index)))
    if waiting and waiting[0][1] > leader.read_round:
        leader.read_round = leader.round
        replication.send_to_all(raft, leader)


def clock_stalled(raft: Raft, event: ClockStalled) -> None:
    """Invalidate the leader's lease, because the clock has stalled."""
    leader = raft.role
    if type(leader) is Leader and leader.lease is not None:
        leader.lease.clock_stalled()


def refuse_all(raft: Raft, leader: Leader) -> None:
    """Reject all queued barriers after a loss of leadership.

    A read has no side effects, so the outcome is definite.
    """
    while leader.reads:
        ticket, _, _ = leader.reads.popleft()
        raft.emit(Complete(ticket=ticket, outcome=NotLeader(leader=None)))
