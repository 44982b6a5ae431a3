"""Tests the simulation of a broker group with two sites."""

import pytest

from chaos.sim.nodes.mix import SITES, Mix
from chaos.sim.nodes.plan import DISASTERS, Fault
from chaos.sim.nodes.run import run


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("disaster", DISASTERS)
def test_a_group_is_promoted_and_switches_back(disaster: str) -> None:
    faults = (
        Fault(at_s=4, kind=disaster, target="n0", other="n1", for_s=1.0, size=1.0),
        Fault(at_s=5, kind="switch", target="n0", other="n1", size=1.0),
    )

    result = run(3, 3, 30.0, faults, mix=Mix.of(*SITES))

    assert not result.violation, result.event_log
    assert result.exercised == set(SITES)
    assert result.losses == 1
