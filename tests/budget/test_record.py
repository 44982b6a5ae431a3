"""Tests that the record is within its budgets, and that the tiers follow from it."""

import pytest

from tests.budget.record import BUDGETS_CPU_S, Cost, Entry, Record, unmatched

TESTS = {"test_cheap": Cost(0.1, 0.1), "test_busy": Cost(2, 0.5), "test_waiting": Cost(0.1, 3)}


@pytest.fixture
def record(pytestconfig):
    if pytestconfig.pluginmanager.has_plugin("tests.budget.meter"):
        pytest.skip("this run is rewriting the record")
    return Record.read()


@pytest.mark.parametrize("tier", BUDGETS_CPU_S)
def test_each_tier_is_within_its_budget(record, tier):
    advice = "Make some tests cheaper. See docs/internals/testing.md."
    cpu_s = round(record.cpu_s(tier))
    assert cpu_s <= BUDGETS_CPU_S[tier], advice


def test_a_name_that_matches_no_test_is_reported():
    this_file = "tests/budget/test_record.py"
    absent = [f"{this_file}::test_renamed", "tests/deleted/"]

    assert absent == unmatched([this_file, f"{this_file}::test_a_name_that", *absent])


def test_a_test_that_computes_or_waits_for_long_is_in_the_second_tier(tmp_path):
    Record({"a.py": Entry.measured("a.py", TESTS)}).write(tmp_path / "costs")
    record = Record.read(tmp_path / "costs")

    tiers = [record["a.py"].tier_of(test) for test in (*TESTS, "test_new")]
    assert ["first", "second", "second", "first"] == tiers
    assert pytest.approx([0.1, 2.1]) == [record.cpu_s("first"), record.cpu_s("second")]
    assert "first" == Entry.measured("tests/docs/a.py", TESTS).tier_of("test_busy")


def test_an_entry_is_outdated_by_a_new_test_and_by_a_renamed_expensive_one():
    entry = Entry.measured("a.py", TESTS)

    assert entry.describes({*TESTS})
    assert not entry.describes({*TESTS, "test_new"})
    assert not entry.describes({"test_cheap", "test_renamed", "test_waiting"})


def test_the_shares_take_equally_long():
    costs = {"a": 1, "b": 2, "c": 3, "d": 4}
    record = Record({f: Entry.measured(f, {"test_x": Cost(s, s)}) for f, s in costs.items()})

    assert [["d", "a"], ["c", "b"]] == record.shares(costs, "second", 2)
