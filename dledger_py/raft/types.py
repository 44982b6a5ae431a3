"""The types of consensus: ids, log entries, the messages between members, and the events and
effects of `Raft.step`.

Invariants:
- Everything here is frozen and has no behaviour. Sequences are tuples, so that one message can go
  to two peers and the disk without a copy.
- `term` in a message is always the *sender's current term*: in requests, answers and refusals
  alike, pre-votes included. So one comparison of terms in front of the rule table serves every
  message, and a refusal tells a member that is behind of the higher term.
- The core reads the length of a payload and nothing else, except for a configuration
  (membership.py).

The records are msgspec structs: an entry makes some twenty of them on its way, and a frozen attrs
class sets its fields one by one in Python.

Section numbers are those of "In Search of an Understandable Consensus Algorithm" (Ongaro,
Ousterhout) and, marked *thesis*, of Ongaro's dissertation.

See also: the meaning of the events (raft.py, rules.py), messages as bytes (ledger.peer_frames),
entries on disk (storage.formats).
"""

from enum import IntEnum, StrEnum
from typing import NewType, TypeAlias, get_args

from msgspec import Struct

NodeId = NewType("NodeId", str)

Term: TypeAlias = int
"""Terms start at 1; 0 is the term of the empty log and of a member that never voted."""

Index: TypeAlias = int
"""Entries are numbered from 1; index 0 stands before the first entry and matches on every member.
"""

Ticket: TypeAlias = int
"""Chosen by the caller of a proposal or a read barrier; the core only hands it back."""

WriteId: TypeAlias = int
"""Numbers the `Persist` effects from the start of the process: from 1, without gaps, never reused,
not even after a truncation.
"""

Round: TypeAlias = int
"""Numbers the `AppendEntries` messages of one leader in one term, rising with each. An answer has
the number of the message that it answers.
"""


class Impossible(AssertionError):
    """An invariant is broken. Kind: fatal. The process must stop, because going on could only
    spread the damage.
    """


class Kind(IntEnum):
    """What an entry is for. The numbers are on disk and on the wire; they are never reused."""

    NOOP = 0
    COMMAND = 1
    CONFIG = 2


class RoleName(StrEnum):
    """A role in effects and statistics."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Entry(Struct, frozen=True, kw_only=True):
    """One log entry (§5.3). `kind` may be a plain int equal to a `Kind`; a NOOP carries an empty
    payload, a CONFIG the bytes of `membership.encode`.
    """

    index: Index
    term: Term
    kind: int
    payload: bytes | memoryview


# --------------------------------------------------------------------------------------- messages


class PreVote(Struct, frozen=True, kw_only=True):
    """Asks "would you vote for me in `term + 1`?" without any member changing its term (thesis
    §9.6).
    """

    term: Term
    last_index: Index
    last_term: Term


class PreVoteGranted(Struct, frozen=True, kw_only=True):
    """The voter hears no leader, and the sender's log is good enough."""

    term: Term


class PreVoteRefused(Struct, frozen=True, kw_only=True):
    """The voter hears a leader or has the better log. If `term` is above the asker's, the asker
    adopts it.
    """

    term: Term


class RequestVote(Struct, frozen=True, kw_only=True):
    """A candidate's request of §5.2; `term` is the term it wants to lead."""

    term: Term
    last_index: Index
    last_term: Term


class RequestVoteNow(Struct, frozen=True, kw_only=True):
    """A `RequestVote` that the leader itself has asked for: members that hear that leader answer it
    too (thesis §4.2.3). Sent only after `TimeoutNow`.
    """

    term: Term
    last_index: Index
    last_term: Term


class VoteGranted(Struct, frozen=True, kw_only=True):
    """The vote, which is on the voter's disk (§5.2)."""

    term: Term


class VoteRefused(Struct, frozen=True, kw_only=True):
    """The voter has voted for another member, or its log is better (§5.4.1)."""

    term: Term


class AppendEntries(Struct, frozen=True, kw_only=True):
    """The leader's AppendEntries (§5.3); without entries it is a heartbeat or a probe. `entries`
    follow `prev_index` without gaps.
    """

    term: Term
    prev_index: Index
    prev_term: Term
    entries: tuple[Entry, ...]
    commit: Index
    round: Round


class AppendAccepted(Struct, frozen=True, kw_only=True):
    """The follower's log equals the leader's up to `match`, and is on the follower's disk.

    `round` is that of the latest append answered: one answer may stand for several appends.
    """

    term: Term
    match: Index
    round: Round


class AppendRefused(Struct, frozen=True, kw_only=True):
    """The follower has no entry of the append's `prev_term` at `prev_index`. With `round` 0 and all
    other numbers 0: the append was of an older term than `term`.

    `hint_index` is the last place at or below `prev_index` whose term (`hint_term`) is not above
    the append's `prev_term`: the logs cannot agree above it. With it the leader goes back by whole
    terms (end of §5.3).
    """

    term: Term
    prev_index: Index
    hint_index: Index
    hint_term: Term
    round: Round


