"""A replicated log and state machine, built on Raft and independent of RocketMQ.

Create a `Ledger` with your own state machine (see `Machine`) and propose commands to it. Every
member applies the committed commands in the same order, and the proposer receives the state
machine's reply.

A proposal goes through these steps:

1. `Ledger.propose` passes it to the `driver`, which records the callback in `pending_proposals`.
2. The driver passes the proposal to the Raft core (`dledger_py.raft`) and performs the resulting
   effects. The driver encodes the entry, queues it for the `log_writer`, and sends it to each
   follower over a `peer_link`.
3. The log writer reports that the entry is durable, and the followers acknowledge it. The core
   commits the entry once a majority has stored it.
4. The `applier` applies the entry to the state machine, and the driver completes the proposal with
   the reply.

See also: `assembly` for the tasks of a running ledger, and `errors` for what each error means to
the caller.
"""

from dledger_py.ledger.config import LedgerConfig
from dledger_py.ledger.errors import (
    Busy,
    Indefinite,
    LedgerError,
    NotLeader,
    Refused,
    TooLarge,
    TransferFailed,
)
from dledger_py.ledger.ledger import Ledger, LedgerStatistics, open_ledger
from dledger_py.ledger.machine import Applied, Committed, Machine, RoleView

__all__ = [
    "Applied",
    "Busy",
    "Committed",
    "Indefinite",
    "Ledger",
    "LedgerConfig",
    "LedgerError",
    "LedgerStatistics",
    "Machine",
    "NotLeader",
    "Refused",
    "RoleView",
    "TooLarge",
    "TransferFailed",
    "open_ledger",
]
