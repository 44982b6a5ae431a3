"""Tests that simulated brokers with shrinking disks give up nothing but abandoned backlogs."""

import pytest

from chaos.sim.nodes.archive_mutants import BACKLOGS, SHRINKING_DISKS
from chaos.sim.nodes.plan import Fault
from chaos.sim.nodes.run import run


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", (1, 2, 3))
def test_only_an_abandoned_backlog_is_given_up_while_members_change(seed: int) -> None:
    replacement = Fault(at_s=9, kind="send away", target="n1", other="n0", for_s=2, size=0.2)

    result = run(seed, 3, 25.0, (replacement, *SHRINKING_DISKS), mix=BACKLOGS)

    assert not result.violation, f"{result.event_log}\n{result.violation}"
    assert result.given_up
