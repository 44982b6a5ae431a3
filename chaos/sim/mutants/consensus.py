"""Planted bugs in elections, replication, commitment and reading."""

from typing import Any

from chaos.sim.mutants.mutant import Mutant
from dledger_py.raft import follower_log, quorum, reads, replication, rules
from dledger_py.raft.log_view import LogView
from dledger_py.raft.raft import Raft
from dledger_py.raft.roles import Candidate, Follower, Leader, PreCandidate
from dledger_py.raft.rules import RULES, STALE
from dledger_py.raft.types import (
    AppendAccepted,
    AppendEntries,
    AppendRefused,
    Commit,
    Complete,
    Entry,
    Message,
    NodeId,
    ReadReady,
    RequestVote,
    Send,
    VoteGranted,
    VoteRefused,
)
from dledger_py.raft.writes import Writes


def send_before_durable(*kinds: type[Message]) -> Any:
    """Return a `send_once_durable` that sends messages of `kinds` without waiting for the disk."""
    original = Raft.send_once_durable

    def send_once_durable(self: Raft, to: NodeId, message: Message) -> None:
        if type(message) in kinds:
            self.emit(Send(to=to, message=message))
        else:
            original(self, to, message)

    return send_once_durable


original_append_and_replicate = Raft.append_and_replicate


def lead_counting_unsynced(self: Raft, leader: Leader, *entries: Entry) -> None:
    original_append_and_replicate(self, leader, *entries)
    leader.match[self.node] = entries[-1].index
    self.commit_if_agreed(leader)


