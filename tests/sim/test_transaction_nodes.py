"""Tests the simulation of complete brokers with transactions."""

import pytest

from chaos.sim.mutants.planted_bug import hunt
from chaos.sim.nodes.mix import Mix, Workload
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.run import run
from chaos.sim.nodes.transaction_mutants import MUTANTS

SEED = 12


def test_transactions_end_once_despite_faults() -> None:
    result = run(SEED, 3, 10.0, mix=Mix.of(Workload.VERDICTS))

    assert not result.violation, result.event_log
    assert result.transactions


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_bug_in_verdict_batches_is_caught(mutant: Mutant) -> None:
    assert hunt(mutant) is not None, f"{mutant.name} survived {mutant.seeds} seeds"
