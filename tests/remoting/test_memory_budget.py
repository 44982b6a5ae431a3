"""Tests for the memory budget that connections share, and for closing them when it is exceeded."""

import pytest
from attrs import define

from dledger_py.remoting.memory_budget import (
    COUNTED_MIN_BYTES,
    DEFAULT_MAX_BYTES,
    DEFAULT_MIN_BYTES,
    SHARE_MIN_BYTES,
    MemoryBudget,
    default_limit_bytes,
)

MB = 1 << 20


@define(eq=False)
class Connection:
    unread: int
    in_work: int = 0
    counted_bytes: int = 0
    owner: str = "host 127.0.0.1"

    def held_bytes(self) -> int:
        return self.unread + self.in_work

    def droppable_bytes(self) -> int:
        return self.unread


def test_each_connection_may_use_a_share_of_the_free_memory() -> None:
    budget = MemoryBudget(80 * MB)
    alone = budget.share_bytes
    for _ in range(6):
        budget.count(Connection(10 * MB))

    assert (alone, budget.share_bytes) == (10 * MB, 20 * MB // 8)


def test_a_share_is_never_too_small_for_one_request() -> None:
    budget = MemoryBudget(MB)
    budget.count(Connection(2 * MB))

    assert budget.exceeded
    assert budget.share_bytes == SHARE_MIN_BYTES


def test_accounting_follows_actual_memory_use() -> None:
    budget = MemoryBudget(80 * MB)
    connection = Connection(MB)
    budget.count(connection)
    connection.unread = 3 * MB
    budget.count(connection)
    assert budget.used_bytes == 3 * MB
    connection.unread = COUNTED_MIN_BYTES - 1
    budget.count(connection)
    assert budget.used_bytes == 0
    connection.unread = MB
    budget.count(connection)
    budget.forget(connection)
    assert budget.used_bytes == 0


def test_an_owner_within_its_share_loses_only_a_stalled_connection() -> None:
    budget = MemoryBudget(80 * MB)
    greedy, small = Connection(0, in_work=80 * MB), Connection(MB, owner="user b")
    for connection in (greedy, small):
        budget.count(connection)

    assert budget.choose_victims([(greedy, 0), (small, 1)]) == []
    assert budget.choose_victims([(greedy, 0), (small, 60)]) == [small]


def test_connections_holding_the_most_memory_for_longest_are_closed() -> None:
    budget = MemoryBudget(80 * MB)
    reads = Connection(30 * MB)
    trickles = Connection(20 * MB)
    hangs = Connection(15 * MB)
    sends = Connection(0, in_work=20 * MB)
    idle_s = {reads: 0, trickles: 1, hangs: 20, sends: 100}
    for connection in idle_s:
        budget.count(connection)

    assert budget.exceeded
    assert budget.choose_victims(idle_s.items()) == [hangs]
    budget.forget(hangs)
    budget.count(Connection(20 * MB))
    assert budget.choose_victims(idle_s.items()) == [hangs, trickles]


@pytest.mark.parametrize(
    ("memory", "budget"),
    [(128 * MB, DEFAULT_MIN_BYTES), (1024 * MB, 256 * MB), (1 << 40, DEFAULT_MAX_BYTES)],
)
def test_default_budget_is_a_quarter_of_the_memory(memory: int, budget: int) -> None:
    assert default_limit_bytes(memory) == budget