class TooFarBehind(Struct, frozen=True, kw_only=True):
    """The leader has trimmed the entry that the receiver needs next: its log starts at
    `first_index`, behind an entry of `previous_term`.

    It serves as the heartbeat for such a follower and asks whether the follower has got there by
    other means. It is answered like an append without entries.
    """

    term: Term
    first_index: Index
    previous_term: Term
    round: Round


class TimeoutNow(Struct, frozen=True, kw_only=True):
    """The leader of `term` asks the receiver, which has its whole log, to campaign (thesis
    §3.10).
    """

    term: Term


Message: TypeAlias = (
    PreVote
    | PreVoteGranted
    | PreVoteRefused
    | RequestVote
    | RequestVoteNow
    | VoteGranted
    | VoteRefused
    | AppendEntries
    | AppendAccepted
    | AppendRefused
    | TooFarBehind
    | TimeoutNow
)

MESSAGES: tuple[type[Message], ...] = get_args(Message)

REQUESTS: tuple[type[Message], ...] = (
    AppendEntries,
    TooFarBehind,
    PreVote,
    RequestVote,
    RequestVoteNow,
    TimeoutNow,
)
"""Messages that a member also handles when it does not know the sender: the sender's log may have a
membership that this member does not know yet (thesis §4.2.3).
"""


# ----------------------------------------------------------------------------------------- events


class Tick(Struct, frozen=True, kw_only=True):
    """One unit of time has passed. The core has no other clock."""


class Received(Struct, frozen=True, kw_only=True):
    """A message arrived. It may be late, repeated, reordered or of any term. Answers count only if
    the sender is a member; see `REQUESTS` for the others.
    """

    sender: NodeId
    message: Message


class Propose(Struct, frozen=True, kw_only=True):
    """Put `payload` into the log as one entry.

    Answered at once by `Proposed`, or by `Complete` with `NotLeader`, `Busy` or `Transferring` (all
    definite). After `Proposed` the driver completes the ticket when it applies the entry. If
    leadership is lost before the entry is known to be committed, `Complete` with `Lost` ends it.
    """

    ticket: Ticket
    payload: bytes | memoryview


class Persisted(Struct, frozen=True, kw_only=True):
    """The `Persist` effect `write` and *every one before it* are durable. Numbers may be
    skipped.
    """

    write: WriteId


class ReadBarrier(Struct, frozen=True, kw_only=True):
    """Ask up to which index a reader must have applied to see every write acknowledged before this
    moment (thesis §6.4).

    Answered by `Complete` with `ReadReady` or `NotLeader`.
    """

    ticket: Ticket


class PeerUnreachable(Struct, frozen=True, kw_only=True):
    """The connection to or from `peer` broke. A hint that saves time; it may be wrong."""

    peer: NodeId


class EntriesRead(Struct, frozen=True, kw_only=True):
    """Answers `ReadEntries`: entries from `first` on without gaps; none if they could not be
    read.
    """

    peer: NodeId
    first: Index
    entries: tuple[Entry, ...]


class ClockStalled(Struct, frozen=True, kw_only=True):
    """More time has passed than ticks were posted; leases do not count it (lease.py)."""


class Trimmed(Struct, frozen=True, kw_only=True):
    """The entries before `first_index` are gone from the disk. All of them are committed, announced
    by `Commit`, and applied to a state that is durable. The core does not ask for them again.
    """

    first_index: Index


class ElectableChanged(Struct, frozen=True, kw_only=True):
    """Whether this member may lead (healthy disk, complete log). A leader that may not steps
    down.
    """

    electable: bool


class TransferLeadership(Struct, frozen=True, kw_only=True):
    """Hand leadership to `to`, a voter (thesis §3.10). Until that is complete, proposals are
    refused as `Transferring`.

    Answered by `Complete` with `Transferred`, `TransferFailed` or `NotLeader`, within two election
    timeouts.
    """

    ticket: Ticket
    to: NodeId


class AddLearner(Struct, frozen=True, kw_only=True):
    """`node`, not a member so far, gets entries from now on, and has no vote (thesis §4.2.1)."""

    node: NodeId
    details: bytes = b""
    """See `Describe`."""


class Promote(Struct, frozen=True, kw_only=True):
    """The learner `node`, which has caught up, becomes a voter."""

    node: NodeId


class Remove(Struct, frozen=True, kw_only=True):
    """`node`, voter or learner, leaves the cluster. The leader may remove itself."""

    node: NodeId


class Replace(Struct, frozen=True, kw_only=True):
    """The learner `new`, which has caught up, becomes a voter instead of `old`, in one change."""

    old: NodeId
    new: NodeId


class Describe(Struct, frozen=True, kw_only=True):
    """Keep details of members with the configuration, in place of those kept before. The driver
    uses them (for addresses, say); no decision here depends on them.
    """

    details: tuple[tuple[NodeId, bytes], ...]


Change: TypeAlias = AddLearner | Promote | Remove | Replace | Describe


