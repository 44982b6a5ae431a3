"""Tests the simulation of sends that are repeated with an idempotency key."""

import pytest

from chaos.sim.nodes.applications import run as applications
from chaos.sim.nodes.mix import Feature, Mix, Workload
from chaos.sim.nodes.run import run
from dledger_py.broker.state.idempotency_keys import IdempotencyKeys

MIX = Mix.of(Workload.APPLICATIONS, Feature.IDEMPOTENCY)


def test_a_table_that_forgets_keys_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applications, "DRAIN_TIMEOUT_S", 1.0)
    find = IdempotencyKeys.find

    def find_recent(keys, key_hash, now_ms):
        first = find(keys, key_hash, now_ms)
        return first if first and now_ms - first.stamped_ms < 3000 else None

    monkeypatch.setattr(IdempotencyKeys, "find", find_recent)
    result = run(1, 3, 10.0, (), mix=MIX)

    assert result.violation.startswith("stored twice")
    assert Feature.IDEMPOTENCY in result.exercised
