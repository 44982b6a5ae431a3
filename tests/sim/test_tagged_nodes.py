"""Tests the simulation of a consumer group whose consumers have different tags."""

import pytest

from chaos.sim.nodes import tagged_group
from chaos.sim.nodes.mix import Mix, Workload
from chaos.sim.nodes.run import run
from dledger_py.broker.clients.tags_in_force import TagsInForce

TAGS = Mix.of(Workload.TAGS)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(4))
def test_no_tag_is_skipped_despite_faults(seed: int) -> None:
    result = run(seed, 3, 12.0, mix=TAGS)

    assert not result.violation, result.event_log


def test_a_forgotten_tag_is_caught(monkeypatch) -> None:
    monkeypatch.setattr(TagsInForce, "of", lambda *_args: {})
    monkeypatch.setattr(tagged_group, "DRAIN_TIMEOUT_S", 20.0)

    assert "W50" in run(1, 3, 10.0, faults=(), mix=TAGS).violation
