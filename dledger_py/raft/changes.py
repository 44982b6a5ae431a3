"""The leader's side of a membership change (§6; thesis chapter 4).

The leader appends a new configuration like any other entry. What happens after the entry is
committed depends on the change:

- Adding a learner is complete as soon as its entry is committed.
- Changing the voters requires two entries. Once the joint configuration is committed, the leader
  appends the final configuration. The change is complete when that entry is committed.
- If the final configuration does not include the leader as a voter, the leader then steps down.

Invariants:
- Only one change is in progress at a time. No change starts while the latest configuration is joint
  or uncommitted.
- A change can start only after the leader has committed an entry from its current term. Before
  that, the leader cannot know whether its configuration has been superseded (Ongaro's 2015
  erratum).
- A leader that finds a joint configuration in its log completes the change, even if another leader
  started it.
- A leader that is being removed does not count itself towards a majority of the new configuration.
  It steps down only after its removal is committed (thesis §4.2.2). It then asks the member with
  the longest log to take over.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from attrs import define

from dledger_py.raft import membership, quorum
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
    MakeVoter,
    MembersChanged,
    NodeId,
    NotLeader,
    Replace,
    Reset,
    Switch,
    Ticket,
    Transferring,
)

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


@define(eq=False)
class PendingChange:
    """A membership change that this leader has started but not yet completed."""

    ticket: Ticket
    index: Index
    """The index of the latest entry that was appended for this change."""


def begin(raft: Raft, event: ChangeMembers) -> None:
    """Append the first configuration entry of a change, or reject the change immediately."""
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
        if type(event.change) in (MakeVoter, Replace):
            newcomer = configuration.voters[-1]
            if not is_caught_up(raft, leader, newcomer):
                raise membership.Forbidden(f"{newcomer} has not caught up with the leader yet")
        elif type(event.change) is Switch:
            ready = [node for node in configuration.voters if is_caught_up(raft, leader, node)]
            if not quorum.is_majority(configuration.voters, ready):
                raise membership.Forbidden("a majority of the new voters has not caught up yet")
    except membership.Forbidden as error:
        raft.emit(Complete(ticket=ticket, outcome=ChangeRefused(reason=str(error))))
        return
    if type(event.change) is Reset and not configuration.is_joint:
        _forget_follower(leader, event.change.node)  # The append starts to replicate to it anew.
    raft.change = PendingChange(ticket=ticket, index=raft.log.last_index + 1)
    append(raft, leader, configuration)


def _reason_to_wait(raft: Raft, leader: Leader) -> str:
    """Return the reason why a change cannot start yet, or an empty string if it can."""
    if not own_term_is_committed(raft, leader):
        return "the leader has not committed an entry in its current term yet"
    if raft.log.configuration_index > raft.commit or raft.configuration.is_joint:
        return "another membership change is in progress"
    return ""


def own_term_is_committed(raft: Raft, leader: Leader) -> bool:
    """Check whether the leader has committed an entry from its current term.

    This is required before any membership change (Ongaro's 2015 erratum to thesis §4.1).
    """
    return raft.commit >= leader.start_index


def is_caught_up(raft: Raft, leader: Leader, learner: NodeId) -> bool:
    """Check whether `learner` can become a voter without delaying commits (thesis §4.2.1).

    The learner must be in the streaming state and must have responded within an election timeout.
    Its missing entries must fit in one append. A learner that is catching up from disk qualifies
    only when it has every entry.
    """
    lag = raft.log.last_index - leader.match[learner]
    ticks_since_contact = raft.now - leader.last_contact_tick[learner]
    state = leader.followers[learner].state
    return (
        (state is ProgressState.STREAMING or (state is ProgressState.CATCHING_UP and not lag))
        and leader.match[learner] > 0
        and lag <= raft.config.append_entries_max
        and ticks_since_contact <= raft.config.election_timeout_ticks
    )


def append(raft: Raft, leader: Leader, configuration: Configuration) -> None:
    """Append a configuration to the log, where it takes effect immediately."""
    entry = Entry(
        index=raft.log.last_index + 1,
        term=raft.term,
        kind=Kind.CONFIG,
        payload=membership.encode(configuration),
    )
    raft.append_and_replicate(leader, entry)


def update_followers(raft: Raft, leader: Leader) -> None:
    """Update the leader's set of followers to match a new configuration.

    Replication to an added member starts at the configuration entry. Replication to a removed
    member stops.
    """
    leader.configuration_is_final = False
    start = raft.log.configuration_index
    window = raft.config.window_messages
    for peer in raft.peers:
        if peer not in leader.followers:
            leader.followers[peer] = FollowerProgress(peer, start, window, window)
            leader.match[peer] = leader.acknowledged_round[peer] = 0
            leader.last_contact_tick[peer] = raft.now
    for removed in [peer for peer in leader.followers if peer not in raft.peers]:
        _forget_follower(leader, removed)


def _forget_follower(leader: Leader, peer: NodeId) -> None:
    del leader.followers[peer], leader.match[peer]
    del leader.acknowledged_round[peer], leader.last_contact_tick[peer]


def continue_change(raft: Raft, leader: Leader) -> None:
    """Continue the current membership change after the commit index has advanced.

    The core keeps calling this function until the current configuration is known to be final.
    """
    if raft.log.configuration_index > raft.commit:
        return
    configuration = raft.configuration
    if configuration.is_joint:
        if raft.change is not None:
            raft.change.index = raft.log.last_index + 1
        append(raft, leader, configuration.final_configuration())
        return
    leader.configuration_is_final = True
    if raft.change is not None:
        ticket = raft.change.ticket
        raft.change = None
        index = raft.log.configuration_index
        raft.emit(Complete(ticket=ticket, outcome=MembersChanged(index=index)))
    if raft.node not in configuration.voters:
        raft.step_down()  # See thesis §4.2.2.


def leadership_ended(raft: Raft, pending: PendingChange) -> None:
    """Report a pending change as `Lost`, because a later leader may complete or discard it."""
    raft.change = None
    term = raft.log.term_at(pending.index)
    raft.emit(Complete(ticket=pending.ticket, outcome=Lost(index=pending.index, term=term)))
