"""Tests the runs that combine features, and the count of the pairs that they exercise."""

from itertools import combinations

import pytest

from chaos.sim.mutants.planted_bug import apply_patches
from chaos.sim.nodes.coverage import Coverage
from chaos.sim.nodes.mix import PLAIN, Feature, Mix, Workload
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.run import mix_of, run
from dledger_py.broker.leadership.feature_levels import FeatureLevelUpgrader

MIXES = {
    "restore": ("grpc", "access-control", "bucket", "rules", "delays", "restore"),
    "rescue": ("pulls", "lite-topics", "transactions", "trimming", "rescue"),
    "power cut of all": ("pops", "priorities", "retries", "async-flush"),
}


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", MIXES)
def test_applications_skip_nothing_after_a_loss(name: str) -> None:
    mix = Mix.of(Workload.APPLICATIONS, *map(Feature, MIXES[name]))

    # If the leader is rescued, writes are lost only once the others have elected a new one.
    fault = Fault(at_s=8, kind=name, target="n1", other="n0", for_s=3)

    result = run(4, 3, 14.0, (fault,), mix=mix)

    assert not result.violation, result.event_log
    assert result.deliveries > 5
    assert result.losses or Feature.ASYNC_FLUSH in mix  # A power cut need not lose anything.
    assert Feature(MIXES[name][-1]) in result.exercised


def test_an_error_in_a_servers_log_fails_the_run() -> None:
    async def crash(*_args: object) -> None:
        raise KeyError("a planted bug")

    with apply_patches(((FeatureLevelUpgrader, "run", crash),)):
        violation = run(0, 3, 1.0, (), mix=PLAIN).violation

    assert violation.startswith("W26")
    assert "a planted bug" in violation


def test_the_seeds_draw_every_pair_of_features_and_every_workload() -> None:
    mixes = [mix_of(seed) for seed in range(100)]

    for first, second in combinations(Feature, 2):
        assert any(first in mix and second in mix for mix in mixes), (first, second)
    assert set(Workload) == {workload for mix in mixes for workload in mix.workloads}


def test_a_pair_is_missing_until_one_run_exercises_both_features() -> None:
    coverage = Coverage()
    coverage.add(set(Feature) - {Feature.GRPC})
    coverage.add(set(Feature) - {Feature.RESCUE})
    assert [(Feature.GRPC, Feature.RESCUE)] == coverage.missing()

    coverage.add({Feature.RESCUE, Feature.GRPC})
    assert [] == coverage.missing()