class ChangeMembers(Struct, frozen=True, kw_only=True):
    """Change the membership (§6); one change at a time.

    Answered by `Complete`: `MembersChanged` when it is committed, `ChangeRefused`, `NotLeader` or
    `Transferring` (all definite), or `Lost` if leadership ended before it was known to be
    committed.
    """

    ticket: Ticket
    change: Change


Event: TypeAlias = (
    Tick
    | Received
    | Propose
    | Persisted
    | ReadBarrier
    | PeerUnreachable
    | EntriesRead
    | Trimmed
    | ClockStalled
    | ElectableChanged
    | TransferLeadership
    | ChangeMembers
)


# ---------------------------------------------------------------------------------------- effects


class Persist(Struct, frozen=True, kw_only=True):
    """Make durable, in the order of `write`: the term and vote, then truncate the log at `first`
    and append `entries`.

    `first` is None and `entries` empty when only term and vote change. Otherwise entry number
    `first` and all after it are removed (often there are none) and `entries[0].index == first`. A
    crash may keep any prefix of what was asked, but never entries without the term and vote of the
    same write. Answered by `Persisted`.
    """

    write: WriteId
    term: Term
    vote: NodeId | None
    first: Index | None
    entries: tuple[Entry, ...]


class Send(Struct, frozen=True, kw_only=True):
    """Send `message` at once, at most once, without waiting; dropping it is allowed. Several peers
    may be sent the same `AppendEntries` object, so that it is encoded once.
    """

    to: NodeId
    message: Message


class Commit(Struct, frozen=True, kw_only=True):
    """Everything up to `up_to` is committed and on this member's own disk: apply it. Only rises."""

    up_to: Index


class Proposed(Struct, frozen=True, kw_only=True):
    """The proposal became the entry at `index`, `term`, and succeeds if exactly that is applied."""

    ticket: Ticket
    index: Index
    term: Term


class NotLeader(Struct, frozen=True, kw_only=True):
    """Refused (definite): nothing happened here. `leader` is the best guess where to go, if any."""

    leader: NodeId | None


class Busy(Struct, frozen=True, kw_only=True):
    """Refused (definite): too many bytes wait to be committed; try again later."""


class Transferring(Struct, frozen=True, kw_only=True):
    """Refused (definite): leadership is moving to `to`. Ask there, or here after an election
    timeout.
    """

    to: NodeId


class Lost(Struct, frozen=True, kw_only=True):
    """Indefinite: leadership was lost after the append; a later leader may still commit the
    entry.
    """

    index: Index
    term: Term


class ReadReady(Struct, frozen=True, kw_only=True):
    """A state with everything up to `index` applied is fresh enough for the reader."""

    index: Index


class Transferred(Struct, frozen=True, kw_only=True):
    """Leadership has moved: `leader`, the member asked for, leads."""

    leader: NodeId


class TransferFailed(Struct, frozen=True, kw_only=True):
    """The leader gave the transfer up. Should leadership still move, `RoleChanged` tells so."""

    reason: str


class MembersChanged(Struct, frozen=True, kw_only=True):
    """The change is complete: its last configuration is committed at `index`."""

    index: Index


class ChangeRefused(Struct, frozen=True, kw_only=True):
    """Refused (definite): the change is not possible, or not now; `reason` is for people.
    `passing`: it may be possible in a moment.
    """

    reason: str
    passing: bool = False


Outcome: TypeAlias = (
    NotLeader
    | Busy
    | Transferring
    | Lost
    | ReadReady
    | Transferred
    | TransferFailed
    | MembersChanged
    | ChangeRefused
)


class Complete(Struct, frozen=True, kw_only=True):
    """The final outcome of `ticket`."""

    ticket: Ticket
    outcome: Outcome


class RoleChanged(Struct, frozen=True, kw_only=True):
    """Role, term or known leader changed. `leader` is this member itself when it leads."""

    role: RoleName
    term: Term
    leader: NodeId | None


class ReadEntries(Struct, frozen=True, kw_only=True):
    """Read durable entries from `first` on, about `max_bytes` but at least one; post
    `EntriesRead`.
    """

    peer: NodeId
    first: Index
    max_bytes: int


class FellBehind(Struct, frozen=True, kw_only=True):
    """`leader` has trimmed what this member needs next; its log starts at `first_index`. Only a
    copy of a log can help (far_behind.py). Returned once per term.
    """

    leader: NodeId
    first_index: Index


Effect: TypeAlias = (
    Persist | Send | Commit | Proposed | Complete | RoleChanged | ReadEntries | FellBehind
)


# ------------------------------------------------------------------------------------------ start


class HardState(Struct, frozen=True, kw_only=True):
    """What must survive a restart (§5.1, figure 2). `commit` is a hint: it may lag behind, never
    lead. A durable state of the machine is such a hint as well, since everything in it was
    committed.
    """

    term: Term = 0
    vote: NodeId | None = None
    commit: Index = 0
