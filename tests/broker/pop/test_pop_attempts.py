"""Tests that only attempted deliveries are counted, and departed consumers get no messages."""

import pytest

from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.heartbeats import UnregisterClient
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.pop import Notification, PopMessage
from dledger_py.remoting.commands.pull import MAY_SUSPEND, PullMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topics import CreateTopic
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopHarness, PopResult, pop

LEAVE = UnregisterClient(client_id="c1", consumer_group=GROUP)


@pytest.fixture
def harness(tmp_path) -> PopHarness:
    return PopHarness(tmp_path).populate()


def attempts(got: PopResult) -> list[int]:
    """Return the attempt counts as a client computes them. A retry has the count in its record."""
    return [count + times for count, times in zip(got.counts, got.times, strict=True)]


@pytest.mark.parametrize("order", [False, True])
def test_a_suspended_delivery_is_not_an_attempt(harness, order) -> None:
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name=GROUP, retry_max_times=1)))
    harness.send(b"0")
    seen = []
    for suspend in (True, True, False, True, True):
        got = harness.pop(order=order)
        seen += attempts(got)
        harness.change(got.handles[0], 0, suspend=suspend)
        harness.advance(1)

    assert [0, 0, 0, 1, 1] == seen
    assert "%DLQ%shop" not in harness.machine.topics


def test_an_ordered_pop_counts_an_attempt_only_for_the_message_that_failed(harness) -> None:
    harness.send(b"good", b"bad", b"after", b"last")
    got = harness.pop(order=True)
    harness.ack(got.handles[0])
    for handle in got.handles[1:]:  # Returning a message does not mean that it was attempted.
        harness.change(handle, 0)
    assert [1, 0, 0] == harness.pop(order=True).counts
    harness.advance(INVISIBLE_MS)
    only_bad = harness.pop(order=True, max_msg_nums=1)
    assert [2] == only_bad.counts
    harness.ack(only_bad.handles[0])

    assert [0, 0] == harness.pop(order=True).counts


def test_after_a_failure_an_ordered_pop_returns_one_queue_at_a_time(harness) -> None:
    harness.send(b"a1", b"a2")
    harness.send(b"b1", b"b2", queue_id=1)
    assert 4 == len(harness.pop(order=True).bodies)
    harness.advance(INVISIBLE_MS)
    batches = [harness.pop(order=True).bodies for _ in range(2)]

    assert [[b"a1", b"a2"], [b"b1", b"b2"]] == sorted(batches)


def test_a_pop_that_follows_a_fifo_topic_recovers_a_response_that_a_leader_has_lost(tmp_path):
    harness = OrderingHarness(tmp_path).populate()
    fifo = "+message.type=FIFO"
    harness.ask(
        CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=2, perm=6, attributes=fifo)
    )
    harness.send_keyed("a1")
    how = {"order_if_fifo": True, "sequence_id": 7}
    harness.pop(**how, sequence_number=1)
    harness.handler_of(PopMessage)._sequences._sequences.clear()  # A new leader has none.

    assert [b"a1"] == harness.pop(**how, sequence_number=2, unanswered=1).bodies
    assert [] == harness.pop(**how, sequence_number=3).bodies


# --- consumers that leave while their connection stays open ---------------------------------------


@pytest.mark.parametrize("order", [False, True])
@pytest.mark.parametrize("unsubscribes", [False, True])
def test_the_waiting_pop_of_a_consumer_that_left_gets_no_messages(
    harness, unsubscribes, order
) -> None:
    assert harness.ask(pop(poll_time=15_000, order=order)) is None
    if unsubscribes:
        harness.beat(GROUP, "another", version=2)
    else:
        harness.ask(LEAVE)
    assert 210 in [answer.code for answer in harness.client.answers]
    harness.send(b"0")

    assert [0] == attempts(harness.pop(order=order, by=harness.connect()))


def test_unregistering_ends_only_the_notifications_and_pulls_of_that_group(harness) -> None:
    for group in (GROUP, "other"):
        harness.beat(group, "orders")
        place = {"consumer_group": group, "topic": "orders", "queue_id": 0}
        harness.ask(Notification(**place, poll_time=15_000))
        pull = PullMessage(
            **place,
            queue_offset=0,
            max_msg_nums=1,
            sys_flag=MAY_SUSPEND,
            commit_offset=0,
            suspend_timeout_millis=15_000,
            sub_version=0,
        )
        harness.ask(pull)
    harness.ask(LEAVE)

    assert (1, 1) == (harness.held_pops.waiting, harness.context.long_polls.held_count)


@pytest.mark.parametrize("order", [False, True])
def test_a_pop_that_is_applied_after_its_consumer_left_returns_its_messages(harness, order) -> None:
    harness.send(b"0", b"1")
    harness.put(pop(order=order))
    harness.ask(LEAVE)
    harness.advance(1)

    assert [0, 0] == attempts(harness.pop(order=order, by=harness.connect()))


def test_unordered_pops_of_a_fifo_topic_dead_letter_only_the_bad_message(harness) -> None:
    fifo = CreateTopic(
        topic="orders",
        read_queue_nums=2,
        write_queue_nums=2,
        perm=6,
        attributes="+message.type=FIFO",
    )
    assert 0 == harness.ask(fifo).code
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name=GROUP, retry_max_times=2)))
    harness.send(b"bad", b"a", b"b")
    for _ in range(3):
        assert b"bad" == harness.pop().bodies[0]
        harness.advance(INVISIBLE_MS)

    assert [b"a", b"b"] == harness.pop().bodies
    assert 1 == harness.machine.queues.next_offset("%DLQ%shop", 0)


def test_a_retry_with_full_properties_keeps_its_handle_for_older_clients(harness) -> None:
    harness.send(b"full", properties=f"p\x01{'x' * 32_650}\x02")
    harness.pop()
    harness.advance(INVISIBLE_MS)
    (record,) = harness.pop().records

    assert ("orders", 32_650) == (record.topic, len(record.property("p")))
    assert record.property("POP_CK")


@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.parametrize(("level", "expected"), [(6, 1), (7, 0)])
def test_a_trimmed_failure_is_not_counted_for_the_next_message(tmp_path, keyed, level, expected):
    harness = OrderingHarness(tmp_path).populate()
    harness.machine.feature_level.number = level
    harness.send_keyed("a1 a2")
    harness.pop(order=True, by_message_group=keyed)
    harness.advance(INVISIBLE_MS)
    harness.trim("orders", 1)

    assert [expected] == harness.pop(order=True, by_message_group=keyed).counts


@pytest.mark.parametrize("order", [False, True])
def test_a_dead_letter_counts_every_failed_attempt(harness, order) -> None:
    harness.send(b"0")
    for _ in range(2):
        harness.change(harness.pop(order=order).handles[0], 0)
        harness.advance(1)
    (record,) = harness.pop(order=order).records
    harness.ask(SendBack(offset=record.physical_offset, group=GROUP, delay_level=-1))

    assert [3] == harness.pop(topic="%DLQ%shop").times
