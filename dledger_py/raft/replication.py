"""How a leader sends entries to its followers (§5.3): which, when, and how far ahead of the
answers.

Invariants:
- Every append carries a new, rising `round`; several followers may get the same append object.
- Entries are sent once, within a window of messages and bytes. Entries that arrive while the window
  is full leave together in one append: batching without a timer.
- One message from a follower causes at most one window of appends, and a repeated answer causes
  none, so messages cannot multiply.

See also: the follower's side (follower_log.py), what answers commit (rules.py).
"""

from typing import TYPE_CHECKING

from dledger_py.raft import far_behind
from dledger_py.raft.progress import SERVED, FollowerProgress, ProgressState
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import (
    AppendEntries,
    EntriesRead,
    Entry,
    Index,
    ReadEntries,
    Send,
    TooFarBehind,
)

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


def send_new(raft: "Raft", leader: Leader, entry: Entry) -> None:
    """Send an entry just appended to every follower that has everything before it and has room in
    its window.
    """
    index = entry.index
    size = len(entry.payload)
    append: AppendEntries | None = None
    for progress in leader.followers.values():
        if progress.next != index or not has_room(raft, progress):
            continue
        if append is None:
            append = new_append(raft, leader, index - 1, (entry,))
        progress.sent(index, size)
        send(raft, progress, append)


def send_more(raft: "Raft", leader: Leader, progress: FollowerProgress) -> None:
    """Send one follower as much of what it lacks as its window allows."""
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


def send_entries_read(raft: "Raft", leader: Leader, event: EntriesRead) -> None:
    """Send what was read from disk, if the follower still needs it and this log still holds it."""
    progress = leader.followers.get(event.peer)
    if progress is None or not progress.reading or event.first != progress.reading:
        return  # The read began before the follower was probed; another may be under way.
    progress.reading = 0
    entries = event.entries
    if not entries:
        return  # Unreadable for now; the next heartbeat asks again.
    # The follower may have acknowledged more meanwhile. By log matching, equal terms at the end
    # mean equal entries. This drops a read that began before this member lost its leadership, had
    # its log overwritten and was elected again.
    last = entries[-1]
    log = raft.log
    wanted = event.first == progress.next >= log.first_index
    if wanted and log.matches(last.index, last.term):
        send_entries(raft, leader, progress, entries)
    send_more(raft, leader, progress)


def send_heartbeats(raft: "Raft", leader: Leader) -> None:
    """On a tick: send to followers that have heard nothing for a while, or do not know the latest
    commit index.
    """
    for progress in leader.followers.values():
        quiet = raft.now - progress.sent_at >= raft.config.heartbeat_ticks
        if quiet:
            send_heartbeat(raft, leader, progress)
            if progress.state is ProgressState.CATCHING_UP:
                send_more(raft, leader, progress)
        elif progress.commit_sent < raft.commit and progress.state in SERVED:
            send_heartbeat(raft, leader, progress)


def send_to_all(raft: "Raft", leader: Leader) -> None:
    """Start a round at once, for waiting readers."""
    for progress in leader.followers.values():
        send_heartbeat(raft, leader, progress)


def send_heartbeat(raft: "Raft", leader: Leader, progress: FollowerProgress) -> None:
    """Send an append without entries. It names the last entry sent, so a refusal also shows that an
    append was lost.
    """
    if far_behind.needs_trimmed_entries(raft, progress):
        send(raft, progress, far_behind.too_far_behind(raft, leader))
        return
    send(raft, progress, new_append(raft, leader, progress.next - 1, ()))


def has_room(raft: "Raft", progress: FollowerProgress) -> bool:
    """Whether the window allows another append with entries."""
    return (
        progress.state in SERVED
        and not progress.reading
        and len(progress.in_flight) < progress.window
        and progress.in_flight_bytes < raft.config.window_bytes
    )


def read_from_disk(raft: "Raft", progress: FollowerProgress) -> None:
    """Ask for entries that are no longer in memory."""
    if far_behind.needs_trimmed_entries(raft, progress):
        return
    progress.state = ProgressState.CATCHING_UP
    progress.reading = progress.next
    raft.emit(
        ReadEntries(peer=progress.peer, first=progress.next, max_bytes=raft.config.append_bytes_max)
    )


def send_entries(
    raft: "Raft", leader: Leader, progress: FollowerProgress, entries: tuple[Entry, ...]
) -> None:
    """Send `entries`, which start at the follower's `next`."""
    append = new_append(raft, leader, progress.next - 1, entries)
    progress.sent(entries[-1].index, sum([len(entry.payload) for entry in entries]))
    send(raft, progress, append)


def new_append(
    raft: "Raft", leader: Leader, prev_index: Index, entries: tuple[Entry, ...]
) -> AppendEntries:
    """Make an append of the next round."""
    leader.round += 1
    return AppendEntries(
        term=raft.term,
        prev_index=prev_index,
        prev_term=raft.log.term_at(prev_index),
        entries=entries,
        commit=raft.commit,
        round=leader.round,
    )


def send(raft: "Raft", progress: FollowerProgress, message: AppendEntries | TooFarBehind) -> None:
    """Send at once, without waiting for this member's disk: a leader replicates while its own disk
    is busy.
    """
    progress.sent_at = raft.now
    if type(message) is AppendEntries:
        progress.commit_sent = message.commit
    raft.emit(Send(to=progress.peer, message=message))
