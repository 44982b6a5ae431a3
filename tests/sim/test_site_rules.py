"""The enumeration of the rules for sites finds planted bugs, and otherwise only known faults."""

import pytest

from chaos.sim.sites.properties import REMOVED_MEMBER_PROMOTED
from chaos.sim.sites.search import Bounds, explore
from dledger_py.ledger.membership.members import Members
from dledger_py.monitoring.succession import Succession
from dledger_py.raft.log_view import LogView

SMALL = Bounds(promotions=1, replacements=1, faults=1, steps=2)

PLANTED_BUGS = {
    "a hello does not fence": (
        (Members, "reported_epoch", 0),
        SMALL._replace(faults=0),
        "a directory votes in the place of another",
    ),
    "any directory is accepted": (
        (Members, "known_directory_id_of", lambda *_: 0),
        SMALL,
        "a directory votes in the place of another",
    ),
    "a hello lacks an uncommitted promotion": (
        (LogView, "uncommitted_promotion", lambda *_: None),
        SMALL,
        "a promoted site cannot elect a leader",
    ),
    "a newer configuration is not trusted": (
        (Members, "_trusted_roster", lambda *_: None),
        Bounds(voters=1, standbys=2, promotions=1),
        "a rightful member cannot rejoin",
    ),
    "a promotion ignores removals": (
        (Succession, "present_members", lambda succession: set(succession.statuses)),
        Bounds(voters=1, standbys=1, replacements=1, faults=2),
        "two promotions share a term",
    ),
}


def test_the_full_group_has_no_violation_within_small_bounds():
    result = explore(SMALL)
    assert {} == result.traces
    assert result.states > 100


@pytest.mark.parametrize("name", PLANTED_BUGS)
def test_a_planted_bug_is_found(name, monkeypatch):
    bug, bounds, violation = PLANTED_BUGS[name]
    monkeypatch.setattr(*bug)
    assert violation in explore(bounds, until=violation).traces


def test_a_removed_standby_member_can_still_be_promoted_separately():
    traces = explore(Bounds(voters=1, standbys=1, replacements=1, faults=2)).traces
    trace = ["m0: replace w0", "w0': promote west", "w0: promote west"]
    assert {REMOVED_MEMBER_PROMOTED: trace} == traces


def test_a_new_member_is_not_stranded_by_a_replacement_of_the_leader():
    """It stops while it joins, and then another member is replaced and promoted."""
    bounds = Bounds(voters=1, standbys=2, promotions=1, faults=1, steps=3)
    assert {} == explore(bounds).traces


def test_interchangeable_members_add_no_states():
    two, three = (Bounds(voters=1, standbys=count, promotions=0, steps=1) for count in (2, 3))
    assert explore(two).states == explore(three).states
