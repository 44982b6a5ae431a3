"""How a follower's log comes to match its leader's (§5.3): it appends entries, truncates those that
conflict, or refuses.

See also: the leader's side (replication.py), which rule applies when (rules.py).
"""

from typing import TYPE_CHECKING

from dledger_py.raft import far_behind
from dledger_py.raft.types import (
    AppendAccepted,
    AppendEntries,
    AppendRefused,
    Entry,
    Impossible,
    Index,
    NodeId,
    Round,
    Term,
    TooFarBehind,
)

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


def handle_append_entries(raft: "Raft", sender: NodeId, message: AppendEntries) -> None:
    """§5.3, figure 2 (AppendEntries, receiver): compare, remove what conflicts, append, commit what
    is verified, acknowledge.
    """
    raft.follow(sender)
    if not raft.log.agrees(message.prev_index, message.prev_term):
        refuse_append(raft, sender, message.prev_index, message.prev_term, message.round)
        return
    entries = message.entries
    if entries and message.prev_index != raft.log.last_index:
        entries = skip_known_entries(raft, entries)
    if entries:
        if entries[0].index <= raft.log.last_index:
            truncate_conflicting_entries(raft, entries[0])
        raft.append_entries(entries)
    # Not min(leader's commit, last index here): behind what this message has verified, this log
    # may differ from the leader's.
    verified = message.prev_index + len(message.entries)
    raft.commit_up_to(min(message.commit, verified))
    # The leader has everything that is committed here (§5.4.3) and need not send it again.
    match = max(verified, raft.commit)
    raft.send_once_durable(sender, AppendAccepted(term=raft.term, match=match, round=message.round))


def truncate_conflicting_entries(raft: "Raft", conflicting: Entry) -> None:
    """§5.3: this follower's log differs from its leader's from `conflicting` on: remove these
    entries.

    While a member runs, only this removes entries from the end of its log. (A start removes a torn
    write: storage/recovery.py.) On the disk the same happens with the write that appends the
    leader's entries (`Persist`; `Log.truncate` in storage/log.py).

    Retention trims the other end (broker/retention/retention.py), and a member that is too far
    behind replaces its whole log (ledger/log_installer.py).
    """
    if conflicting.index <= raft.commit:
        raise Impossible(f"{conflicting} contradicts what is committed up to {raft.commit}")
    raft.truncate_log(conflicting.index)


def skip_known_entries(raft: "Raft", entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
    """Return `entries` from the first one on that this log lacks or contradicts (§5.3).

    A late or repeated append holds nothing new and must not truncate the log.
    """
    log = raft.log
    for place, entry in enumerate(entries):
        if entry.index > log.last_index:
            return entries[place:]
        if entry.index >= log.first_index and log.term_at(entry.index) != entry.term:
            return entries[place:]
    return ()


def handle_too_far_behind(raft: "Raft", sender: NodeId, message: TooFarBehind) -> None:
    """Handle a heartbeat of a leader that has trimmed the entries this member needs
    (far_behind.py), unless this log has reached the start of the leader's log by now.
    """
    raft.follow(sender)
    before = message.first_index - 1
    if raft.log.agrees(before, message.previous_term):
        raft.commit_up_to(before)
        raft.send_once_durable(
            sender, AppendAccepted(term=raft.term, match=raft.commit, round=message.round)
        )
    else:
        far_behind.report_fell_behind(raft, sender, message.first_index)
        refuse_append(raft, sender, before, message.previous_term, message.round)


def refuse_append(raft: "Raft", sender: NodeId, index: Index, term: Term, round: Round) -> None:
    """§5.3: this log has no entry of `term` at `index`. The refusal tells how far the logs can
    agree at best, so that the leader goes back by whole terms.
    """
    hint = raft.log.last_index_up_to_term(index, term)
    raft.send_once_durable(
        sender,
        AppendRefused(
            term=raft.term,
            prev_index=index,
            hint_index=hint,
            hint_term=raft.log.term_at(hint),
            round=round,
        ),
    )


def refuse_stale_append(
    raft: "Raft", sender: NodeId, message: AppendEntries | TooFarBehind
) -> None:
    """§5.1: the sender's term is over.

    The sender may lead the new term by the time it gets this. So the refusal repeats nothing of the
    old append, whose round was counted in the old term and would confirm readers of the new one.
    """
    raft.send_once_durable(
        sender, AppendRefused(term=raft.term, prev_index=0, hint_index=0, hint_term=0, round=0)
    )
