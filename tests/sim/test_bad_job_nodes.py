"""Tests the simulation of outages, hot keys, poison and silent consumers."""

import pytest

from chaos.sim.mutants.planted_bug import apply_patches
from chaos.sim.nodes.applications import run as applications
from chaos.sim.nodes.mix import BAD_JOBS, Feature, Mix, Workload
from chaos.sim.nodes.run import run
from dledger_py.broker.consume import retry_messages
from dledger_py.broker.pop import redelivered_copies
from dledger_py.broker.pop.keyed_selection import KeyedSelection
from dledger_py.broker.state.pop_checkpoints import Checkpoint
from dledger_py.broker.state.pops import PopQueue

APPLICATIONS = Mix.of(Workload.APPLICATIONS, Feature.PRIORITIES, *BAD_JOBS)
LEASES = Mix.of(Workload.ATTEMPTS, Workload.APPLICATIONS)
SEED = 1


PLANTED_BUGS = {
    "W28": (retry_messages, "queue_for_time", lambda *_args: None),
    "W29": (PopQueue, "renew", lambda *_args: None),
    "W13": (Checkpoint, "interrupt", lambda *_args: None),
    "W30": (redelivered_copies, "parse_count", lambda _text: 0),
    "W31": (redelivered_copies, "SUSPECTS", 0),
}


def test_applications_skip_nothing_despite_bad_jobs() -> None:
    result = run(2, 3, 20.0, (), mix=APPLICATIONS)  # Not every seed has time to isolate a suspect.

    assert not result.violation, result.event_log
    assert set(BAD_JOBS) <= result.exercised


def test_a_failing_hot_key_that_blocks_the_other_keys_is_caught(monkeypatch) -> None:
    monkeypatch.setattr(applications, "DRAIN_TIMEOUT_S", 15.0)
    mix = Mix.of(Workload.APPLICATIONS, Feature.HOT_KEY, Feature.FAILING_KEY)

    with apply_patches(((KeyedSelection, "_share", lambda *_args: float("inf")),)):
        assert run(SEED, 3, 25.0, (), mix=mix).violation.startswith("skipped: AppKeyed")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("invariant", PLANTED_BUGS)
def test_a_broken_promise_about_leases_is_caught(invariant: str) -> None:
    with apply_patches((PLANTED_BUGS[invariant],)):
        assert run(SEED, 3, 30.0, (), mix=LEASES).violation.startswith(invariant)