def skip_no_entries(raft: Raft, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    return entries


def always_up_to_date(self: LogView, last_index: int, last_term: int) -> bool:
    return True


def commit_any_term(self: Raft, leader: Leader) -> None:
    self.commit_up_to(self.configuration.agreed(leader.match))


def accept_and_commit_to_last(raft: Raft, sender: NodeId, message: AppendEntries) -> None:
    follower_log.handle_append_entries(raft, sender, message)
    if raft.log.matches(message.prev_index, message.prev_term):
        raft.commit_up_to(min(message.commit, raft.log.last_index))


def accept_and_claim_last(raft: Raft, sender: NodeId, message: AppendEntries) -> None:
    follower_log.handle_append_entries(raft, sender, message)
    raft.send_once_durable(
        sender,
        AppendAccepted(term=raft.term, match=raft.log.last_index, round=message.round),
    )


def is_half(members: tuple[NodeId, ...], granted: Any) -> bool:
    return sum(member in granted for member in members) >= len(members) // 2


def agreed_by_half(members: tuple[NodeId, ...], reached: dict[NodeId, int]) -> int:
    return sorted(reached[member] for member in members)[(len(members) + 1) // 2]


def vote_again(raft: Raft, sender: NodeId, message: RequestVote) -> None:
    raft.vote = None
    raft.leader = None
    rules.handle_vote_request(raft, sender, message)


def count_old_vote(raft: Raft, sender: NodeId, message: VoteGranted) -> None:
    if type(raft.role) is Candidate:
        rules.count_vote(raft, sender, message)


def truncate_nothing(self: Writes, first: int) -> None:
    """Cause an ABA race, in which the late completion of a write marks newer entries as durable."""


def read_unconfirmed(raft: Raft, leader: Leader, ticket: int) -> None:
    leader.reads.append((ticket, -1, max(raft.commit, leader.start_index)))
    leader.acknowledged_round = dict.fromkeys(raft.configuration.members, 0)
    reads.complete_confirmed(raft, leader)


def read_before_own_commit(raft: Raft, leader: Leader) -> None:
    confirmed = raft.configuration.agreed(leader.acknowledged_round)
    while leader.reads and leader.reads[0][1] < confirmed:
        ticket, _, _ = leader.reads.popleft()
        raft.emit(Complete(ticket=ticket, outcome=ReadReady(index=raft.commit)))


def append_after_every_acknowledgement(raft: Raft, sender: NodeId, message: AppendAccepted) -> None:
    rules.advance_match(raft, sender, message)
    leader = raft.role
    assert type(leader) is Leader
    replication.send_heartbeat(raft, leader, leader.followers[sender])


def announce_commit_before_durable(self: Raft) -> None:
    if self.commit > self._announced:
        self._announced = self.commit
        self._effects.append(Commit(up_to=self.commit))


def never_probe(raft: Raft, sender: NodeId, message: AppendRefused) -> None:
    """Never resend lost appends."""


original_commit_up_to = Raft.commit_up_to


def let_commit_decrease(self: Raft, index: int) -> None:
    if index < self.commit:
        self.commit = index
    original_commit_up_to(self, index)


def campaign_without_pre_vote(self: Raft) -> None:
    self.timer.restart()
    if self.may_campaign():
        self.campaign()


def count_old_match(raft: Raft, sender: NodeId, message: AppendAccepted) -> None:
    if type(raft.role) is Leader and message.match <= raft.log.last_index:
        rules.advance_match(raft, sender, message)


def let_match_decrease(raft: Raft, sender: NodeId, message: AppendAccepted) -> None:
    leader = raft.role
    assert type(leader) is Leader
    leader.match[sender] = min(leader.match[sender], message.match)
    rules.advance_match(raft, sender, message)


def adopt_without_writing(self: Raft, term: int) -> None:
    self._enter_term(term)
    self._become(Follower(), None)


def go_back_one_by_one(self: LogView, index: int, term: int) -> int:
    return min(index, self.last_index)


CONSENSUS: tuple[Mutant, ...] = (
    Mutant(
        name="vote sent before it is durable",
        profile="swarm",
        seeds=10,
        patches=((Raft, "send_once_durable", send_before_durable(VoteGranted)),),
    ),
    Mutant(
        name="append acknowledged before it is durable",
        profile="swarm",
        seeds=10,
        patches=((Raft, "send_once_durable", send_before_durable(AppendAccepted)),),
    ),
    Mutant(
        name="rejection sent before its term is durable",
        profile="hell",
        seeds=40,
        patches=((Raft, "send_once_durable", send_before_durable(AppendRefused, VoteRefused)),),
    ),
    Mutant(
        name="leader counts its own unsynced entries",
        profile="hell",
        seeds=20,
        patches=((Raft, "append_and_replicate", lead_counting_unsynced),),
    ),
    Mutant(
        name="commit announced before the entry is durable locally",
        profile="hell",
        seeds=20,
        patches=((Raft, "_announce", announce_commit_before_durable),),
    ),
    Mutant(
        name="truncation without a conflict",
        profile="swarm",
        seeds=10,
        patches=((follower_log, "skip_known_entries", skip_no_entries),),
    ),
    Mutant(
        name="vote granted to a less up-to-date log",
        profile="hell",
        seeds=60,
        patches=((LogView, "is_up_to_date", always_up_to_date),),
    ),
    Mutant(
        name="entry from an older term committed by counting replicas (figure 8)",
        profile="hell",
        seeds=40,
        patches=((Raft, "commit_if_agreed", commit_any_term),),
    ),
    Mutant(
        name="follower commits up to its last entry",
        profile="hell",
        seeds=20,
        patches=(
            (RULES, (Follower, AppendEntries), accept_and_commit_to_last),
            (RULES, (PreCandidate, AppendEntries), accept_and_commit_to_last),
            (RULES, (Candidate, AppendEntries), accept_and_commit_to_last),
        ),
    ),
    Mutant(
        name="acknowledgement reports the last index instead of the match index",
        profile="hell",
        seeds=20,
        patches=((RULES, (Follower, AppendEntries), accept_and_claim_last),),
    ),
    Mutant(
        name="append from an older term accepted",
        profile="hell",
        seeds=40,
        patches=((STALE, AppendEntries, follower_log.handle_append_entries),),
    ),
    Mutant(
        name="half is a majority in elections",
        profile="swarm",
        seeds=20,
        patches=((quorum, "is_majority", is_half),),
    ),
    Mutant(
        name="half is a majority for commits",
        profile="swarm",
        seeds=10,
        patches=((quorum, "agreed", agreed_by_half),),
    ),
    Mutant(
        name="two votes in one term",
        profile="hell",
        seeds=20,
        patches=((RULES, (Follower, RequestVote), vote_again),),
    ),
    Mutant(
        name="votes from an older term counted",
        profile="hell",
        seeds=40,
        patches=((STALE, VoteGranted, count_old_vote),),
    ),
    Mutant(
        name="late write completion marks newer entries as durable (ABA)",
        profile="hell",
        seeds=40,
        patches=((Writes, "truncate", truncate_nothing),),
    ),
    Mutant(
        name="read served without confirming leadership",
        profile="cut",
        seeds=40,
        patches=((reads, "begin_read", read_unconfirmed),),
    ),
    Mutant(
        name="read served before the leader commits in its own term",
        profile="hell",
        seeds=60,
        patches=((reads, "complete_confirmed", read_before_own_commit),),
    ),
    Mutant(
        name="every acknowledgement triggers an append",
        profile="swarm",
        seeds=40,
        seconds=2.0,
        patches=((RULES, (Leader, AppendAccepted), append_after_every_acknowledgement),),
    ),
    Mutant(
        name="lost appends never resent",
        profile="swarm",
        seeds=20,
        patches=((RULES, (Leader, AppendRefused), never_probe),),
    ),
    Mutant(
        name="late append lowers the commit index",
        profile="hell",
        seeds=20,
        patches=((Raft, "commit_up_to", let_commit_decrease),),
    ),
    Mutant(
        name="campaign without a pre-vote",
        profile="swarm",
        seeds=40,
        patches=((Raft, "_start_pre_vote", campaign_without_pre_vote),),
    ),
    Mutant(
        name="acknowledgements from an older term counted",
        profile="hell",
        seeds=40,
        first_seed=100,
        patches=((STALE, AppendAccepted, count_old_match),),
    ),
    Mutant(
        name="late acknowledgement lowers the match index",
        profile="hell",
        seeds=20,
        patches=((RULES, (Leader, AppendAccepted), let_match_decrease),),
        harmless="a match index that is too low is still correct; the commit index does not "
        "decrease with it, and the next acknowledgement raises it again",
    ),
    Mutant(
        name="newer term adopted without being persisted",
        profile="hell",
        seeds=20,
        patches=((Raft, "_adopt_term", adopt_without_writing),),
    ),
    Mutant(
        name="rejection hint points at the rejected entry",
        profile="hell",
        seeds=20,
        patches=((LogView, "last_index_up_to_term", go_back_one_by_one),),
        harmless="the leader goes back one entry per rejection, which is slower but correct",
    ),
)
