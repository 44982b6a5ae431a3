"""Tests the core's rules for standby members, switches and forced promotions."""

import pytest

from dledger_py.raft.membership import Configuration, encode
from dledger_py.raft.promotion import LogSummary, choose_log, may_fence
from dledger_py.raft.roles import Leader
from dledger_py.raft.types import ChangeMembers, Fence, Kind, StandbysChanged, Switch, TakeOver
from dledger_py.terms import first_term_of

WEST = ("n2", "n3", "n4")
TERM = first_term_of(1)
PROMOTED = encode(Configuration(voters=WEST, learners=("n1",)))


def settle(harness, name, ticks="3"):
    harness.run_until_idle()
    harness.tick(name, ticks)
    harness.run_until_idle()


@pytest.fixture
def sites(led):
    """The leader n1, and three learners. An append has at most two entries."""
    harness = led(1, append_entries_max="2")
    for name in WEST:
        harness.joiner(name)
        harness.change("n1", "add", name)
        settle(harness, "n1")
    return harness


def fence(harness, *names):
    for name in names:
        harness.step(name, Fence(term=TERM))
    harness.sync()


def test_a_standby_costs_one_append_per_tick_and_no_commit_waits_for_it(sites):
    sites.step("n1", StandbysChanged(standbys=WEST))
    for _ in range(2):
        sites.propose("n1")
        sites.sync()
    assert sites.cores["n1"].commit == sites.cores["n1"].log.last_index
    assert [] == list(sites.wires)
    sites.tick("n1")
    assert [(name, 2) for name in WEST] == [(to, len(m.entries)) for to, _, m in sites.wires]


def test_a_switch_is_refused_until_a_majority_of_the_new_voters_has_caught_up(sites):
    sites.cut("n3", "n4")
    for _ in range(3):
        sites.propose("n1")
    settle(sites, "n1")
    (refusal,) = sites.step("n1", ChangeMembers(ticket=90, change=Switch(voters=WEST)))
    assert "has not caught up" in refusal.outcome.reason
    sites.join()
    settle(sites, "n1")
    sites.step("n1", ChangeMembers(ticket=91, change=Switch(voters=WEST)))
    sites.run_until_idle()
    assert sites.leader().node in WEST
    assert Configuration(voters=WEST, learners=("n1",)) == sites.leader().configuration


def test_a_fence_survives_a_restart_and_ends_the_old_leadership_for_good(sites):
    fence(sites, "n2")
    sites.restart("n2")
    entries = sites.disks["n2"].entries
    sites.propose("n1")
    settle(sites, "n1")
    settle(sites, "n1", "25")
    assert TERM == sites.cores["n1"].term
    assert entries == sites.disks["n2"].entries
    assert type(sites.cores["n1"].role) is not Leader
    assert not may_fence(sites.cores["n2"], TERM)


def test_only_a_member_that_accepted_the_fence_takes_over(sites):
    assert [] == sites.step("n2", TakeOver(term=TERM, configuration=PROMOTED))


def test_the_loss_is_reported_although_only_the_configuration_was_replicated(sites):
    sites.cut("n1", "n2")
    fence(sites, *WEST)
    fork = sites.cores["n2"].log.last_index
    sites.step("n2", TakeOver(term=TERM, configuration=PROMOTED))
    sites.sync()
    sites.cores["n3"].append_entries(tuple(sites.disks["n2"].entries[fork : fork + 1]))
    sites.tick("n3")
    settle(sites, "n3", "25")
    kinds = [entry.kind for entry in sites.disks["n4"].entries[fork:]]
    assert [Kind.CONFIG, Kind.COMMAND, Kind.NOOP] == kinds


def summary(commit, *terms):
    return LogSummary(commit=commit, last_index=len(terms), terms=tuple(enumerate(terms, 1)))


@pytest.mark.parametrize(
    "better, worse",
    [
        (summary(1, 1, 1, 1), summary(2, 1, 1)),
        (summary(1, 1, 3), summary(1, 1, 2, 2)),
        (summary(2, 1, 2), summary(1, 1, 3)),
        (summary(1, 1, TERM), summary(3, 1, 1, 1)),
    ],
    ids=["longer", "later term", "committed entry of figure 8", "later epoch"],
)
def test_the_log_that_loses_least_is_chosen(better, worse):
    assert "better" == choose_log({"worse": worse, "better": better})
