"""Tests of `DueList`. The delay and pop tests cover the scheduler that uses it."""

from dledger_py.broker.leadership.scheduler import DueList


def drained(due: DueList, now_ms: int) -> list:
    return list(iter(lambda: due.pop_due(now_ms), None))


def test_keys_are_returned_in_time_order_and_never_early() -> None:
    due = DueList()
    for key, due_ms in {"c": 30, "a": 10, "b": 20}.items():
        due.add(key, due_ms)

    assert (["a", "b"], (30, "c")) == (drained(due, 20), due.first())


def test_a_key_with_several_times_is_due_once_at_the_earliest() -> None:
    due = DueList()

    assert [True, True, False, False] == [due.add("a", due_ms) for due_ms in (20, 10, 10, 30)]
    assert (["a"], [], 0) == (drained(due, 10), drained(due, 99), len(due))


def test_a_replaced_time_does_not_make_a_readded_key_due_early() -> None:
    due = DueList()
    due.add("a", 20)
    due.add("a", 10)
    due.add("b", 15)
    due.pop_due(10)
    due.add("a", 50)

    assert (["b"], ["a"]) == (drained(due, 49), drained(due, 50))
