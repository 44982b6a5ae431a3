"""Tests the simulation of complete brokers with retention rules, the archive and compaction."""

import pytest

from chaos.sim.mutants.planted_bug import hunt
from chaos.sim.nodes.archive_mutants import BUCKET, FOLDER, MUTANTS
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.run import run

SECONDS = 12.0


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", (8, 9, 24, 25))
def test_kept_and_pending_messages_survive_faults(seed: int) -> None:
    result = run(seed, 3, SECONDS, mix=BUCKET if seed % 2 else FOLDER)

    assert not result.violation, (
        f"python -m chaos.sim.nodes --seed {seed} --seconds {SECONDS} --mix {result.mix}\n"
        f"{result.event_log}\n{result.violation}"
    )
    assert result.faults
    assert result.chunks > result.pending_chunks > 0
    assert result.compactions


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_bug_in_the_archive_is_caught(mutant: Mutant) -> None:
    assert hunt(mutant) is not None, f"{mutant.name} survived {mutant.seeds} seeds"
