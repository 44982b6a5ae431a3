"""Tests how the scenario `growth` draws its steps and checks the placement of members."""

import pytest

from chaos.growth import steps
from chaos.growth.cluster import FOUNDERS, NEWCOMERS, STANDBYS
from chaos.growth.watcher import files_with, misplaced, too_few_voters

EXPECTED = dict.fromkeys(NEWCOMERS, "voter")


@pytest.mark.parametrize("standby", [False, True])
def test_every_seed_grows_to_five_machines_ends_on_others_and_has_every_fault(standby):
    for seed in range(20):
        drawn, machines, sizes = steps.draw(seed, standby=standby), set(FOUNDERS), []
        for step in drawn:
            assert step.old is None or step.old in machines
            machines = (machines | {step.new}) - {step.old, None}
            sizes.append(len(machines.difference(STANDBYS)))

        assert steps.draw(seed, standby=standby) == drawn
        assert {*NEWCOMERS, *(STANDBYS[1:] if standby else ())} == machines
        assert (5, 1) == (max(sizes), sum(step.is_dead for step in drawn))
        assert set(steps.VICTIMS) == {step.faults.victim for step in drawn}
        assert {False, True} == {step.faults.downtime_s is None for step in drawn}


@pytest.mark.parametrize(
    "membership, count",
    [
        ("n0:voter,n1:voter,n2:voter,n3:learner", 0),
        ("n0:leaving,n1:voter,n2:voter,n3:joining", 0),
        ("n0:leaving,n1:voter,n2:voter", 1),
        ("n1:voter,n2:voter,n3:joining", 1),
        ("n1:voter,n2:voter,n3:learner,n6:standby", 1),
    ],
)
def test_both_sides_of_a_change_need_three_voters(membership, count):
    assert count == len(too_few_voters([("a", membership)]))


@pytest.mark.parametrize(
    "second, finding",
    [
        ({"b": ("n4", EXPECTED)}, None),
        ({}, "b has no leader"),
        ({"b": ("n3", EXPECTED)}, "the numbers of leaders"),
        ({"b": ("n4", EXPECTED | {"n0": "learner"})}, "b has the members"),
    ],
)
def test_the_groups_must_end_on_the_new_machines_with_their_leaders_spread(second, finding):
    findings = misplaced({"a": ("n3", EXPECTED)} | second, ["a", "b"], EXPECTED)

    assert ([True] if finding else []) == [finding in text for text in findings]


def test_data_is_found_in_the_directory_of_any_group(tmp_path):
    (tmp_path / "broker-b").mkdir()
    (tmp_path / "birth").write_bytes(b"\xff")
    (tmp_path / "broker-b/0.log").write_bytes(b"\xffChaosTimers")

    assert [tmp_path / "broker-b/0.log"] == files_with("Chaos", tmp_path)
