"""Leader leases, which let a leader serve reads without contacting other members (thesis §6.4.1).

Leases are disabled by default (see `RaftConfig.lease_ticks`), because they depend on clocks.

A follower that has heard from the leader does not help to elect another member for one election
timeout. Suppose that the leader sends a round of messages at tick `s` and a majority responds. No
other member can then become the leader before `s + lease_ticks`. Until then, read barriers complete
immediately.

Invariants:
- A lease starts when the round is *sent*, not when the responses arrive, because responses can be
  delayed.
- For one election timeout after hearing from a leader, a member neither votes for another member
  nor starts an election. This rule, called leader stickiness, applies even if the member sees a
  newer term or a broken connection. A member that has just started does not know which leader it
  last heard from, so it denies all votes for the same period. Leases therefore slow down failover.
  Without leases, a member requests votes as soon as its connection to the leader breaks.
- `TimeoutNow` overrides leader stickiness. A leader that sends this message therefore gives up its
  lease for the rest of the term.
- A lease lasts at most `election_timeout_ticks // 2 - SLACK_TICKS` ticks, so one member's clock may
  run up to twice as fast as another's.
- Missed ticks are not replayed, so after a stall the core would rely on a lease that has long
  expired. The driver must detect the stall and post `ClockStalled` *before* it posts a read
  barrier.

Without a valid lease, a read barrier requires a round of messages (see reads.py).
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import TYPE_CHECKING

from attrs import define, field

from dledger_py.raft.config import RaftConfig
from dledger_py.raft.types import NodeId, Round

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft
    from dledger_py.raft.roles import Leader

NEVER = -(1 << 60)


def _never() -> dict[NodeId, int]:
    return defaultdict(lambda: NEVER)


@define(eq=False)
class Lease:
    """Tracks when each acknowledged round was sent."""

    ticks: int
    round_sent_tick: dict[NodeId, int] = field(factory=_never)
    """For each member, the tick at which its latest acknowledged round was sent."""

    rounds: deque[tuple[Round, int]] = field(factory=deque)
    """A (first round, tick) pair for each of the most recent ticks."""

    revoked: bool = False
    """Whether the leader has asked another member to take over."""

    def begin_tick(self, now: int, last_round: Round) -> None:
        """Record that all rounds after `last_round` are sent at tick `now` or later."""
        self.rounds.append((last_round + 1, now))
        if len(self.rounds) > self.ticks:
            self.rounds.popleft()

    def record_response(self, member: NodeId, round: Round) -> None:
        """Record that `member` has responded to `round`. An old round does not renew the lease."""
        for first, tick in reversed(self.rounds):
            if round >= first:
                self.round_sent_tick[member] = max(self.round_sent_tick[member], tick)
                return

    def clock_stalled(self) -> None:
        """Forget all rounds, because their send times are unreliable after a stall."""
        self.rounds.clear()
        self.round_sent_tick.clear()


def new_lease(config: RaftConfig) -> Lease | None:
    """Return the initial lease state of a new leader, or None if leases are disabled."""
    return Lease(ticks=config.lease_ticks) if config.lease_ticks else None


def holds(raft: Raft, leader: Leader) -> bool:
    """Check whether the leader has a valid lease.

    With a valid lease, no other member can be the leader at this tick, and the local commit index
    covers every write that has been acknowledged.
    """
    lease = leader.lease
    if lease is None or lease.revoked or raft.commit < leader.start_index:
        return False
    lease.round_sent_tick[raft.node] = raft.now
    return raft.now - raft.configuration.agreed(lease.round_sent_tick) < lease.ticks


@define(eq=False)
class LeaderStickiness:
    """Tracks the period during which this member may vote only for its current leader."""

    ticks: int
    last_tick: int
    """The last tick of the period."""

    to: NodeId | None = None

    def renew(self, leader: NodeId, now: int) -> None:
        """Restart the period after a message from `leader`."""
        self.to = leader
        self.last_tick = now + self.ticks

    def forbids(self, candidate: NodeId, now: int) -> bool:
        """Check whether this member must withhold its vote from `candidate`."""
        return now <= self.last_tick and candidate != self.to


def initial_stickiness(config: RaftConfig) -> LeaderStickiness | None:
    """Return the initial leader stickiness at startup, or None if leases are disabled.

    The member may have heard from any leader just before it stopped, so at first it does not vote
    for any candidate.
    """
    timeout = config.election_timeout_ticks
    return LeaderStickiness(ticks=timeout, last_tick=timeout) if config.lease_ticks else None
