"""Tests that the simulation of an operator who manages jobs catches planted faults."""

import pytest

from chaos.sim.nodes.applications import managed_jobs
from chaos.sim.nodes.applications import run as applications
from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.run import run
from dledger_py.broker.state.moves import Moves
from dledger_py.broker.state.purges import Purges

MIX = Mix.of(Workload.APPLICATIONS, Feature.JOB_ACTIONS)

mark_moved = Moves.mark_moved


def forget_moves_ahead(moves, topic, queue_id, first, end):
    """Leave the original of a job in its slot, unless it is the first one there and due."""
    if first == moves.cursor(topic, queue_id):
        mark_moved(moves, topic, queue_id, first, end)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "mutant, purge_probability",
    [((Moves, "mark_moved", forget_moves_ahead), 0), ((Purges, "put", lambda *_args: None), 0.3)],
    ids=["a job stays in its slot", "a purge leaves the timer wheel alone"],
)
def test_a_job_that_comes_back_is_caught(monkeypatch, mutant, purge_probability):
    monkeypatch.setattr(applications, "DRAIN_TIMEOUT_S", 40.0)
    monkeypatch.setattr(managed_jobs, "PURGE_PROBABILITY", purge_probability)
    monkeypatch.setattr(*mutant)
    # A run need not move a job ahead of another, and any change of the clients reshuffles the runs.
    violations = (run(seed, 1, 25.0, (), mix=MIX).violation for seed in range(1, 9))
    caught = next((text for text in violations if text and text.startswith("jobs:")), None)

    assert caught
    assert "has never run" not in caught
