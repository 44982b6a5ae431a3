"""Tests that popped messages become available again when their consumer leaves."""

import pytest

from dledger_py.broker.pop import owners as pop_owners
from dledger_py.broker.pop.owners import RECONNECT_GRACE_MS
from dledger_py.remoting.commands.heartbeats import UnregisterClient
from tests.broker.pop.pop_harness import GROUP, PopHarness, pop


@pytest.fixture
def harness(tmp_path) -> PopHarness:
    return PopHarness(tmp_path).populate()


def leave(harness: PopHarness) -> None:
    harness.ask(UnregisterClient(client_id="c1", consumer_group=GROUP))


def advance_clock(harness: PopHarness, ms: int) -> None:
    harness.advance(ms)
    harness.heartbeats.expire()
    harness.end_iteration()
    harness.advance(0)


def test_messages_of_an_unregistered_consumer_are_available_immediately(harness) -> None:
    harness.send(b"done", b"not done")
    got = harness.pop()
    harness.ack(got.handles[0])
    leave(harness)
    advance_clock(harness, 0)
    other = harness.connect()
    harness.beat(GROUP, "orders", client_id="c2", by=other)
    again = harness.pop(by=other)

    assert [b"not done"] == again.bodies
    assert [1] == again.times


def test_a_consumer_that_only_ends_its_polls_keeps_its_leases(harness) -> None:
    harness.send(b"on the way")
    (handle,) = harness.pop().handles
    assert harness.ask(pop(poll_time=15_000)) is None

    harness.ask(UnregisterClient(client_id="c1", consumer_group=GROUP, only_ends_polls=True))
    advance_clock(harness, 0)

    assert not harness.held_pops.waiting
    assert 0 == harness.change(handle, 0, suspend=True).code
    advance_clock(harness, 1)
    assert [0] == harness.pop().times


def test_messages_popped_in_order_return_to_their_queue(harness) -> None:
    harness.send(b"1", b"2")
    harness.pop(order=True)
    other = harness.connect()
    harness.beat(GROUP, "orders", client_id="c2", by=other)
    blocked = harness.pop(by=other, order=True)
    leave(harness)

    assert [] == blocked.bodies
    assert [b"1", b"2"] == harness.pop(by=other, order=True).bodies


@pytest.mark.parametrize("returns", [False, True], ids=["for good", "and reconnects"])
def test_messages_of_a_lost_connection_return_unless_its_client_reconnects(
    harness, returns
) -> None:
    harness.send(b"x")
    harness.pop(invisible_time=3_600_000)
    harness.client.close()
    harness.client = harness.connect()
    advance_clock(harness, RECONNECT_GRACE_MS - 1)
    early = harness.pop().bodies
    if returns:
        harness.beat(GROUP, "orders")
    advance_clock(harness, 1)

    assert [] == early
    assert ([] if returns else [b"x"]) == harness.pop().bodies


def test_a_closed_proxy_connection_returns_no_messages(harness) -> None:
    """A proxy pops for consumers that still exist, and sends heartbeats only for producers."""
    proxy = harness.connect()
    harness.produce("pg", by=proxy)
    harness.send(b"x")
    harness.pop(by=proxy, invisible_time=3_600_000)
    proxy.close()
    advance_clock(harness, 2 * RECONNECT_GRACE_MS)

    assert [] == harness.pop().bodies


def test_messages_in_an_undelivered_response_are_available_immediately(harness) -> None:
    proxy = harness.connect()
    harness.send(b"x")
    harness.put(pop(), by=proxy)
    proxy.close()
    harness.end_iteration()
    harness.advance(0)

    assert [b"x"] == harness.pop().bodies


def test_completed_pops_are_forgotten(harness, monkeypatch) -> None:
    monkeypatch.setattr(pop_owners, "PRUNE_THRESHOLD", 4)
    for number in range(20):
        harness.send(b"%d" % number)
        harness.ack(harness.pop().handles[0])

    (owned,) = harness.pop_owners._owned_pops.values()
    assert 8 >= len(owned.pops)


@pytest.mark.parametrize("order", [False, True])
def test_the_leases_of_a_silent_consumer_are_renewed_until_its_hold_time_ends(harness, order):
    harness.send(b"done", b"hung")
    got = harness.pop(order=order, invisible_time=1_000, hold_time=10_000)
    other = harness.connect()
    for _ in range(99):
        harness.advance(100)
        assert [] == harness.pop(order=order, by=other).bodies
    harness.ack(got.handles[0])
    harness.advance(1_100)

    assert [b"hung"] == harness.pop(order=order, by=other).bodies
    assert harness.client.attributes["watched"]


def test_a_message_that_a_responsive_consumer_has_forgotten_expires(harness):
    harness.send(b"forgotten")
    harness.pop(invisible_time=1_000, hold_time=10_000)
    for _ in range(5):
        assert [] == harness.pop(invisible_time=1_000, hold_time=10_000).bodies
        harness.advance(200)

    assert [b"forgotten"] == harness.pop().bodies
