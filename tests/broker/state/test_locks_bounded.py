"""Tests that the number of locks is bounded, however many groups and owners clients use."""

import pytest

from dledger_py.broker.state import locks
from dledger_py.broker.state.feature_level import HIGHEST, FeatureLevel
from dledger_py.broker.state.locks import LEASE_MS, Locks
from dledger_py.broker.state.tables import Tables

SHARES = Tables(feature_level=FeatureLevel(HIGHEST))
A, B, C = ("orders", 0), ("orders", 1), ("orders", 2)


@pytest.fixture
def table(monkeypatch) -> Locks:
    monkeypatch.setattr(locks, "LOCKS_MAX", 2)
    return Locks()


def test_a_full_lock_table_grants_no_more_locks(table) -> None:
    assert (A, B) == table.acquire("shop", "one", (A, B, C), 0, SHARES)
    assert () == table.acquire("audit", "two", (C,), 0, SHARES)


def test_released_locks_make_room(table) -> None:
    table.acquire("shop", "one", (A, B), 0, SHARES)
    table.release("shop", "one", (A,))
    assert (C,) == table.acquire("audit", "two", (C,), 0, SHARES)
    assert () == table.acquire("audit", "two", (B,), 0, SHARES)
    table.drop_topic("orders")
    assert (A, B) == table.acquire("bills", "one", (A, B, C), 0, SHARES)


def test_a_full_lock_table_frees_expired_leases_of_every_group(table) -> None:
    table.acquire("shop", "one", (A, B), 0, SHARES)

    assert (C,) == table.acquire("audit", "two", (C,), LEASE_MS + 1, SHARES)
    assert not table.consumes_in_order("shop", LEASE_MS + 1)


def test_restored_locks_count_towards_the_limit(table) -> None:
    table.put("shop", *A, locks.QueueLock("one", 0))
    table.put("shop", *B, locks.QueueLock("one", 0))

    assert () == table.acquire("audit", "two", (C,), 0, SHARES)
