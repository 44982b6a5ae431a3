"""How a leader changes the membership (§6; thesis chapter 4).

A change is appended like any entry. What follows its commitment depends on the change:

    AddLearner               entry committed -> done
    voters change            joint committed -> final appended -> final committed -> done
    the leader is not in it  final committed -> done, and the leader steps down

Invariants:
- One change at a time: none begins while the latest configuration is joint or not committed.
- None begins before an entry of the leader's own term is committed. Until then a leader cannot know
  whether the configuration it counts by was superseded (Ongaro's erratum of 2015).
- A leader that finds a joint configuration in its log finishes the change, whichever leader began
  it.
- A leader that is not a voter any more does not count itself. The others commit the entry that
  removes it, and only then does it step down (thesis §4.2.2) and ask the one with the longest log
  to take over.
"""

from typing import TYPE_CHECKING

from attrs import define

from dledger_py.raft import membership
from dledger_py.raft.membership import Configuration
from dledger_py.raft.progress import FollowerProgress, ProgressState
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import (
    ChangeMembers,
    ChangeRefused,
    Complete,
    Entry,
    Index,
    Kind,
    Lost,
    MembersChanged,
    NodeId,
    NotLeader,
    Promote,
    Replace,
    Ticket,
    Transferring,
)

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


@define(eq=False)
class PendingChange:
    """The one change that this leader has begun and not completed."""

    ticket: Ticket
    index: Index
    """The latest entry appended for it."""


def begin(raft: "Raft", event: ChangeMembers) -> None:
    """Append the first configuration of a change, or refuse the change at once."""
    leader = raft.role
    ticket = event.ticket
    if type(leader) is not Leader:
        raft.emit(Complete(ticket=ticket, outcome=NotLeader(leader=raft.leader)))
        return
    if raft.transfer is not None:
        raft.emit(Complete(ticket=ticket, outcome=Transferring(to=raft.transfer.to)))
        return
    if reason := _reason_to_wait(raft, leader):
        refusal = ChangeRefused(reason=reason, passing=True)
        raft.emit(Complete(ticket=ticket, outcome=refusal))
        return
    try:
        configuration = raft.configuration.changed(event.change)
        if type(event.change) in (Promote, Replace):
            newcomer = configuration.voters[-1]
            if not is_caught_up(raft, leader, newcomer):
                raise membership.Forbidden(f"{newcomer} has not caught up")
    except membership.Forbidden as error:
        raft.emit(Complete(ticket=ticket, outcome=ChangeRefused(reason=str(error))))
        return
    raft.change = PendingChange(ticket=ticket, index=raft.log.last_index + 1)
    append(raft, leader, configuration)


def _reason_to_wait(raft: "Raft", leader: Leader) -> str:
    """Why no change may begin yet; empty if one may."""
    if not own_term_is_committed(raft, leader):
        return "nothing of this leader's term is committed yet"
    if raft.log.configuration_index > raft.commit or raft.configuration.is_joint:
        return "another change is under way"
    return ""


def own_term_is_committed(raft: "Raft", leader: Leader) -> bool:
    """Ongaro's erratum of 2015 to thesis §4.1."""
    return raft.commit >= leader.start_index


def is_caught_up(raft: "Raft", leader: Leader, learner: NodeId) -> bool:
    """Whether making `learner` a voter would not delay commitment (thesis §4.2.1): it streams, has
    answered within an election timeout, and lacks no more entries than one append holds. A learner
    that was fed from the disk counts once it has all entries.
    """
    lag = raft.log.last_index - leader.match[learner]
    silence = raft.now - leader.heard[learner]
    state = leader.followers[learner].state
    return (
        (state is ProgressState.STREAMING or (state is ProgressState.CATCHING_UP and not lag))
        and leader.match[learner] > 0
        and lag <= raft.config.append_entries_max
        and silence <= raft.config.election_timeout_ticks
    )


def append(raft: "Raft", leader: Leader, configuration: Configuration) -> None:
    """Append a configuration to the log, which puts it in force."""
    entry = Entry(
        index=raft.log.last_index + 1,
        term=raft.term,
        kind=Kind.CONFIG,
        payload=membership.encode(configuration),
    )
    raft.append_and_replicate(leader, entry)


def update_followers(raft: "Raft", leader: Leader) -> None:
    """Start sending to the members that the new configuration adds, from its entry on, and stop
    sending to those that it removes.
    """
    leader.configuration_is_final = False
    start = raft.log.configuration_index
    window = raft.config.window_messages
    for peer in raft.peers:
        if peer not in leader.followers:
            leader.followers[peer] = FollowerProgress(peer, start, window, window)
            leader.match[peer] = leader.answered[peer] = 0
            leader.heard[peer] = raft.now
    for gone in [peer for peer in leader.followers if peer not in raft.peers]:
        del leader.followers[gone], leader.match[gone]
        del leader.answered[gone], leader.heard[gone]


def continue_change(raft: "Raft", leader: Leader) -> None:
    """An entry was committed while the configuration in force was not known to be final."""
    if raft.log.configuration_index > raft.commit:
        return
    configuration = raft.configuration
    if configuration.is_joint:
        if raft.change is not None:
            raft.change.index = raft.log.last_index + 1
        append(raft, leader, configuration.left())
        return
    leader.configuration_is_final = True
    if raft.change is not None:
        ticket = raft.change.ticket
        raft.change = None
        index = raft.log.configuration_index
        raft.emit(Complete(ticket=ticket, outcome=MembersChanged(index=index)))
    if raft.node not in configuration.voters:
        raft.step_down()  # thesis §4.2.2


def leadership_ended(raft: "Raft", pending: PendingChange) -> None:
    """A later leader may finish the change, or truncate its entries."""
    raft.change = None
    term = raft.log.term_at(pending.index)
    raft.emit(Complete(ticket=pending.ticket, outcome=Lost(index=pending.index, term=term)))
