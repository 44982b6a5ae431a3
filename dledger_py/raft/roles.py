"""The four roles: data only. See rules.py for what they do with messages, raft.py for ticks."""

from collections import deque
from typing import TypeAlias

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
    """Passive (§5.2): answers leaders and candidates."""

    name = RoleName.FOLLOWER


@define(eq=False)
class PreCandidate:
    """Has lost its leader and asks whether it could win an election (thesis §9.6)."""

    name = RoleName.PRE_CANDIDATE
    granted: dict[NodeId, None] = field(factory=dict)


@define(eq=False)
class Candidate:
    """Campaigns in its own term; its vote for itself counts once `vote_write` is durable."""

    name = RoleName.CANDIDATE
    vote_write: WriteId
    called: bool = False
    """Whether the leader itself has asked for this campaign (thesis §3.10)."""

    granted: dict[NodeId, None] = field(factory=dict)


@define(eq=False)
class Leader:
    """Leads its term. The dictionaries have one key per member, and always one for this node, even
    when it is being removed.
    """

    name = RoleName.LEADER
    start_index: Index
    """The no-op of this term: until it is committed, the leader does not know what else is (§8)."""

    followers: dict[NodeId, FollowerProgress]
    match: dict[NodeId, Index]
    """Up to where each member's log equals this one and is durable there. Within a term it falls
    only when the member itself says that it does not match.
    """

    heard: dict[NodeId, int]
    """Tick of the last answer in this term."""

    answered: dict[NodeId, Round]
    round: Round = 0
    proposals: deque[tuple[Index, Ticket, int]] = field(factory=deque)
    """(index, ticket, size) of what was proposed here and is not yet committed."""

    uncommitted_bytes: int = 0
    reads: deque[tuple[Ticket, Round, Index]] = field(factory=deque)
    """(ticket, last round before it was asked, index to apply first)."""

    configuration_is_final: bool = False
    """Whether the configuration in force is known to be committed and not joint, with this node in
    it.
    """

    lease: Lease | None = None
    """None if leases are off."""

    read_round: Round = 0
    """The last round before the heartbeats that were sent for readers."""

    def peer_statistics(self, now: int) -> tuple[PeerStatistics, ...]:
        """How the followers get entries, for metrics."""
        return tuple(
            PeerStatistics(
                peer=peer,
                state=progress.state.value,
                match=self.match[peer],
                next=progress.next,
                in_flight_messages=len(progress.in_flight),
                in_flight_bytes=progress.in_flight_bytes,
                ticks_since_contact=now - self.heard[peer],
            )
            for peer, progress in self.followers.items()
        )


Role: TypeAlias = Follower | PreCandidate | Candidate | Leader

ROLES: tuple[type[Role], ...] = (Follower, PreCandidate, Candidate, Leader)
