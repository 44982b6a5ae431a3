"""Planted bugs in batches of transaction verdicts."""

from typing import Any

from chaos.sim.nodes.mix import Mix, Workload
from chaos.sim.nodes.mutants import Mutant
from dledger_py.broker.state.commands.transaction_batches import EndTransactions
from dledger_py.broker.state.tables import Tables
from dledger_py.ledger.machine import Applied

original_apply = EndTransactions.apply


def leave_last_pending(self: EndTransactions, tables: Tables, position: int) -> Applied:
    """Store the last message of a batch, but do not remove its half message."""
    half = tables.transactions.get(self.half_positions[-1])
    applied = original_apply(self, tables, position)
    if half is not None:
        tables.transactions.restore(self.half_positions[-1], half)
    return applied


def _mutant(name: str, *patches: Any) -> Mutant:
    return Mutant(
        name=name,
        finding="W17",
        patches=patches,
        mix=Mix.of(Workload.VERDICTS),
        seconds=10.0,
        faults=(),
    )


MUTANTS = (
    _mutant(
        "a batch leaves its last half message pending",
        (EndTransactions, "apply", leave_last_pending),
    ),
    _mutant(
        "a declined verdict discards the other messages of its batch",
        (EndTransactions, "accepted_puts", lambda *_args: ()),
    ),
)
