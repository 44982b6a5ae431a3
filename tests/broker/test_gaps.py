"""Tests that every reader, counter and stale request copes with the gap that follows a loss."""

from functools import partial

import pytest

from dledger_py.broker.pop import keyed_selection
from dledger_py.broker.retention.sizes import stored_messages
from dledger_py.broker.store.consume_queues import Boundary
from dledger_py.ledger.machine import LOSS_COMMAND
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.message_groups import BlockedGroups, GetBlockedGroups
from dledger_py.remoting.commands.operations import GetConsumeStats, GetTopicStats
from dledger_py.remoting.commands.statistics import ConsumeStats, TopicStats
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP
from tests.broker.transaction.transaction_requests import prepared, stored, verdict


@pytest.fixture
def harness(tmp_path):
    """Return a broker with the messages a and b before a gap, and c and d after it."""
    harness = OrderingHarness(tmp_path, deduplication_messages=100).populate()
    harness.send(b"a", b"b")
    harness.advance(1000)
    harness.ledger.apply(LOSS_COMMAND)
    harness.send(b"c", b"d")
    return harness


def count_stored(harness):
    end = harness.machine.queues.next_offset("orders", 0)
    return stored_messages(harness.context, "orders", 0, (0, end))


@pytest.mark.parametrize("ordered", [False, True])
def test_pops_continue_after_the_gap(harness, ordered):
    bodies = []
    while (result := harness.pop(order=ordered)).records:
        bodies += result.bodies
        assert [0] * len(result.handles) == [harness.ack(handle) for handle in result.handles]

    assert [b"a", b"b", b"c", b"d"] == bodies
    assert not harness.machine.pops.count


def test_keyed_pops_keep_the_order_of_each_message_group_across_gaps(tmp_path):
    harness, bodies = OrderingHarness(tmp_path).populate(), []
    for words in ("a1 b1", "a2 c1", "a3 b2"):
        harness.send_keyed(words)
        harness.ledger.apply(LOSS_COMMAND)
    while (result := harness.pop_keyed(2)).records:
        bodies += result.bodies
        assert [0] * len(result.handles) == [harness.ack(handle) for handle in result.handles]

    assert b"a1 a2 a3 b1 b2 c1".split() == sorted(bodies, key=lambda body: body[0])


async def test_a_gap_is_not_a_backlog_beyond_the_look_ahead(tmp_path, monkeypatch):
    monkeypatch.setattr(keyed_selection, "KEYED_MESSAGES_MAX", 2)
    harness, full_queues = OrderingHarness(tmp_path).populate(), []
    harness.send_keyed("a1 b1")
    harness.pop_keyed()
    harness.ledger.apply(LOSS_COMMAND)
    harness.create_topic("other", "")
    for topic in ("other", "orders"):
        harness.send_with(topic, b"x", {})
        frame = await harness.ask_async(GetBlockedGroups(consumer_group=GROUP, topic="orders"))
        full_queues.append(decode_body(BlockedGroups, frame.body).full_queues)

    assert [0, 1] == full_queues


def test_messages_in_flight_are_redelivered_across_the_gap(tmp_path):
    harness = OrderingHarness(tmp_path).populate()
    harness.send(b"a")
    assert [b"a"] == harness.pop().bodies
    harness.ledger.apply(LOSS_COMMAND)
    harness.advance(3_600_000)

    assert [b"a"] == harness.pop().bodies


async def test_statistics_count_messages_and_not_offsets(harness):
    frame = await harness.ask_async(GetTopicStats(topic="orders"))
    queues = decode_body(TopicStats, frame.body).offset_table
    frame = await harness.ask_async(GetConsumeStats(consumer_group=GROUP, topic="orders"))
    progress = decode_body(ConsumeStats, frame.body).offset_table

    assert 4 == sum(queue.count_from(0) for queue in queues.values())
    assert 4 == sum(queue.distance_to(queue.broker_offset) for queue in progress.values())
    assert 4 == count_stored(harness)


async def test_a_search_by_time_never_lands_in_the_gap(harness):
    search, first_new = (
        harness.context.stored_times.search,
        harness.machine.queues.lowest_new_offset,
    )

    assert first_new == await search("orders", 0, harness.now_ms, Boundary.LOWER)
    assert 1 == await search("orders", 0, harness.now_ms - 1, Boundary.UPPER)


def test_a_topic_that_was_deleted_before_the_loss_starts_after_the_gap(tmp_path):
    harness = OrderingHarness(tmp_path).populate()
    harness.send(b"a")
    harness.ask(DeleteTopic(topic="orders"))
    harness.ledger.apply(LOSS_COMMAND)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=2, perm=6))
    harness.send(b"b")

    offsets = [record.queue_offset for record in harness.pop().records]
    assert [harness.machine.queues.lowest_new_offset] == offsets


def test_a_verdict_for_a_lost_half_message_does_not_end_another_transaction(tmp_path):
    original, restored = (OrderingHarness(tmp_path / name).populate() for name in "ab")
    original.ledger.data += bytes(40 + len(LOSS_COMMAND))  # The next entries start at one byte.
    restored.ledger.apply(LOSS_COMMAND)
    lost, new = prepared(original, b"old"), prepared(restored, b"new")

    assert restored.ask(verdict(lost)).remark.endswith("it may have been lost")
    assert [] == stored(restored)
    assert 0 == restored.ask(verdict(new)).code
    assert [b"new"] == [record.body for record in stored(restored)]


def test_the_handle_of_a_lost_message_does_not_acknowledge_another_message(tmp_path):
    original, restored = (OrderingHarness(tmp_path / name).populate() for name in "ab")
    restored.ledger.apply(LOSS_COMMAND)
    original.send(b"old")
    restored.send(b"new")
    (lost,), _new = original.pop().handles, restored.pop()  # Both pops have the same timestamp.

    restored.ack(lost)
    restored.advance(3_600_000)

    assert [b"new"] == restored.pop().bodies


def test_a_resent_message_is_recognised_after_the_gap(harness):
    harness.put = partial(harness.put, language="PYTHON")
    for _ in range(2):
        harness.send(b"e", properties="UNIQ_KEY\x01U1\x02")

    assert 5 == count_stored(harness)


async def test_a_group_without_offsets_has_no_lag_in_a_re_created_topic(harness):
    harness.answer(DeleteTopic(topic="orders"))
    harness.answer(CreateTopic(topic="orders", perm=6, read_queue_nums=1, write_queue_nums=1))
    frame = await harness.ask_async(GetConsumeStats(consumer_group=GROUP, topic="orders"))

    (progress,) = decode_body(ConsumeStats, frame.body).offset_table.values()
    assert 0 == progress.distance_to(progress.broker_offset)
