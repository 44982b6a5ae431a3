"""Translates the outcomes that the Raft core reports into the ledger's results and errors."""

from __future__ import annotations

import structlog

from dledger_py.ledger import errors
from dledger_py.ledger.consensus.pending_proposals import PendingProposals
from dledger_py.raft import types as raft

log = structlog.get_logger()


def complete(pending: PendingProposals, effect: raft.Complete, applied_index: int) -> None:
    """Pass the outcome of a request to its caller."""
    match effect.outcome:
        case raft.ReadReady(index=index):
            pending.confirmed(effect.ticket, index, applied_index)
        case raft.NotLeader(leader=leader):
            pending.lost(effect.ticket, errors.NotLeader(leader))
        case raft.Busy():
            pending.lost(
                effect.ticket,
                errors.Busy("too many proposals are waiting to be committed; try again later"),
            )
        case raft.Transferring(to=to):
            pending.lost(effect.ticket, errors.NotLeader(to))
        case raft.Transferred():
            pending.confirmed(effect.ticket, 0, applied_index)
        case raft.TransferFailed(reason=reason):
            pending.lost(effect.ticket, errors.TransferFailed(reason))
        case raft.MembersChanged(index=index):
            pending.confirmed(effect.ticket, index, applied_index)
        case raft.ChangeRefused(reason=reason, passing=passing):
            refusal = errors.ChangeRefused(reason, passing=passing)
            pending.lost(effect.ticket, refusal)
        case raft.Lost(index=index, term=term):
            message = (
                f"leadership was lost after entry {index} was appended in term {term}; the "
                "entry may or may not be committed"
            )
            pending.lost(effect.ticket, errors.Indefinite(message))


def report_fell_behind(node: str, last_index: int, effect: raft.FellBehind) -> errors.FellBehind:
    """Log that a member needs a copy of the log, and return the error with which it may stop."""
    index = effect.first_index
    if effect.diverged:
        log.warning("raft.diverged", node=node, leader=effect.leader, index=index)
        reason = f"the other members have lost entry {index}, which {node} has committed"
        return errors.FellBehind(f"{reason}, so {node} must copy their log")
    log.warning(
        "raft.fell_behind",
        node=node,
        leader=effect.leader,
        last_index=last_index,
        leader_first_index=index,
    )
    return errors.FellBehind(
        f"the log of {node} ends at entry {last_index}, but the leader's log starts at entry "
        f"{index}, so {node} must copy the log from another member"
    )
