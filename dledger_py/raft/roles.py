"""The state that belongs to each of the four roles.

These classes contain only data. rules.py handles messages, and raft.py handles ticks.
"""

from collections import deque

from attrs import define, field

from dledger_py.raft.lease import Lease
from dledger_py.raft.progress import FollowerProgress
from dledger_py.raft.statistics import PeerStatistics
from dledger_py.raft.types import (
    Index,
    NodeId,
    RoleName,
    Round,
    Ticket,
    WriteId,
)


@define(eq=False)
class Follower:
    """A passive member that only responds to leaders and candidates (§5.2)."""

    name = RoleName.FOLLOWER


@define(eq=False)
class PreCandidate:
    """A leaderless member that is checking whether it could win an election (thesis §9.6)."""

    name = RoleName.PRE_CANDIDATE
    granted: dict[NodeId, None] = field(factory=dict)


@define(eq=False)
class Candidate:
    """A member that is standing for election. Its own vote counts once `vote_write` is durable."""

    name = RoleName.CANDIDATE
    vote_write: WriteId
    leader_requested: bool = False
    """Whether the leader requested this election (thesis §3.10)."""

    granted: dict[NodeId, None] = field(factory=dict)
    intact: dict[NodeId, None] = field(factory=dict)
    """The members in `granted` that cannot have lost an acknowledged entry."""

    def count(self, voter: NodeId, *, crashed: bool) -> None:
        """Count a vote."""
        self.granted[voter] = None
        if not crashed:
            self.intact[voter] = None


@define(eq=False)
class Leader:
    """The leader of the current term.

    `match`, `last_contact_tick` and `acknowledged_round` have one key per member.
    They always include this node, even while it is being removed.
    """

    name = RoleName.LEADER
    start_index: Index
    """The index of this term's first entry.

    Until that entry is committed, the leader does not know which earlier entries are committed
    (§8).
    """

    followers: dict[NodeId, FollowerProgress]
    match: dict[NodeId, Index]
    """For each member, the index up to which its log is durable and matches the leader's.

    This is `matchIndex` in the Raft paper. Within a term, the index decreases only if the member
    reports a mismatch.
    """

    last_contact_tick: dict[NodeId, int]
    """For each member, the tick of its last response in this term."""

    acknowledged_round: dict[NodeId, Round]
    round: Round = 0
    appends_in_tick: int = 0
    """How often new entries were appended since the last tick."""

    proposals: deque[tuple[Index, Ticket, int]] = field(factory=deque)
    """The index, ticket and size of each uncommitted proposal that this leader has accepted."""

    uncommitted_bytes: int = 0
    reads: deque[tuple[Ticket, Round, Index]] = field(factory=deque)
    """The pending read barriers, as (ticket, last round before the barrier, read index)."""

    configuration_is_final: bool = False
    """Whether the current configuration is known to be committed and is not joint."""

    lease: Lease | None = None
    """The leader's lease, or None if leases are disabled."""

    read_round: Round = 0
    """The value of `round` just before heartbeats were last sent to confirm read barriers."""

    def peer_statistics(self, now: int) -> tuple[PeerStatistics, ...]:
        """Return the replication state of each follower, for metrics."""
        return tuple(
            PeerStatistics(
                peer=peer,
                state=progress.state.value,
                match=self.match[peer],
                next=progress.next,
                in_flight_messages=len(progress.in_flight),
                in_flight_bytes=progress.in_flight_bytes,
                ticks_since_contact=now - self.last_contact_tick[peer],
            )
            for peer, progress in self.followers.items()
        )


type Role = Follower | PreCandidate | Candidate | Leader

ROLES: tuple[type[Role], ...] = (Follower, PreCandidate, Candidate, Leader)
