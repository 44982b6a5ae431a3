"""The leader's side of log replication (§5.3), including pipelining and flow control.

Invariants:
- Every new append has a higher `round` than the previous one. The same append object may be sent to
  several followers.
- Each entry is sent once, subject to a limit on the messages and bytes in flight (the window).
  Entries that arrive while the window is full are later sent in one append, so batching needs no
  timer.
- A standby member receives new entries only at each tick, because no commit waits for it.
- A response from a follower triggers at most one window of appends, and a duplicate response
  triggers none, so messages cannot multiply.

See also: follower_log.py for the follower's side, and rules.py for the handling of responses.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dledger_py.raft import far_behind
from dledger_py.raft.progress import REPLICATING_STATES, FollowerProgress, ProgressState
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import (
    AppendEntries,
    EntriesRead,
    Entry,
    Index,
    NodeId,
    ReadEntries,
    Send,
    TooFarBehind,
)

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft

BUSY_APPENDS = 2
"""After this many appends within one tick, another one is expected in the next tick."""


def send_new(raft: Raft, leader: Leader, entries: tuple[Entry, ...]) -> None:
    """Send new entries to each follower that is otherwise up to date and has room in its window."""
    leader.appends_in_tick += 1
    first, size = entries[0].index, 0
    for entry in entries:
        size += len(entry.payload)
    fit_one_append = len(entries) == 1 or (
        len(entries) <= raft.config.append_entries_max and size <= raft.config.append_bytes_max
    )
    append: AppendEntries | None = None
    for progress in leader.followers.values():
        if progress.next != first or progress.peer in raft.standbys or not has_room(raft, progress):
            continue
        if fit_one_append:
            append = append or new_append(raft, leader, first - 1, entries)
            progress.sent(raft.log.last_index, size)
            send(raft, progress, append)
        else:
            send_more(raft, leader, progress)


def send_batches(raft: Raft, leader: Leader, standbys: tuple[NodeId, ...]) -> None:
    """Send these members the entries that have accumulated for them."""
    for standby in standbys:
        if (progress := leader.followers.get(standby)) is not None:
            send_more(raft, leader, progress)


def send_more(raft: Raft, leader: Leader, progress: FollowerProgress) -> None:
    """Send a follower as many outstanding entries as its window allows."""
    log = raft.log
    config = raft.config
    while progress.next <= log.last_index and has_room(raft, progress):
        first = progress.next
        if first < log.tail_first:
            read_from_disk(raft, progress)
            return
        progress.state = ProgressState.STREAMING
        entries = log.entries(first, config.append_entries_max, config.append_bytes_max)
        send_entries(raft, leader, progress, entries)


def send_entries_read(raft: Raft, leader: Leader, event: EntriesRead) -> None:
    """Send the entries that were read from disk, if they are still needed and still in the log."""
    progress = leader.followers.get(event.peer)
    if (
        progress is None
        or not progress.pending_read_index
        or event.first != progress.pending_read_index
    ):
        # The read started before the follower was probed, so its result is obsolete.
        return
    progress.pending_read_index = 0
    entries = event.entries
    if not entries:
        return  # The entries could not be read. The next heartbeat retries the read.
    # The follower may have acknowledged more entries in the meantime. It is even possible that,
    # during the read, this member lost leadership, had its log overwritten, and was re-elected. By
    # the Log Matching property, the entries are still valid if the term of the last entry matches.
    last = entries[-1]
    log = raft.log
    still_needed = event.first == progress.next >= log.first_index
    if still_needed and log.matches(last.index, last.term):
        send_entries(raft, leader, progress, entries)
    send_more(raft, leader, progress)


def send_heartbeats(raft: Raft, leader: Leader) -> None:
    """Send a heartbeat to each follower that is due for one or has an outdated commit index.

    While appends are frequent, the commit index waits one more tick for the next append.
    """
    is_busy, leader.appends_in_tick = leader.appends_in_tick >= BUSY_APPENDS, 0
    for progress in leader.followers.values():
        heartbeat_due = raft.now - progress.sent_at >= raft.config.heartbeat_ticks
        if heartbeat_due:
            send_heartbeat(raft, leader, progress)
            if progress.state is ProgressState.CATCHING_UP:
                send_more(raft, leader, progress)
        elif (
            not is_busy
            and progress.commit_sent < raft.commit
            and progress.state in REPLICATING_STATES
        ):
            send_heartbeat(raft, leader, progress)


def send_to_all(raft: Raft, leader: Leader) -> None:
    """Send a heartbeat to all followers immediately, to confirm leadership for pending reads."""
    for progress in leader.followers.values():
        send_heartbeat(raft, leader, progress)


def send_heartbeat(raft: Raft, leader: Leader, progress: FollowerProgress) -> None:
    """Send an append without entries.

    Its `prev_index` is the last entry that was sent, so the follower rejects the heartbeat if an
    earlier append was lost.
    """
    if far_behind.needs_trimmed_entries(raft, progress):
        send(raft, progress, far_behind.too_far_behind(raft, leader))
        return
    send(raft, progress, new_append(raft, leader, progress.next - 1, ()))


def has_room(raft: Raft, progress: FollowerProgress) -> bool:
    """Check whether the follower's window has room for another append with entries."""
    return (
        progress.state in REPLICATING_STATES
        and not progress.pending_read_index
        and len(progress.in_flight) < progress.window
        and progress.in_flight_bytes < raft.config.window_bytes
    )


def read_from_disk(raft: Raft, progress: FollowerProgress) -> None:
    """Request a disk read for entries that have been dropped from memory."""
    if far_behind.needs_trimmed_entries(raft, progress):
        return
    progress.state = ProgressState.CATCHING_UP
    progress.pending_read_index = progress.next
    raft.emit(
        ReadEntries(peer=progress.peer, first=progress.next, max_bytes=raft.config.append_bytes_max)
    )


def send_entries(
    raft: Raft, leader: Leader, progress: FollowerProgress, entries: tuple[Entry, ...]
) -> None:
    """Send `entries`, which must start at the follower's next index."""
    append = new_append(raft, leader, progress.next - 1, entries)
    progress.sent(entries[-1].index, sum([len(entry.payload) for entry in entries]))
    send(raft, progress, append)


def new_append(
    raft: Raft, leader: Leader, prev_index: Index, entries: tuple[Entry, ...]
) -> AppendEntries:
    """Create an `AppendEntries` message with a new round number."""
    leader.round += 1
    return AppendEntries(
        term=raft.term,
        prev_index=prev_index,
        prev_term=raft.log.term_at(prev_index),
        entries=entries,
        commit=raft.commit,
        round=leader.round,
    )


def send(raft: Raft, progress: FollowerProgress, message: AppendEntries | TooFarBehind) -> None:
    """Send a message immediately, without waiting for the leader's own disk write."""
    progress.sent_at = raft.now
    if type(message) is AppendEntries:
        progress.commit_sent = message.commit
    raft.emit(Send(to=progress.peer, message=message))
