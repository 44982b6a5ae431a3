"""Read barriers (thesis §6.4): when a reader may trust this leader's state.

A barrier notes the commit index. It passes under two conditions. A majority has answered an append
sent *after* the barrier began: so no other member led at that moment. And an entry of the leader's
own term is committed: so the commit index covers what earlier leaders acknowledged.

Invariants:
- Only rounds above the one that a barrier began in confirm it. Rounds are unique within a term, and
  one run of one member leads a term, so an answer to another question cannot confirm it.
- With leases (lease.py) a barrier may pass without a round.
- At most one round of heartbeats for readers is under way. Barriers that begin meanwhile share the
  next. Ordinary appends confirm as well.
"""

from typing import TYPE_CHECKING

from dledger_py.raft import lease, replication
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import ClockStalled, Complete, NotLeader, ReadReady, Ticket

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


def begin_read(raft: "Raft", leader: Leader, ticket: Ticket) -> None:
    """Let a barrier pass by lease, or queue it; the first in the queue starts a round."""
    if lease.holds(raft, leader):
        raft.emit(Complete(ticket=ticket, outcome=ReadReady(index=raft.commit)))
        return
    leader.reads.append((ticket, leader.round, max(raft.commit, leader.start_index)))
    if len(leader.reads) == 1:
        leader.read_round = leader.round
        replication.send_to_all(raft, leader)
        complete_confirmed(raft, leader)  # Alone, this node is its own majority.


def complete_confirmed(raft: "Raft", leader: Leader) -> None:
    """Complete the barriers that a majority has confirmed, and start the next round if others wait
    for it.
    """
    if raft.commit < leader.start_index:
        return
    confirmed = raft.configuration.agreed(leader.answered)
    waiting = leader.reads
    while waiting and waiting[0][1] < confirmed:
        ticket, _, index = waiting.popleft()
        raft.emit(Complete(ticket=ticket, outcome=ReadReady(index=index)))
    if waiting and waiting[0][1] > leader.read_round:
        leader.read_round = leader.round
        replication.send_to_all(raft, leader)


def clock_stalled(raft: "Raft", event: ClockStalled) -> None:
    """The clock stood still: leases that counted on it are over."""
    leader = raft.role
    if type(leader) is Leader and leader.lease is not None:
        leader.lease.clock_stalled()


def refuse_all(raft: "Raft", leader: Leader) -> None:
    """Leadership is lost. A read has no effect, so refusing it is definite."""
    while leader.reads:
        ticket, _, _ = leader.reads.popleft()
        raft.emit(Complete(ticket=ticket, outcome=NotLeader(leader=None)))
