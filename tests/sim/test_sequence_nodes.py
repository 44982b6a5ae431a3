"""Tests the simulation of complete brokers with message groups and lite topics."""

import pytest

from chaos.sim.mutants.planted_bug import hunt
from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.run import run
from chaos.sim.nodes.sequence_mutants import LOST_QUEUES, MUTANTS, UNFINISHED_SEQUENCES

TRIMMED_SEED = 6


def test_sequences_survive_trimming_expiry_and_a_rebuilt_index() -> None:
    result = run(
        TRIMMED_SEED, 3, 10.0, LOST_QUEUES, mix=Mix.of(Workload.SEQUENCES, Feature.TRIMMING)
    )

    assert not result.violation, result.event_log
    assert result.leases > 50
    assert result.expirations
    assert result.trims


def test_with_keep_unfinished_no_trim_loses_a_lite_message() -> None:
    result = run(TRIMMED_SEED, 3, 10.0, LOST_QUEUES, mix=UNFINISHED_SEQUENCES)

    assert not result.violation, result.event_log
    assert Feature.UNFINISHED in result.exercised


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_bug_in_message_groups_or_lite_topics_is_caught(mutant: Mutant) -> None:
    assert hunt(mutant) is not None, f"{mutant.name} survived {mutant.seeds} seeds"
