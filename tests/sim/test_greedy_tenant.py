"""Tests the simulation of a tenant that fills the shared tables."""

import pytest

from chaos.sim.nodes.applications import run as applications
from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.run import run
from dledger_py import limits

MIX = Mix.of(
    Workload.APPLICATIONS,
    Feature.GREEDY_TENANT,
    Feature.POPS,
    Feature.PULLS,
    Feature.QUEUE_ORDER,
    Feature.TRANSACTIONS,
)


def test_applications_skip_nothing_beside_a_greedy_tenant() -> None:
    result = run(1, 3, 15.0, (), mix=MIX)

    assert not result.violation, result.event_log
    assert MIX.features <= result.exercised


def test_tables_without_a_reserve_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applications, "DRAIN_TIMEOUT_S", 15.0)
    monkeypatch.setattr(limits, "capacity", lambda limit: limit)

    assert run(1, 3, 15.0, (), mix=MIX).violation.startswith("skipped: App")
