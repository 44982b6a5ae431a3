"""Tests the runs that start behind a load balancer or after a gap."""

from itertools import product

import pytest

from chaos.sim.mutants.planted_bug import apply_patches
from chaos.sim.nodes import world
from chaos.sim.nodes.members import CLIENT_PORT
from chaos.sim.nodes.mix import SITUATIONS, Feature, Mix, Workload
from chaos.sim.nodes.plan import LEADER, Fault
from chaos.sim.nodes.run import mix_of, run
from chaos.sim.nodes.situations import LoadBalancer


def test_the_seeds_draw_every_combination_of_situations() -> None:
    drawn = {tuple(situation in mix_of(seed) for situation in SITUATIONS) for seed in range(100)}

    assert set(product((False, True), repeat=len(SITUATIONS))) == drawn


def test_applications_skip_nothing_in_all_situations_together() -> None:
    kill = Fault(at_s=6, kind="kill", target=LEADER, other="n0", for_s=1.0)

    result = run(4, 3, 8.0, (kill,), mix=Mix.of(Workload.APPLICATIONS, *SITUATIONS))

    assert not result.violation, result.event_log
    assert result.exercised >= set(SITUATIONS)
    assert result.deliveries > 5


def choose_leader(balancer: LoadBalancer):
    return max(balancer.members, key=lambda member: member.leads).machine.address, CLIENT_PORT


async def leave_no_gap(_leader_of) -> int:
    return 0


@pytest.mark.parametrize(
    ("situation", "patch"),
    [
        (Feature.FOLLOWERS, (world, "stable_address_of", lambda _site: "")),
        (Feature.FOLLOWERS, (LoadBalancer, "choose", choose_leader)),
        (Feature.INITIAL_GAP, (world, "leave_gap", leave_no_gap)),
    ],
    ids=["no stable address", "only the leader is chosen", "no gap"],
)
def test_a_run_fails_if_its_situation_does_not_occur(situation, patch) -> None:
    with apply_patches((patch,)):
        result = run(0, 3, 3.0, (), mix=Mix.of(situation))

    assert f"W36: the situation {situation} did not occur" == result.violation
