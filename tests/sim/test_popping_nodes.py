"""Tests the simulation of complete brokers with pop consumers."""

import pytest

from chaos.sim.nodes.mix import Mix, Workload
from chaos.sim.nodes.run import run
from dledger_py.broker.state.ordered_pops import OrderedState
from dledger_py.broker.state.pops import Pops
from dledger_py.remoting.commands.pop import Outcome

SEED = 3
POPS = Mix.of(Workload.ATTEMPTS)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", [SEED, SEED + 4])
def test_attempts_are_counted_exactly_despite_faults(seed: int) -> None:
    result = run(seed, 3, 10.0, mix=POPS)

    assert not result.violation, result.event_log
    assert result.suspended > 3


def forget_releases(monkeypatch: pytest.MonkeyPatch) -> None:
    change = Pops.change
    monkeypatch.setattr(
        Pops,
        "change",
        lambda *args, outcome, **times: change(*args, outcome=Outcome.RENEW, **times),
    )


def charge_all_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    def count_failure(order: OrderedState) -> None:
        for held in order.held.values():
            held.count += not held.released

    monkeypatch.setattr(OrderedState, "count_failure", count_failure)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("plant_bug", [forget_releases, charge_all_messages])
def test_a_wrong_count_of_attempts_is_caught(monkeypatch, plant_bug) -> None:
    plant_bug(monkeypatch)

    assert "W13" in run(SEED, 3, 6.0, faults=(), mix=POPS).violation
