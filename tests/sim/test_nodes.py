"""Tests the simulation of complete brokers: invariants, determinism and planted bugs."""

import subprocess
import sys

import pytest

from chaos.sim.mutants.planted_bug import hunt
from chaos.sim.nodes.mix import PLAIN, SITES, Mix
from chaos.sim.nodes.mutants import MUTANTS, Mutant
from chaos.sim.nodes.plan import Fault, shrink
from chaos.sim.nodes.run import mix_of, plan_of, run

SECONDS = 20.0


@pytest.mark.sampled(1)
@pytest.mark.parametrize("members,seed", ((3, 0), (3, 1), (3, 2), (5, 0)))
def test_complete_brokers_satisfy_every_invariant(members: int, seed: int) -> None:
    result = run(seed, members, SECONDS, mix=PLAIN)

    assert not result.violation, (
        f"python -m chaos.sim.nodes --seed {seed} --members {members}"
        f" --seconds {SECONDS} --mix\n{result.event_log}\n{result.violation}"
    )
    # A run in which nothing happens would satisfy every invariant.
    assert result.acknowledged > 20
    assert result.elections >= 1
    assert result.states_compared > 10
    assert sum(times for _, times in result.faults) >= 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed,hash_seed", ((25164, "1"), (6, "77")))
def test_a_run_is_identical_in_another_process(seed: int, hash_seed: str, exhaustive: bool) -> None:
    """The other process has a different hash seed, and therefore a different order in every set."""
    mix = mix_of(seed)
    if not exhaustive:  # These features make a run several times as long.
        mix = Mix(mix.workloads, mix.features - {*SITES})
    options = ["--seconds", "6", "--seed", str(seed), "--mix", *str(mix).split()]
    figures = subprocess.run(
        [sys.executable, "-m", "chaos.sim.nodes", *options],
        capture_output=True,
        text=True,
        check=True,
        env={"PYTHONHASHSEED": hash_seed},
    ).stdout

    assert f"{run(seed, 3, 6.0, mix=mix).trace:08x}" == figures.split("last trace ")[1].strip()


def test_different_seeds_give_different_runs() -> None:
    assert run(1, 3, 2.0, mix=PLAIN).trace != run(2, 3, 2.0, mix=PLAIN).trace


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_bug_outside_the_raft_core_is_caught(mutant: Mutant) -> None:
    assert hunt(mutant) is not None, f"{mutant.name} survived {mutant.seeds} seeds"


def test_a_failing_plan_is_shrunk() -> None:
    faults = plan_of(1, 3, 200.0, PLAIN)
    guilty = {faults[3], faults[-2]}
    runs = 0

    def fails(fewer: tuple[Fault, ...]) -> bool:
        nonlocal runs
        runs += 1
        return guilty <= set(fewer)

    assert len(faults) > 20
    assert (faults[3], faults[-2]) == shrink(faults, fails, runs_max=200)
    assert runs <= 200
