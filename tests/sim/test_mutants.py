"""Tests that planted bugs are caught within their seeds, and that harmless changes survive."""

import pytest

from chaos.sim.mutants import MUTANTS
from chaos.sim.mutants.mutant import Mutant
from chaos.sim.mutants.planted_bug import apply_patches, hunt
from dledger_py.raft.rules import RULES, STALE

CLASSIC = (
    "vote sent before it is durable",
    "append acknowledged before it is durable",
    "rejection sent before its term is durable",
    "leader counts its own unsynced entries",
    "truncation without a conflict",
    "vote granted to a less up-to-date log",
    "follower commits up to its last entry",
    "late append lowers the commit index",
    "append from an older term accepted",
    "half is a majority for commits",
    "acknowledgement reports the last index instead of the match index",
    "campaign without a pre-vote",
    "every acknowledgement triggers an append",
    "entry from an older term committed by counting replicas (figure 8)",
    "votes from an older term counted",
    "acknowledgements from an older term counted",
    "late write completion marks newer entries as durable (ABA)",
    "late acknowledgement lowers the match index",
)
"""Mistakes that Raft libraries have made in elections and replication."""


BY_NAME = {mutant.name: mutant for mutant in MUTANTS}


@pytest.mark.sampled(5)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_planted_bug_is_caught_and_a_harmless_one_survives(mutant: Mutant) -> None:
    result = hunt(mutant)

    if mutant.harmless:
        assert result is None, f"{mutant.name} breaks nothing, but {result and result.violation}"
    else:
        assert result is not None, f"{mutant.name} survived {mutant.seeds} seeds"


def test_planted_bugs_have_small_seed_budgets() -> None:
    harmful = [mutant for mutant in MUTANTS if not mutant.harmless]

    assert len(harmful) >= 50
    assert sum(mutant.seeds for mutant in harmful) <= 40 * len(harmful)
    assert max(mutant.seeds for mutant in harmful) <= 60


def test_the_mutants_include_the_classic_mistakes() -> None:
    assert len(CLASSIC) == 18
    assert [] == [name for name in CLASSIC if name not in BY_NAME]
    assert len(MUTANTS) == len(BY_NAME)


def test_planted_bugs_are_removed_afterwards() -> None:
    before = (dict(RULES), dict(STALE))
    for mutant in MUTANTS:
        with apply_patches(mutant.patches):
            pass

    assert before == (RULES, STALE)
