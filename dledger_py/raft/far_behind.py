"""A follower needs entries that its leader has trimmed.

    leader     the next entry is trimmed -> with every heartbeat TooFarBehind instead of an append
    follower   agrees with the leader's log where it starts?
                 yes: acknowledges, and gets entries again
                 no:  refuses, and returns the effect FellBehind, once per term

A running core never replaces its log. After `FellBehind` the driver stops the core, copies the log
of a member that has one (from its start up to what that member knows to be committed) and a state
of the machine to go with it, and starts a core with that log, the configuration in force before it,
and the old term and vote. To the other members this is a crash and a restart.

Why the copy may replace the log (`may_replace`), even one whose entries were acknowledged:

- What a leader has trimmed was committed. So the copy, together with what lies before it, is a
  prefix of the log of every later leader (leader completeness, §5.4.3).
- This log does not agree with the copy at `first_index - 1`. Either it ends before that place: then
  every committed entry that this member acknowledged is in the copy or before it. Or it has another
  entry there: then by log matching (§5.3) no entry of this log from there on is committed, nor ever
  will be, since no later leader has it.
- The copy ends at a committed entry, so no uncommitted entry passes for committed. (Entries behind
  that would do no harm, as long as they are not *taken* for committed: an append could have brought
  them, and a later one would truncate them.)
- Term and vote stay, or this member could vote twice in a term. The term may have to rise to that
  of the copy's last entry; this member has not voted in that term.

If this log does agree there, it may hold more than the copy, and entries that only this member and
a leader hold: replacing it would take back an acknowledgement. So `may_replace` looks at the log
*at the time of the replacement*, not at the time of `FellBehind`.

See also: followers that lack other entries (replication.py), trimming (`Raft` and
`LogView.trim_before`), how the copy is made (`ledger.log_installer`).
"""

from typing import TYPE_CHECKING

from dledger_py.raft.log_view import LogView
from dledger_py.raft.progress import FollowerProgress, ProgressState
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import FellBehind, HardState, Index, NodeId, Term, TooFarBehind

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


def needs_trimmed_entries(raft: "Raft", progress: FollowerProgress) -> bool:
    """Whether this leader has trimmed the entry that a follower needs next; notes it in
    `progress`.
    """
    if progress.next >= raft.log.first_index:
        return False
    progress.state = ProgressState.TOO_FAR_BEHIND
    return True


def too_far_behind(raft: "Raft", leader: Leader) -> TooFarBehind:
    """The heartbeat for such a follower, in a round of its own."""
    leader.round += 1
    first_index = raft.log.first_index
    return TooFarBehind(
        term=raft.term,
        first_index=first_index,
        previous_term=raft.log.term_at(first_index - 1),
        round=leader.round,
    )


def report_fell_behind(raft: "Raft", leader: NodeId, first_index: Index) -> None:
    """This member is too far behind its leader: tell the driver, once per term."""
    if raft.fell_behind_term != raft.term:
        raft.fell_behind_term = raft.term
        raft.emit(FellBehind(leader=leader, first_index=first_index))


def may_replace(log: LogView, first_index: Index, previous_term: Term, last_index: Index) -> bool:
    """Whether a copy of the log from `first_index` to `last_index`, behind an entry of
    `previous_term`, may take the place of `log`; the module says why.
    """
    return last_index >= first_index - 1 and not log.agrees(first_index - 1, previous_term)


def hard_state_with(hard: HardState, commit: Index, last_term: Term) -> HardState:
    """The hard state of a member with `hard` once its log is a copy that ends in `last_term` and is
    committed up to `commit`.
    """
    if last_term > hard.term:
        return HardState(term=last_term, vote=None, commit=commit)
    return HardState(term=hard.term, vote=hard.vote, commit=commit)
