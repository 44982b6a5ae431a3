"""Messages that wait for their retry leave room for other messages in flight."""

import pytest

from dledger_py.broker.state import pops
from tests.broker.delay.delay_harness import advance_clock
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP

BACKOFF_MS = 600_000


@pytest.fixture
def harness(tmp_path, monkeypatch):
    monkeypatch.setattr(pops, "IN_FLIGHT_MAX", 8)
    monkeypatch.setattr(pops, "FAILED_KEPT_MAX", 4)
    return OrderingHarness(tmp_path).populate()


def fail(harness, count: int, **how) -> None:
    for number in range(count):
        harness.send(b"%d" % number)
        assert 0 == harness.change(harness.pop().handles[0], BACKOFF_MS, **how).code
        harness.advance(0)


@pytest.mark.parametrize("how", [{"retry": True}, {"failed_attempt": 1}, {}], ids=str)
def test_failed_messages_wait_in_the_timer_wheel(harness, how):
    fail(harness, 22, **how)  # Without a field, this is a request from Java's push consumer.
    harness.restore_own_snapshot()
    harness.send(b"healthy")
    healthy = harness.pop()
    harness.ack(healthy.handles[0])
    advance_clock(harness, BACKOFF_MS - 1)
    assert ([b"healthy"], []) == (healthy.bodies, harness.pop().bodies)

    advance_clock(harness, 1)
    harness.advance(0)
    retries = []
    while (got := harness.pop()).bodies:
        retries += zip(map(int, got.bodies), got.times, strict=True)
        for handle in got.handles:
            harness.ack(handle)
    assert [(number, 1) for number in range(22)] == sorted(retries)


def test_renewed_messages_stay_in_flight(harness):
    fail(harness, 8, retry=False)

    assert 8 == harness.machine.pops.get((GROUP, "orders", 0)).in_flight


def test_every_failed_message_moves_when_the_table_is_half_full(harness, monkeypatch):
    monkeypatch.setattr(pops, "CHECKPOINTS_MAX", 2)
    fail(harness, 3, retry=True)

    assert 0 == harness.machine.pops.count
