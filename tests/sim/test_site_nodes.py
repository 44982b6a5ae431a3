"""Tests the simulation of a broker group with two sites."""

from random import Random

import pytest

from chaos.sim.mutants.planted_bug import hunt
from chaos.sim.nodes.mix import SITES, Feature, Mix
from chaos.sim.nodes.mutants import Mutant
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.run import run
from chaos.sim.nodes.site_mutants import MUTANTS
from chaos.sim.nodes.site_outages import EXAMPLES, Effect, Outage, Role, Sequel, draw_outage


def disaster(name: str) -> Fault:
    return Fault(
        at_s=4, kind="disaster", target="n0", other="n1", for_s=1.0, size=1.0, outage=EXAMPLES[name]
    )


def test_a_group_is_promoted_and_switches_back() -> None:
    switch = Fault(at_s=5, kind="switch", target="n0", other="n1", size=1.0)

    result = run(3, 3, 30.0, (disaster("dead site"), switch), mix=Mix.of(*SITES))

    assert not result.violation, result.event_log
    assert result.exercised == set(SITES)
    assert result.losses == 1


@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", EXAMPLES)
def test_a_group_survives_a_typical_outage(name: str) -> None:
    result = run(3, 3, 6.0, (disaster(name),), mix=Mix.of(Feature.PROMOTION))

    assert not result.violation, result.event_log
    assert result.losses == (2 if EXAMPLES[name].sequel is Sequel.RELAPSE else 1)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_bug_in_the_handling_of_sites_is_caught(mutant: Mutant) -> None:
    assert hunt(mutant) is not None, f"{mutant.name} survived {mutant.seeds} seeds"


def essentials(outage: Outage) -> set[object]:
    """Return an outage's troubles, without the kinds of crash and the links of dead machines."""
    crashes = (Effect.KILL, Effect.POWER_CUT)
    dead = {t.role for t in outage.troubles if t.effect in crashes and t.share == 1}
    gone = dead & {Role.OLD_BROKERS, Role.OLD_NAME_SERVER}
    others = (t for t in outage.troubles if t.effect not in crashes or t.share < 1)
    return {*dead, *(trouble for trouble in others if trouble.role not in gone)}


def test_the_seeds_draw_every_typical_outage() -> None:
    random = Random(0)
    outages = [draw_outage(random) for _ in range(1000)]
    drawn = [(essentials(outage), outage.sequel, outage.is_standby_new) for outage in outages]

    for name, example in EXAMPLES.items():
        assert (essentials(example), example.sequel, example.is_standby_new) in drawn, name
