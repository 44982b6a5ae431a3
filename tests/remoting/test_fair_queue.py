"""Tests for the order in which an overloaded event loop serves connections, with given costs."""

import pytest
from attrs import define

from dledger_py.remoting.fair_queue import FairQueue

MS = 1_000_000


@define(eq=False)
class FakeConnection:
    name: str
    tag_ns: int = 0
    queued: bool = False


def heavy_connections(queue: FairQueue[FakeConnection], count: int) -> list[FakeConnection]:
    """Create members that have each had many two-millisecond turns and are waiting for more."""
    greedy = [FakeConnection(f"greedy {number}") for number in range(count)]
    for connection in greedy:
        queue.admit(connection)
        queue.add(connection)
    for _ in range(3 * count):
        serve(queue, queue.take(), 2 * MS)
    return greedy


def serve(queue: FairQueue[FakeConnection], connection: FakeConnection, cost_ns: int) -> None:
    queue.charge(connection, cost_ns)
    queue.add(connection)


def test_light_connection_never_waits_behind_hundreds_of_heavy_connections() -> None:
    queue: FairQueue[FakeConnection] = FairQueue()
    small = FakeConnection("small")
    queue.admit(small)
    queue.reset_tag(small)
    heavy_connections(queue, 300)
    for _ in range(100):
        assert not queue.must_wait(small)
        queue.charge(small, MS // 10)
        serve(queue, queue.take(), 2 * MS)


def test_heavy_connections_take_turns() -> None:
    queue: FairQueue[FakeConnection] = FairQueue()
    greedy = heavy_connections(queue, 10)
    served = []
    for _ in range(100):
        connection = queue.take()
        served.append(connection.name)
        serve(queue, connection, 2 * MS)

    assert {served.count(connection.name) for connection in greedy} == {10}


@pytest.mark.parametrize(("cost_ms", "share"), [(3, 1.0), (20, 0.3)])
def test_shares_are_measured_in_work_and_not_in_turns(cost_ms: int, share: float) -> None:
    """A connection with much longer turns than the others gets less, but is never starved."""
    queue: FairQueue[FakeConnection] = FairQueue()
    heavy_connections(queue, 1)
    huge = FakeConnection("huge")
    queue.admit(huge)
    queue.add(huge)
    work = {"huge": 0, "greedy 0": 0}
    for _ in range(300):
        connection = queue.take()
        cost = cost_ms * MS if connection is huge else 2 * MS
        work[connection.name] += cost
        serve(queue, connection, cost)

    assert 0.9 * share < work["huge"] / work["greedy 0"] < 1.1 * share


def test_long_idle_period_earns_no_credit() -> None:
    queue: FairQueue[FakeConnection] = FairQueue()
    silent = FakeConnection("silent")
    queue.admit(silent)
    greedy = heavy_connections(queue, 2)
    for _ in range(1000):
        serve(queue, queue.take(), 2 * MS)
    queue.add(silent)
    turns = 0
    for _ in range(30):
        connection = queue.take()
        turns += connection is silent
        serve(queue, connection, 2 * MS)

    assert greedy
    assert 10 <= turns <= 14


def test_a_single_connection_does_not_wait() -> None:
    queue: FairQueue[FakeConnection] = FairQueue()
    alone = FakeConnection("alone")
    queue.admit(alone)
    queue.charge(alone, 100 * MS)

    assert not queue.must_wait(alone)


def test_connection_is_queued_only_once() -> None:
    queue: FairQueue[FakeConnection] = FairQueue()
    connection = FakeConnection("a")
    queue.add(connection)
    queue.add(connection)

    assert len(queue.waiting) == 1
    assert queue.take() is connection
    assert not queue.waiting
