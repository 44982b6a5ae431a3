"""What each role does with each message: one function per decision, and the table that says which
applies where.

The rules by which a follower's log grows or gets shorter are in follower_log.py.

Invariants:
- The terms were compared before the table is used: message and receiver are in the same term. A
  message of a newer term has raised the receiver's term by then. `STALE` has the rules for messages
  of older terms.
- The table has exactly one rule for every (role, message) pair. `ignore` and `impossible` are
  decisions too.
- Rules decide. They change the core only through its methods (`emit`, `send_once_durable`,
  `follow`, `append_entries`, …).
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeAlias

from dledger_py.raft import far_behind, reads, replication, transfer
from dledger_py.raft.follower_log import (
    handle_append_entries,
    handle_too_far_behind,
    refuse_stale_append,
)
from dledger_py.raft.roles import Candidate, Follower, Leader, PreCandidate, Role
from dledger_py.raft.types import (
    AppendAccepted,
    AppendEntries,
    AppendRefused,
    Impossible,
    Message,
    NodeId,
    PreVote,
    PreVoteGranted,
    PreVoteRefused,
    RequestVote,
    RequestVoteNow,
    Round,
    TimeoutNow,
    TooFarBehind,
    VoteGranted,
    VoteRefused,
)

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


# Any: the table pairs each rule with the one message type it is written for, which a dict's type
# cannot express.
Rule: TypeAlias = Callable[["Raft", NodeId, Any], None]


# -------------------------------------------------------------------------------------- elections


def handle_pre_vote(raft: "Raft", sender: NodeId, message: PreVote) -> None:
    """Thesis §9.6: grant unless this member hears a leader or has the better log (§5.4.1). This
    member's state stays as it is.
    """
    if not raft.hears_leader(sender) and raft.log.is_up_to_date(
        message.last_index, message.last_term
    ):
        raft.send_once_durable(sender, PreVoteGranted(term=raft.term))
    else:
        raft.send_once_durable(sender, PreVoteRefused(term=raft.term))


def refuse_pre_vote(raft: "Raft", sender: NodeId, message: PreVote) -> None:
    """This member leads."""
    raft.send_once_durable(sender, PreVoteRefused(term=raft.term))


def count_pre_vote(raft: "Raft", sender: NodeId, message: PreVoteGranted) -> None:
    """Thesis §9.6: with a majority, start the campaign."""
    role = raft.role
    assert type(role) is PreCandidate
    role.granted[sender] = None
    if raft.configuration.is_majority(role.granted):
        raft.campaign()


def handle_vote_request(
    raft: "Raft", sender: NodeId, message: RequestVote | RequestVoteNow
) -> None:
    """§5.2: one vote per term, for the first candidate that asks; §5.4.1: none for a log worse than
    this one.
    """
    free = raft.vote == sender or (raft.vote is None and raft.leader is None)
    if type(message) is RequestVote and raft.sticks_to_another_than(sender):
        free = False  # The term may be new here while the leader still counts on this member.
    if free and raft.log.is_up_to_date(message.last_index, message.last_term):
        raft.vote_for(sender)
        raft.send_once_durable(sender, VoteGranted(term=raft.term))
    else:
        raft.send_once_durable(sender, VoteRefused(term=raft.term))


def refuse_vote(raft: "Raft", sender: NodeId, message: RequestVote | RequestVoteNow) -> None:
    """§5.2: this member has voted for itself in this term."""
    raft.send_once_durable(sender, VoteRefused(term=raft.term))


def count_vote(raft: "Raft", sender: NodeId, message: VoteGranted) -> None:
    """§5.2: with a majority, lead."""
    role = raft.role
    assert type(role) is Candidate
    role.granted[sender] = None
    raft.lead_if_elected(role)


def retry_election_soon(raft: "Raft", sender: NodeId, message: VoteRefused) -> None:
    """§5.2: the vote may be split, so ask again after a short, random time."""
    raft.timer.retry_election_soon()


def campaign_at_once(raft: "Raft", sender: NodeId, message: TimeoutNow) -> None:
    """Thesis §3.10: the leader has asked for it, so this member skips the pre-vote."""
    if raft.may_campaign(called=True):
        raft.campaign(called=True)


# ------------------------------------------------------------------------------------ replication


def advance_match(raft: "Raft", sender: NodeId, message: AppendAccepted) -> None:
    """§5.3, §5.4.2: a follower has more entries on its disk, which may advance the commit index and
    lets the leader send more.
    """
    leader = raft.role
    assert type(leader) is Leader
    match = message.match
    if match > raft.log.last_index:
        raise Impossible(f"{sender} matches {match}, this log ends at {raft.log.last_index}")
    note_contact(raft, leader, sender, message.round)
    progress = leader.followers[sender]
    progress.accepted(match)
    if match > leader.match[sender]:
        leader.match[sender] = match
        if match > raft.commit:
            raft.commit_if_agreed(leader)
        if raft.role is not leader or sender not in leader.followers:
            return  # A committed change of membership has removed this member, or the sender.
        if raft.transfer is not None and raft.transfer.to == sender:
            transfer.send_timeout_now(raft, leader, raft.transfer)
    if progress.next <= raft.log.last_index:
        replication.send_more(raft, leader, progress)
    if leader.reads:
        reads.complete_confirmed(raft, leader)


def probe_lower(raft: "Raft", sender: NodeId, message: AppendRefused) -> None:
    """§5.3: the follower does not match at `prev_index`. Probe lower, by whole terms, but not below
    what is known to match.

    A follower can lose what it has acknowledged: when the last entries on its disk are damaged, its
    next start removes them as a torn write (storage/recovery.py). So a refusal at the match lowers
    the match, and the leader sends these entries again. A late refusal lowers it too, which is
    safe: a match that is too low commits nothing.
    """
    leader = raft.role
    assert type(leader) is Leader
    note_contact(raft, leader, sender, message.round)
    progress = leader.followers[sender]
    match = leader.match[sender]
    fresh = message.round > progress.probed_round and message.prev_index >= match
    if fresh:
        best = min(
            raft.log.last_index_up_to_term(message.hint_index, message.hint_term),
            message.prev_index - 1,
        )
        if message.prev_index == match:
            leader.match[sender] = match = best
        progress.probe_from(max(match, best) + 1, leader.round)
        # A follower that is too far behind hears so with the next heartbeat.
        if not far_behind.needs_trimmed_entries(raft, progress):
            replication.send_heartbeat(raft, leader, progress)
    if leader.reads:
        reads.complete_confirmed(raft, leader)


def note_contact(raft: "Raft", leader: Leader, sender: NodeId, round: Round) -> None:
    """Any answer of this term shows that the follower still follows (thesis §6.2, §6.4)."""
    leader.heard[sender] = raft.now
    if leader.lease is not None:
        leader.lease.answered(sender, round)
    if round > leader.answered[sender]:
        leader.answered[sender] = round


# ------------------------------------------------------------------------------ no rule is a rule


def ignore(raft: "Raft", sender: NodeId, message: Message) -> None:
    """A late answer to a question that is answered already. Its term was compared before."""


def impossible(raft: "Raft", sender: NodeId, message: Message) -> None:
    """Two leaders in one term, or an answer to a leader that never was: stop the process."""
    raise Impossible(f"{raft.role.name} of term {raft.term} got {message} from {sender}")


RULES: dict[tuple[type[Role], type[Message]], Rule] = {
    (Follower, PreVote): handle_pre_vote,
    (Follower, PreVoteGranted): ignore,
    (Follower, PreVoteRefused): ignore,
    (Follower, RequestVote): handle_vote_request,
    (Follower, RequestVoteNow): handle_vote_request,
    (Follower, VoteGranted): ignore,
    (Follower, VoteRefused): ignore,
    (Follower, AppendEntries): handle_append_entries,
    (Follower, AppendAccepted): ignore,  # this node led the term and has stepped down
    (Follower, AppendRefused): ignore,
    (Follower, TooFarBehind): handle_too_far_behind,
    (Follower, TimeoutNow): campaign_at_once,
    (PreCandidate, PreVote): handle_pre_vote,
    (PreCandidate, PreVoteGranted): count_pre_vote,
    (PreCandidate, PreVoteRefused): ignore,  # this member asks again after a heartbeat's time
    (PreCandidate, RequestVote): handle_vote_request,
    (PreCandidate, RequestVoteNow): handle_vote_request,
    (PreCandidate, VoteGranted): ignore,
    (PreCandidate, VoteRefused): ignore,
    (PreCandidate, AppendEntries): handle_append_entries,  # the leader is alive after all
    (PreCandidate, AppendAccepted): ignore,
    (PreCandidate, AppendRefused): ignore,
    (PreCandidate, TooFarBehind): handle_too_far_behind,
    (PreCandidate, TimeoutNow): campaign_at_once,
    (Candidate, PreVote): handle_pre_vote,
    (Candidate, PreVoteGranted): ignore,
    (Candidate, PreVoteRefused): ignore,
    (Candidate, RequestVote): refuse_vote,
    (Candidate, RequestVoteNow): refuse_vote,
    (Candidate, VoteGranted): count_vote,
    (Candidate, VoteRefused): retry_election_soon,
    (Candidate, AppendEntries): handle_append_entries,  # the sender has won the election
    (Candidate, AppendAccepted): impossible,
    (Candidate, AppendRefused): ignore,  # to an append of an older term, which this node led
    (Candidate, TooFarBehind): handle_too_far_behind,  # the sender has won the election
    (Candidate, TimeoutNow): ignore,  # follows that leader first, which repeats the message
    (Leader, PreVote): refuse_pre_vote,
    (Leader, PreVoteGranted): ignore,
    (Leader, PreVoteRefused): ignore,
    (Leader, RequestVote): refuse_vote,
    (Leader, RequestVoteNow): refuse_vote,
    (Leader, VoteGranted): ignore,
    (Leader, VoteRefused): ignore,
    (Leader, AppendEntries): impossible,
    (Leader, AppendAccepted): advance_match,
    (Leader, AppendRefused): probe_lower,
    (Leader, TooFarBehind): impossible,
    (Leader, TimeoutNow): impossible,
}

STALE: dict[type[Message], Rule] = {
    # A refusal carries this member's term, from which a sender that is behind learns why its
    # requests fail. Else a member in a higher term with a shorter log could neither win nor be led.
    PreVote: refuse_pre_vote,
    RequestVote: refuse_vote,
    RequestVoteNow: refuse_vote,
    AppendEntries: refuse_stale_append,
    TooFarBehind: refuse_stale_append,
    TimeoutNow: ignore,  # that election has been held
    PreVoteGranted: ignore,
    PreVoteRefused: ignore,
    VoteGranted: ignore,
    VoteRefused: ignore,
    AppendAccepted: ignore,
    AppendRefused: ignore,
}
