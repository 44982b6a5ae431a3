"""Leases: a leader answers readers without asking the other members first (thesis §6.4.1). Off by
default (`RaftConfig.lease_ticks`), because they rest on clocks.

    leader     sends a round at tick s, a majority answers it
               -> until s + lease_ticks no other member leads, and barriers pass at once
    follower   hears its leader -> for one election timeout it helps no other member to lead

Invariants:
- A lease begins when the round was *sent*, never when the answer came: answers may be late.
- Leader stickiness: a member that has heard a leader neither votes for another member nor stands
  for election for one election timeout, even if it learns of newer terms or broken connections. A
  member that starts does not know which leader it heard before, so it helps no member for as long.
  That is the price of leases: without them a member asks for votes as soon as the connection to its
  leader breaks.
- Once a leader has asked another member to take over (`TimeoutNow`), which its followers allow, it
  has no lease for the rest of the term.
- A lease is at most half an election timeout, less `SLACK_TICKS`: one member's clock may go up to
  twice as fast as another's.
- Missed ticks are not made up for, so after a stall the core would count on leases that are long
  over. The driver has to notice the stall *before* it asks, and post `ClockStalled`.

Where a lease does not hold, a barrier takes a round of messages (reads.py).
"""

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
    """When a leader sent the rounds that its followers have answered."""

    ticks: int
    since: dict[NodeId, int] = field(factory=_never)
    """Tick in which the latest round was sent that a member has answered."""

    rounds: deque[tuple[Round, int]] = field(factory=deque)
    """(first round of a tick, tick), of the last ticks."""

    revoked: bool = False
    """Whether another member was asked to take over."""

    def begin_tick(self, now: int, last_round: Round) -> None:
        """Rounds after `last_round` are sent at tick `now` or later."""
        self.rounds.append((last_round + 1, now))
        if len(self.rounds) > self.ticks:
            self.rounds.popleft()

    def answered(self, member: NodeId, round: Round) -> None:
        """A member has answered `round`; an old round renews nothing."""
        for first, tick in reversed(self.rounds):
            if round >= first:
                self.since[member] = max(self.since[member], tick)
                return

    def clock_stalled(self) -> None:
        """Forget all rounds: their ticks say nothing about the time any more."""
        self.rounds.clear()
        self.since.clear()


def new_lease(config: RaftConfig) -> Lease | None:
    """The lease of a new leader: no member has answered yet. None if leases are off."""
    return Lease(ticks=config.lease_ticks) if config.lease_ticks else None


def holds(raft: "Raft", leader: "Leader") -> bool:
    """Whether no other member can lead at this tick, and everything acknowledged so far is
    committed here.
    """
    lease = leader.lease
    if lease is None or lease.revoked or raft.commit < leader.start_index:
        return False
    lease.since[raft.node] = raft.now
    return raft.now - raft.configuration.agreed(lease.since) < lease.ticks


@define(eq=False)
class LeaderStickiness:
    """For how long this member helps no other member than its leader to lead."""

    ticks: int
    until: int
    """Its last tick."""

    to: NodeId | None = None

    def renew(self, leader: NodeId, now: int) -> None:
        """The leader was heard."""
        self.to = leader
        self.until = now + self.ticks

    def forbids(self, candidate: NodeId, now: int) -> bool:
        """Whether this member must not help `candidate` to lead."""
        return now <= self.until and candidate != self.to


def initial_stickiness(config: RaftConfig) -> LeaderStickiness | None:
    """What a member starts with: it may have heard any leader just before it stopped. None if
    leases are off.
    """
    timeout = config.election_timeout_ticks
    return LeaderStickiness(ticks=timeout, until=timeout) if config.lease_ticks else None
