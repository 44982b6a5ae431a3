"""Tests the runs that start behind a load balancer, with two broker groups, or after a gap."""

from itertools import product

import pytest
from attrs import evolve

from chaos.sim.mutants.planted_bug import apply_patches, hunt
from chaos.sim.nodes import world
from chaos.sim.nodes.group_mutants import CLOSURE, MUTANTS, OUTAGE, RESIZE, RESTART, RETIREMENT
from chaos.sim.nodes.members import CLIENT_PORT, FIRST_GROUP, SECOND_GROUP
from chaos.sim.nodes.mix import SITUATIONS, Feature, Mix
from chaos.sim.nodes.plan import LEADER, Fault
from chaos.sim.nodes.run import mix_of, run
from chaos.sim.nodes.situations import LoadBalancer


def test_the_seeds_draw_every_combination_of_situations() -> None:
    drawn = {tuple(situation in mix_of(seed) for situation in SITUATIONS) for seed in range(100)}

    assert set(product((False, True), repeat=len(SITUATIONS))) == drawn


def test_applications_skip_nothing_in_all_situations_together() -> None:
    kill = Fault(at_s=6, kind="kill", target=LEADER, other="n0", for_s=1.0)

    result = run(4, 3, 8.0, (kill,), mix=Mix.of(*SITUATIONS))

    assert not result.violation, result.event_log
    assert result.exercised >= set(SITUATIONS)
    assert result.deliveries > 5


@pytest.mark.sampled(1)
@pytest.mark.parametrize("group", [FIRST_GROUP, SECOND_GROUP])
def test_keys_stay_while_a_group_is_down_or_closed(group) -> None:
    faults = evolve(OUTAGE, at_s=7, for_s=4, group=group), evolve(CLOSURE, at_s=12, group=group)

    result = run(0, 3, 24.0, faults, mix=Mix.of(Feature.TWO_GROUPS, Feature.GRPC))

    assert not result.violation, result.event_log
    assert result.deliveries > 50


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("fault", "feature"),
    [(RESIZE, Feature.RESIZES), (RETIREMENT, Feature.RETIREMENT)],
    ids=["paused", "sealed"],
)
def test_sends_stay_rejected_after_a_restart(fault, feature) -> None:
    result = run(0, 3, 20.0, (fault, RESTART), mix=Mix.of(Feature.TWO_GROUPS))

    assert not result.violation, result.event_log
    assert feature in result.exercised


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_bug_between_broker_groups_is_caught(mutant) -> None:
    assert hunt(mutant) is not None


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
