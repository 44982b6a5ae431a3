"""The Raft state machine of one member.

`Raft.step(event)` returns the effects that the caller must perform. Writes must be performed in the
order given, and other effects may be performed in any order.

Invariants:
- The core does not read a clock, generate random numbers, do I/O or log anything. It counts time in
  ticks, receives a random number generator from the caller, and expresses everything else as
  effects.
- Effects are returned immediately (`emit`), except for messages that depend on this member's
  durable state (`send_once_durable`). Such messages (votes, vote requests, acknowledgements and
  rejections) all contain a term. They are sent once all earlier writes are durable, and are dropped
  if the term changes first. A leader sends appends immediately, so that replication runs in
  parallel with its own disk write.
- A leader counts itself towards a majority only for entries that are durable on its own disk.
  `Commit` never includes an entry that is not durable locally.
- A leader steps down and stops sending heartbeats if a disk write has been pending for one election
  timeout, or if it has not heard from a majority for that long.
- The core never iterates over a set. It visits members in the order of the configuration.

See also: rules.py (message handling), replication.py (sending entries), reads.py (read barriers),
writes.py (durability), transfer.py (leadership transfer), changes.py (membership changes),
far_behind.py (followers that need trimmed entries) and promotion.py (forced promotion).
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from dledger_py.raft import changes, follower_log, lease, promotion, reads, replication, transfer
from dledger_py.raft.config import RaftConfig
from dledger_py.raft.log_view import LogView, with_margin
from dledger_py.raft.membership import Configuration
from dledger_py.raft.progress import FollowerProgress
from dledger_py.raft.proposals import propose, propose_all
from dledger_py.raft.roles import Candidate, Follower, Leader, PreCandidate, Role
from dledger_py.raft.rules import RULES, STALE
from dledger_py.raft.statistics import RaftStatistics
from dledger_py.raft.timer import ElectionTimer
from dledger_py.raft.types import (
    REQUESTS,
    ChangeMembers,
    ClockStalled,
    Commit,
    Complete,
    Effect,
    ElectableChanged,
    EntriesRead,
    Entry,
    Event,
    Fence,
    HardState,
    Index,
    Kind,
    LossRisk,
    LossRiskChanged,
    Lost,
    Message,
    NodeId,
    NotLeader,
    PeerUnreachable,
    Persist,
    Persisted,
    PreVote,
    Propose,
    ProposeAll,
    ProtocolViolation,
    ReadBarrier,
    Received,
    Receiving,
    RequestVote,
    RequestVoteNow,
    RoleChanged,
    RoleName,
    Round,
    Send,
    StandbysChanged,
    TakeOver,
    Term,
    TermLearned,
    Tick,
    TransferLeadership,
    Trimmed,
    WriteId,
)
from dledger_py.raft.writes import HeldMessages, Writes
from dledger_py.terms import epoch_of

ROUND_MAX: Round = 1 << 62
"""A number higher than any real round, so that the leader counts itself in every round."""


class Raft:
    """The Raft state machine of one member. It starts as a follower with no known leader."""

    __slots__ = (
        "_announced",
        "_effects",
        "_electable",
        "_handlers",
        "_held_messages",
        "_last_role_change",
        "_role_changed",
        "_tail_bytes_unchecked",
        "_writes",
        "change",
        "commit",
        "config",
        "configuration",
        "fell_behind_term",
        "leader",
        "log",
        "loss_risk",
        "members",
        "node",
        "now",
        "peers",
        "role",
        "standbys",
        "stickiness",
        "term",
        "timer",
        "transfer",
        "vote",
    )

    def __init__(
        self,
        *,
        config: RaftConfig,
        log: LogView,
        hard_state: HardState,
        random: Callable[[int], int],
        electable: bool = True,
        loss_risk: LossRisk = LossRisk.NONE,
    ) -> None:
        """Create the core from the recovered log and hard state, which must both be durable.

        `random(n)` must return a number in `range(n)`, as `random.Random(seed).randrange` does. The
        first call to `step` reports the entries up to `hard_state.commit` as committed.
        """
        if hard_state.commit > log.last_index:
            raise ValueError(
                f"the commit index is {hard_state.commit}, "
                f"but the log ends at index {log.last_index}"
            )
        if hard_state.term < log.last_term:
            raise ValueError(
                f"the current term is {hard_state.term}, but the log ends in term {log.last_term}"
            )
        self.config = config
        self.node = config.node
        self.log = log
        self.term: Term = hard_state.term
        self.vote: NodeId | None = hard_state.vote
        # Trimmed entries are always committed, even if the saved commit index is lower.
        self.commit: Index = max(hard_state.commit, log.first_index - 1)
        log.set_initial_configuration(Configuration(voters=config.members))
        self._use_configuration()
        self.role: Role = Follower()
        self.leader: NodeId | None = None
        self.transfer: transfer.Transfer | None = None
        self.change: changes.PendingChange | None = None
        self.fell_behind_term: Term = 0
        self.loss_risk = loss_risk
        self.standbys: tuple[NodeId, ...] = ()
        self.now = 0
        self.stickiness = lease.initial_stickiness(config)
        self.timer = ElectionTimer(config, random)
        self._electable = electable
        self._writes = Writes(log.last_index)
        self._held_messages = HeldMessages()
        self._tail_bytes_unchecked = with_margin(
            min(config.tail_bytes_max, config.replicated_bytes_max)
        )
        self._announced: Index = log.first_index - 1
        self._role_changed = False
        self._last_role_change = RoleChanged(
            role=RoleName.FOLLOWER, term=hard_state.term, leader=None
        )
        self._effects: list[Effect] = []
        # The argument type is Any because each handler accepts a different type of event.
        self._handlers: dict[type[Event], Callable[[Any], None]] = {
            Tick: self._on_tick,
            Received: self._on_received,
            Receiving: partial(follower_log.keep_contact, self),
            Propose: partial(propose, self),
            ProposeAll: partial(propose_all, self),
            Persisted: self._on_persisted,
            ReadBarrier: self._on_read_barrier,
            PeerUnreachable: self._on_peer_unreachable,
            EntriesRead: self._on_entries_read,
            Trimmed: self._on_trimmed,
            ClockStalled: partial(reads.clock_stalled, self),
            ElectableChanged: self._on_electable_changed,
            LossRiskChanged: self._on_loss_risk_changed,
            TransferLeadership: partial(transfer.start, self),
            ChangeMembers: partial(changes.begin, self),
            StandbysChanged: self._on_standbys_changed,
            TermLearned: lambda event: self.learn_term(event.term),
            Fence: partial(promotion.fence, self),
            TakeOver: partial(promotion.take_over, self),
        }
        self.timer.start_soon(self._rank())
        self._announce()

    def step(self, event: Event) -> list[Effect]:
        """Process one event and return the resulting effects in order.

        **Raises** `ProtocolViolation` (an AssertionError) if an invariant is violated. The caller
        must then stop the process.
        """
        self._handlers[event.__class__](event)
        effects = self._effects
        self._effects = []
        if self._role_changed:
            self._role_changed = False
            role_change = RoleChanged(role=self.role.name, term=self.term, leader=self.leader)
            if role_change != self._last_role_change:
                self._last_role_change = role_change
                effects.insert(0, role_change)
        return effects

    # --------------------------------------------------------------------------------------- events

    def _on_tick(self, event: Tick) -> None:
        self.now += 1
        if self.transfer is not None:
            transfer.tick(self, self.transfer)
        role = self.role
        if type(role) is Leader:
            self._tick_leader(role)
            return
        timer = self.timer
        timer.elapsed += 1
        if timer.elapsed >= timer.timeout:
            self._start_pre_vote()
        elif timer.elapsed % self.config.heartbeat_ticks == 0:
            self._request_votes(role)

    def _on_received(self, event: Received) -> None:
        """Compare the message's term with the current term (§5.1), then apply the matching rule."""
        sender = event.sender
        message = event.message
        if sender not in self.peers and type(message) not in REQUESTS:
            return
        self.timer.last_message_tick = self.now
        if message.term != self.term:
            if message.term < self.term:
                STALE[type(message)](self, sender, message)
                return
            if type(message) in (PreVote, RequestVote) and self.has_recent_leader_contact(sender):
                # An election would only disrupt a working cluster (§6). If the sender really has a
                # higher term, the leader will learn that term when the sender rejects an append.
                return
            self._adopt_term(message.term)
        RULES[self.role.__class__, message.__class__](self, sender, message)

    def _on_persisted(self, event: Persisted) -> None:
        self._writes.finish(event.write)
        role = self.role
        if type(role) is Leader:
            role.match[self.node] = self._writes.durable_index
            self.commit_if_agreed(role)
        elif type(role) is Candidate:
            self._count_own_vote(role)
        self._announce()
        for to, message in self._held_messages.pop_ready(self._writes.durable_write):
            self._effects.append(Send(to=to, message=message))
        if self.log.tail_bytes > self._tail_bytes_unchecked:
            self._shrink_tail()

    def _shrink_tail(self) -> None:
        """Drop old entries from memory, especially those that no follower still needs."""
        self.log.shrink_tail(self._writes.durable_index, self.config.tail_bytes_max)
        matches = self.role.match.values() if type(self.role) is Leader else ()
        self.log.shrink_tail(min((self._announced, *matches)), self.config.replicated_bytes_max)

    def _on_read_barrier(self, event: ReadBarrier) -> None:
        role = self.role
        if type(role) is Leader:
            reads.begin_read(self, role, event.ticket)
        else:
            self.emit(Complete(ticket=event.ticket, outcome=NotLeader(leader=self.leader)))

    def _on_peer_unreachable(self, event: PeerUnreachable) -> None:
        """Handle a broken connection to a peer.

        A leader stops streaming to the peer and starts probing it. A follower that has lost the
        connection to its leader starts an election without waiting for a full election timeout.
        """
        peer = event.peer
        role = self.role
        if type(role) is Leader:
            if peer in role.followers:
                start = role.match[peer] + 1
                if start == 1 and (self.loss_risk is not LossRisk.NONE or epoch_of(self.term)):
                    start = role.start_index  # The follower will not skip to its commit index.
                start = max(start, self.log.first_index)
                role.followers[peer].probe_from(start, role.round)
            if self.transfer is not None and self.transfer.to == peer:
                transfer.fail(self, f"the connection to {peer} was lost")
        elif self.leader == peer:
            self.leader = None
            self._role_changed = True
            self.timer.start_soon(self._rank(without=peer))

    def _on_entries_read(self, event: EntriesRead) -> None:
        role = self.role
        if type(role) is Leader:
            replication.send_entries_read(self, role, event)

    def _on_trimmed(self, event: Trimmed) -> None:
        if event.first_index - 1 > self._announced:
            raise ProtocolViolation(
                f"received {event}, but entries have been applied only up to index "
                f"{self._announced}"
            )
        self.log.trim_before(event.first_index)

    def _on_electable_changed(self, event: ElectableChanged) -> None:
        self._electable = event.electable
        if not event.electable and type(self.role) is not Follower:
            self.step_down()

    def _on_loss_risk_changed(self, event: LossRiskChanged) -> None:
        self.loss_risk = event.risk

    def _on_standbys_changed(self, event: StandbysChanged) -> None:
        previous, self.standbys = self.standbys, event.standbys
        if type(self.role) is Leader:
            replication.send_batches(self, self.role, previous)

    # ------------------------------------------------------------------------- sending and writing

    def emit(self, effect: Effect) -> None:
        """Add an effect to the result of the current step."""
        self._effects.append(effect)

    def send_once_durable(self, to: NodeId, message: Message) -> None:
        """Send a message once all earlier writes are durable, unless the term changes first."""
        if self._writes.durable_write < self._writes.issued:
            self._held_messages.add(self._writes.issued, to, message)
        else:
            self._effects.append(Send(to=to, message=message))

    def truncate_log(self, first: Index) -> None:
        """Remove the entry at index `first` and all later entries (see follower_log.py)."""
        self.log.truncate(first)
        self._writes.truncate(first)

    def append_entries(self, entries: tuple[Entry, ...]) -> None:
        """Append entries from the leader to the log, and request that they be persisted (§5.3)."""
        for entry in entries:
            self.log.append(entry)
        if self.log.configuration is not self.configuration:
            self._use_configuration()
        self._persist(entries[0].index, entries)

    def _persist(self, first: Index | None, entries: tuple[Entry, ...]) -> WriteId:
        write = self._writes.issue(self.log.last_index, self.now)
        self._effects.append(
            Persist(write=write, term=self.term, vote=self.vote, first=first, entries=entries)
        )
        return write

    def _use_configuration(self) -> None:
        """Switch to the latest configuration in the log, whether or not it is committed (§6)."""
        configuration = self.log.configuration
        assert configuration is not None, "the log always has an initial configuration"
        self.configuration: Configuration = configuration
        self.members: tuple[NodeId, ...] = configuration.all_voters
        self.peers = tuple(member for member in configuration.members if member != self.node)
        self.log.forget_old_configurations(self.commit)

    # ----------------------------------------------------------------------------------- commitment

    def commit_if_agreed(self, leader: Leader) -> None:
        """Advance the commit index to the last entry that a majority has stored (§5.4.2).

        That entry must be from the leader's current term. All earlier entries are committed along
        with it (figure 8).
        """
        index = self.configuration.agreed(leader.match)
        if index > self.commit and self.log.term_at(index) == self.term:
            self.commit_up_to(index)

    def commit_up_to(self, index: Index) -> None:
        """Advance the commit index to `index`.

        The `Commit` effect includes only the entries that are already durable on this member.
        """
        if index <= self.commit:
            return
        self.commit = index
        role = self.role
        if type(role) is not Leader:
            self._announce()
            return
        proposals = role.proposals
        while proposals and proposals[0][0] <= index:
            role.uncommitted_bytes -= proposals.popleft()[2]
        if role.reads:
            reads.complete_confirmed(self, role)
        self._announce()
        if not role.configuration_is_final:
            changes.continue_change(self, role)

    def _announce(self) -> None:
        if self._announced < self.commit and self._announced < self._writes.durable_index:
            self._announced = min(self.commit, self._writes.durable_index)
            self._effects.append(Commit(up_to=self._announced))

    # ------------------------------------------------------------------------------------ elections

    def has_recent_leader_contact(self, candidate: NodeId) -> bool:
        """Check whether this member is the leader or has recently heard from the leader.

        "Recently" means within the minimum election timeout (§6, thesis §4.2.3). `candidate` is the
        member that is requesting a vote. If the known leader is itself requesting a vote, it has
        evidently stepped down, so its recent messages are disregarded.
        """
        if self.is_bound_to_other_leader(candidate):
            return True
        if self.leader is None or self.leader == candidate:
            return False
        return self.leader == self.node or self.timer.elapsed < self.config.election_timeout_ticks

    def is_bound_to_other_leader(self, candidate: NodeId) -> bool:
        """Check whether leader stickiness forbids a vote for `candidate` (see lease.py)."""
        return self.stickiness is not None and self.stickiness.forbids(candidate, self.now)

    def vote_for(self, candidate: NodeId) -> None:
        """Vote for `candidate` in the current term, and restart the election timer.

        Denying a vote does not restart the timer.
        """
        if self.vote is None:
            self.vote = candidate
            self._persist(None, ())
        if type(self.role) is not Follower:
            self._become(Follower(), None)
        self.timer.restart()

    def _start_pre_vote(self) -> None:
        """Start a pre-vote, which does not increment the term (thesis §9.6)."""
        self.timer.restart()
        if not self.may_campaign():
            self._become(Follower(), None)
            return
        role = PreCandidate()
        role.granted[self.node] = None
        self._become(role, None)
        self._request_votes(role)
        if self.configuration.is_majority(role.granted):
            self.campaign()

    def may_campaign(self, *, leader_requested: bool = False) -> bool:
        """Check whether this member may stand for election.

        The member must be a voter according to its log, its disk must be healthy and responsive,
        and leader stickiness must have expired. The last condition does not apply if the leader
        requested the election (`leader_requested`). A fenced member never stands.
        """
        if self.is_fenced or (self.is_bound_to_other_leader(self.node) and not leader_requested):
            return False
        stalled = self._writes.waiting_ticks(self.now) > self.config.election_timeout_ticks
        return self._electable and not stalled and self.log.may_campaign(self.node, self.commit)

    def campaign(self, *, leader_requested: bool = False) -> None:
        """Start an election (§5.2).

        The member increments its term and votes for itself. Once the term and vote are durable, it
        requests votes from the other members. `leader_requested` means that the leader sent
        `TimeoutNow` (thesis §3.10). In that case, members respond even if they have recently heard
        from that leader.
        """
        self._enter_term(self.term + 1)
        self.vote = self.node
        role = Candidate(vote_write=self._persist(None, ()), leader_requested=leader_requested)
        self._become(role, None)
        self.timer.restart()
        self._request_votes(role)

    def _request_votes(self, role: Role) -> None:
        """Request a vote from each member that has not yet granted one.

        The requests are repeated once per heartbeat interval.
        """
        last_index = self.log.last_index
        last_term = self.log.last_term
        message: Message
        if type(role) is PreCandidate:
            message = PreVote(term=self.term, last_index=last_index, last_term=last_term)
        elif type(role) is Candidate:
            kind = RequestVoteNow if role.leader_requested else RequestVote
            message = kind(term=self.term, last_index=last_index, last_term=last_term)
        else:
            return
        for member in self.members:
            if member != self.node and member not in role.granted:
                self.send_once_durable(member, message)

    def _count_own_vote(self, role: Candidate) -> None:
        if self.node not in role.granted and self._writes.durable_write >= role.vote_write:
            role.count(self.node, crashed=self.loss_risk is LossRisk.CRASHED)
            self.lead_if_elected(role)

    def lead_if_elected(self, role: Candidate) -> None:
        """Become the leader if a majority has voted for this member (§5.2).

        The new leader appends a no-op entry (§8). Committing it also commits the entries from
        earlier terms. If entries may have been lost, the loss command precedes the no-op, so that
        no member has an entry of this term without it.
        """
        if not self.configuration.is_majority(role.granted):
            return
        is_intact = self.configuration.is_majority(role.intact)
        if is_intact and not promotion.lacks_loss_command(self.log):
            self.lead()
        else:
            self.lead((Kind.COMMAND, self.config.loss_command))

    def lead(self, *first_entries: tuple[int, bytes]) -> None:
        """Become the leader, and append entries of these kinds and payloads before the no-op."""
        start = self.log.last_index + 1
        window = self.config.window_messages
        leader = Leader(
            start_index=start,
            followers={peer: FollowerProgress(peer, start, window, window) for peer in self.peers},
            match=dict.fromkeys(self.configuration.members, 0),
            last_contact_tick=dict.fromkeys(self.configuration.members, self.now),
            acknowledged_round=dict.fromkeys(self.configuration.members, 0),
            lease=lease.new_lease(self.config),
        )
        leader.match[self.node] = self._writes.durable_index
        leader.acknowledged_round[self.node] = ROUND_MAX
        self._become(leader, self.node)
        if self.transfer is not None:
            transfer.on_leader_elected(self, self.transfer, self.node)
        entries = [
            Entry(index=index, term=self.term, kind=kind, payload=payload)
            for index, (kind, payload) in enumerate((*first_entries, (Kind.NOOP, b"")), start)
        ]
        self.append_and_replicate(leader, *entries)

    # -------------------------------------------------------------------------------------- leading

    def append_and_replicate(self, leader: Leader, *entries: Entry) -> None:
        """Append entries, then persist and replicate them concurrently (§5.3)."""
        for entry in entries:
            self.log.append(entry)
        if self.log.configuration is not self.configuration:
            self._use_configuration()
            changes.update_followers(self, leader)
        self._persist(entries[0].index, entries)
        replication.send_new(self, leader, entries)

    def _tick_leader(self, leader: Leader) -> None:
        """Send heartbeats, or step down if the quorum is lost or the disk has stalled."""
        leader.last_contact_tick[self.node] = self.now
        if leader.lease is not None:
            leader.lease.begin_tick(self.now, leader.round)
        timeout = self.config.election_timeout_ticks
        lost_quorum = self.now - self.configuration.agreed(leader.last_contact_tick) > timeout
        stalled = self._writes.waiting_ticks(self.now) > timeout
        if lost_quorum or stalled:
            self.step_down()
            return
        if self.standbys:
            replication.send_batches(self, leader, self.standbys)
        replication.send_heartbeats(self, leader)

    def step_down(self) -> None:
        """Become a follower without changing the term."""
        role = self.role
        if type(role) is Leader:
            transfer.nominate_successor(self, role)
        self._become(Follower(), None)
        self.timer.restart()

    # ------------------------------------------------------------------------------ terms and roles

    def follow(self, leader: NodeId) -> None:
        """Recognise `leader` as the leader of the current term (§5.2)."""
        if self.leader != leader:
            if self.leader is not None:
                raise ProtocolViolation(
                    f"term {self.term} has two leaders: {self.leader} and {leader}"
                )
            self._become(Follower(), leader)
            self.timer.follow(self._rank(without=leader))
            if self.transfer is not None:
                transfer.on_leader_elected(self, self.transfer, leader)
        self.timer.elapsed = 0
        if self.stickiness is not None:
            self.stickiness.renew(leader, self.now)

    @property
    def is_fenced(self) -> bool:
        """Whether this member knows of a promotion that its log does not contain."""
        return epoch_of(self.log.last_term) < epoch_of(self.term)

    def learn_term(self, term: Term) -> None:
        """Adopt `term` if it is newer than the current one."""
        if term > self.term:
            self._adopt_term(term)

    def _adopt_term(self, term: Term) -> None:
        """Adopt a newer term and become a follower (§5.1).

        Only a former leader restarts its election timer. If every member restarted its timer here,
        one member could keep incrementing its term and prevent the others from ever starting an
        election.
        """
        was_leader = type(self.role) is Leader
        self._enter_term(term)
        self._persist(None, ())
        self._become(Follower(), None)
        if was_leader:
            self.timer.restart()

    def _enter_term(self, term: Term) -> None:
        assert term > self.term
        self.term = term
        self.vote = None
        self._held_messages.clear()

    def _become(self, role: Role, leader: NodeId | None) -> None:
        previous = self.role
        self.role = role
        self.leader = leader
        self._role_changed = True
        if type(previous) is Leader:
            reads.refuse_all(self, previous)
            if self.transfer is not None:
                transfer.leadership_ended(self, self.transfer)
            for index, ticket, _ in previous.proposals:
                lost = Lost(index=index, term=self.log.term_at(index))
                self.emit(Complete(ticket=ticket, outcome=lost))
            if self.change is not None:
                changes.leadership_ended(self, self.change)

    def _rank(self, without: NodeId | None = None) -> int:
        """Return this member's position among the eligible members, in configuration order."""
        candidates = [member for member in self.members if member != without]
        return candidates.index(self.node) if self.node in candidates else len(candidates)

    # ----------------------------------------------------------------------------------- statistics

    def statistics(self) -> RaftStatistics:
        """Return the current state for metrics. This takes about as long as a few `step` calls."""
        role = self.role
        leader = role if type(role) is Leader else None
        return RaftStatistics(
            node=self.node,
            role=role.name,
            term=self.term,
            leader=self.leader,
            electable=self._electable,
            first_index=self.log.first_index,
            last_index=self.log.last_index,
            durable_index=self._writes.durable_index,
            commit_index=self.commit,
            announced_index=self._announced,
            tail_bytes=self.log.tail_bytes,
            uncommitted_bytes=leader.uncommitted_bytes if leader else 0,
            writes_in_flight=len(self._writes),
            messages_held=len(self._held_messages),
            reads_waiting=len(leader.reads) if leader else 0,
            transferring_to=self.transfer.to if self.transfer else None,
            voters=self.configuration.voters,
            voters_old=self.configuration.voters_old,
            learners=self.configuration.learners,
            peers=leader.peer_statistics(self.now) if leader else (),
        )
