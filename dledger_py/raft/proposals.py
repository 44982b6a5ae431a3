"""Turns the application's proposals into entries of the leader's log (§5.3)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dledger_py.raft.log_view import ENTRY_OVERHEAD_BYTES
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import (
    Busy,
    Complete,
    Entry,
    Kind,
    NotLeader,
    Propose,
    ProposeAll,
    Proposed,
    Transferring,
)

if TYPE_CHECKING:
    from dledger_py.raft.raft import Raft


def propose(raft: Raft, event: Propose) -> None:
    propose_all(raft, ProposeAll(proposals=(event,)))


def propose_all(raft: Raft, event: ProposeAll) -> None:
    """Append the proposals that fit within the limit on uncommitted bytes, and reject the rest."""
    role = raft.role
    if type(role) is not Leader or raft.transfer is not None:
        to = raft.transfer.to if raft.transfer is not None and type(role) is Leader else None
        outcome = NotLeader(leader=raft.leader) if to is None else Transferring(to=to)
        for proposal in event.proposals:
            raft.emit(Complete(ticket=proposal.ticket, outcome=outcome))
        return
    index, term, entries = raft.log.last_index, raft.term, []
    for proposal in event.proposals:
        ticket, payload = proposal.ticket, proposal.payload
        size = len(payload) + ENTRY_OVERHEAD_BYTES
        uncommitted_bytes = role.uncommitted_bytes
        if uncommitted_bytes and uncommitted_bytes + size > raft.config.uncommitted_bytes_max:
            raft.emit(Complete(ticket=ticket, outcome=Busy()))
            continue
        index += 1
        role.proposals.append((index, ticket, size))
        role.uncommitted_bytes = uncommitted_bytes + size
        entries.append(Entry(index=index, term=term, kind=Kind.COMMAND, payload=payload))
        raft.emit(Proposed(ticket=ticket, index=index, term=term))
    if entries:
        raft.append_and_replicate(role, *entries)
