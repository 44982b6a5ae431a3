"""Forced promotion, by which learners take over from voters that cannot be reached.

A promotion is an election that a coordinator runs among the learners, in the first term of a new
epoch (see `dledger_py.terms`):

1. It sends `Fence` to each of them. A member accepts one fence per term, as it grants one vote, and
   from then on rejects the old voters because their terms are lower.
2. Once a majority has done so durably, it compares their logs with `choose_log`.
3. It sends `TakeOver` to the chosen member, which becomes the leader of that term. The leader's
   first entries are the new configuration and the loss command.

An interrupted promotion is repeated in another epoch.

Invariants:
- All guarantees of Raft apply within an epoch. An entry that was committed in an earlier epoch may
  be missing from a later one, and the loss command precedes every command that follows such a loss.
- A member whose log ends in an earlier epoch than its term is *fenced*. It does not stand for
  election, and it does not assume that the leader has its committed entries (see follower_log.py).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from attrs import frozen

from dledger_py.raft import membership
from dledger_py.raft.log_view import LogView
from dledger_py.raft.types import Fence, Index, Kind, TakeOver, Term
from dledger_py.terms import epoch_of, first_term_of

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


def may_fence(raft: Raft, term: Term) -> bool:
    """Check whether `term` starts an epoch, and this member is still free to vote in it."""
    is_free = term > raft.term or (term == raft.term and raft.vote is raft.leader is None)
    return is_free and term == first_term_of(epoch_of(term)) > raft.log.last_term


def fence(raft: Raft, event: Fence) -> None:
    """Enter the term of a promotion, and use up this member's vote in it."""
    if may_fence(raft, event.term):
        raft.learn_term(event.term)
        raft.vote_for(raft.node)


def may_take_over(raft: Raft, term: Term) -> bool:
    """Check whether this member has accepted the fence of `term`, and nothing has followed it."""
    return raft.is_fenced and (raft.term, raft.vote, raft.leader) == (term, raft.node, None)


def take_over(raft: Raft, event: TakeOver) -> None:
    """Become the first leader of an epoch."""
    if may_take_over(raft, event.term):
        assert raft.node in membership.decode(event.configuration).voters
        raft.lead((Kind.CONFIG, event.configuration), (Kind.COMMAND, raft.config.loss_command))


def lacks_loss_command(log: LogView) -> bool:
    """Check whether the log ends between a promotion's configuration and its loss command."""
    previous_index = max(log.last_index, log.first_index) - 1
    return epoch_of(log.term_at(previous_index)) < epoch_of(log.last_term)


@frozen(kw_only=True)
class LogSummary:
    """What must be known about a surviving log to compare it with others."""

    commit: Index
    last_index: Index
    terms: tuple[tuple[Index, Term], ...]
    """The first index and the number of each term, from the term at `commit` onwards."""

    def term_at(self, index: Index) -> Term:
        """Return the term of an entry between `commit` and `last_index`."""
        return max((term for first, term in self.terms if first <= index), default=0)

    @property
    def last_term(self) -> Term:
        return self.term_at(self.last_index)


def choose_log[KeyT](logs: Mapping[KeyT, LogSummary]) -> KeyT:
    """Return the key of the log that loses the least. Of equal logs, return the first.

    Raft's own comparison (§5.4.1) is safe only among a majority of the voters. Among other members,
    the log with the highest last term may lack an entry that another one has applied (figure 8).
    Only the logs that contain the highest known committed entry are therefore compared.
    """
    epoch = max(epoch_of(log.last_term) for log in logs.values())
    current = {key: log for key, log in logs.items() if epoch_of(log.last_term) == epoch}
    term, index = max((log.term_at(log.commit), log.commit) for log in current.values())
    complete = [
        key
        for key, log in current.items()
        if log.commit <= index <= log.last_index and log.term_at(index) == term
    ]
    return max(complete, key=lambda key: (logs[key].last_term, logs[key].last_index))
