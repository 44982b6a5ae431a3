"""Sending to lite topics, subscribing to them and popping from them."""

import pytest

from dledger_py.broker.state.snapshot import SnapshotPoint, encode_snapshot, restore_snapshot
from dledger_py.remoting.commands.lite import OffsetOption, OffsetType
from tests.broker.pop_harness import INVISIBLE_MS
from tests.broker.work_queue_harness import (
    LITE_GROUP,
    PARENT,
    WorkQueueHarness,
    lite_deliveries,
    lite_pop,
)


@pytest.fixture
def harness(tmp_path):
    return WorkQueueHarness(tmp_path).populate().with_lite()


def test_a_client_receives_only_its_lite_topics_with_their_own_offsets(harness):
    harness.send_lite("a1 b1 a2 c1")
    harness.subscribe("x", "a", "c")
    deliveries = harness.pop_lite("x")
    assert [delivery[:3] for delivery in deliveries] == [
        ("a", 0, b"a1"),
        ("a", 1, b"a2"),
        ("c", 0, b"c1"),
    ]
    harness.ack_lite(*deliveries)
    assert harness.machine.lite_topics.lag(LITE_GROUP, PARENT) == 1


def test_an_unacknowledged_message_blocks_only_its_lite_topic(harness):
    harness.send_lite("a1 a2 b1")
    harness.subscribe("x", "a", "b")
    harness.pop_lite("x", max_msg_num=1)
    assert harness.consume_lite("x") == [b"b1"]
    harness.advance(INVISIBLE_MS)
    assert [(d.body, d.failures) for d in harness.pop_lite("x")] == [(b"a1", 1)]


def test_a_long_backlog_is_delivered_in_order(harness):
    harness.send_lite(" ".join(f"a{number} b{number}" for number in range(200)))
    harness.subscribe("x", "a")
    assert harness.consume_lite("x", max_msg_num=7) == [b"a%d" % number for number in range(200)]


def test_the_first_message_wakes_a_waiting_subscriber(harness):
    harness.subscribe("x", "a")
    client = harness.connect()
    assert harness.ask(lite_pop("x", poll_time=15_000), by=client) is None
    harness.send_lite("b1")
    assert not client.answers
    harness.send_lite("a1")
    assert [delivery.body for delivery in lite_deliveries(client.answers[0])] == [b"a1"]


def test_a_repeated_subscription_does_not_move_the_offset_again(harness):
    harness.send_lite("a1 a2")
    option = OffsetOption(type=OffsetType.POLICY, value=2)
    harness.subscribe("x", "a", option=option)
    harness.send_lite("a3")
    harness.subscribe("x", "a", option=option)
    assert harness.consume_lite("x") == [b"a3"]


def test_a_wildcard_group_receives_all_lite_topics(tmp_path):
    harness = WorkQueueHarness(tmp_path).populate().with_lite(sub_wildcard="true")
    harness.send_lite("a1 b1")
    assert sorted(harness.consume_lite("x")) == [b"a1", b"b1"]
    harness.send_lite("c1")
    assert harness.consume_lite("y") == [b"c1"]


def test_a_snapshot_contains_lite_topics_subscriptions_and_keyed_pops(harness):
    harness.send_lite("a1 " + " ".join(f"b{number}" for number in range(70)))
    harness.subscribe("x", "a", "b")
    harness.ack_lite(harness.pop_lite("x")[0])
    harness.send_keyed("a1 a2 b1")
    harness.pop_keyed(1, attempt_id="first")
    harness.pop_keyed(1)
    point = SnapshotPoint(index=1, term=1, position=1)
    restored, _point = restore_snapshot(encode_snapshot(harness.machine, point))
    assert restored.state_digest() == harness.machine.state_digest()
    assert restored.pops == harness.machine.pops
    assert restored.lite_topics == harness.machine.lite_topics
