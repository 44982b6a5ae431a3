"""Sending to lite topics, subscribing to them and popping from them."""

from functools import partial

import pytest

from dledger_py.broker.pop import search
from dledger_py.broker.pop.selected import RECHECK_MS
from dledger_py.broker.state.commands.lite import CleanUpLiteTopics, ResetLiteOffsets
from dledger_py.broker.state.commands.topics_and_groups import DeleteGroup, DeleteTopic
from dledger_py.broker.state.names import LITE_INDEX
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.machine import AppliedPoint
from dledger_py.remoting.commands.lite import (
    OffsetOption,
    OffsetType,
    SubscriptionAction,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body
from dledger_py.remoting.wire.properties import LITE_TOPIC
from tests.broker.pop.ordering_harness import (
    LITE_GROUP,
    PARENT,
    OrderingHarness,
    lite_ack,
    lite_deliveries,
    lite_pop,
)
from tests.broker.pop.pop_harness import INVISIBLE_MS
from tests.broker.state.contents import state_digest


@pytest.fixture
def harness(tmp_path):
    return OrderingHarness(tmp_path).populate().with_lite()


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
    harness = OrderingHarness(tmp_path).populate().with_lite(sub_wildcard="true")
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
    point = AppliedPoint(index=1, term=1, position=1)
    restored, _point = restore_snapshot(encode_snapshot(harness.machine, point))
    assert state_digest(restored) == state_digest(harness.machine)
    assert restored.pops == harness.machine.pops
    assert restored.lite_topics == harness.machine.lite_topics


@pytest.mark.parametrize(
    "topic, properties, remark",
    [
        (PARENT, {}, "LITE"),
        ("orders", {LITE_TOPIC: "a"}, "cannot have lite topics"),
        (PARENT, {LITE_TOPIC: "a b"}, "invalid lite topic name"),
        (PARENT, {LITE_TOPIC: "a", "DELAY": "1"}, "cannot also be a DELAY"),
        (PARENT, {LITE_TOPIC: "a", "big": "x" * 32_600}, "too large"),
        (f"%RETRY%{LITE_GROUP}", {"RETRY_TOPIC": PARENT}, "has no retry topic"),
    ],
)
def test_a_message_that_no_lite_consumer_could_receive_is_rejected(
    harness, topic, properties, remark
):
    assert remark in harness.send_with(topic, b"x", properties).remark


def send_batch(harness, name, *items, topic=PARENT):
    """Send a batch for the lite topic `name`. Each item has the properties of a message."""
    body = encode_batch_body(
        [BatchItem(0, b"%d" % n, props.encode(item).encode()) for n, item in enumerate(items)]
    )
    properties = props.encode({LITE_TOPIC: name} if name else {})
    request = SendMessage(
        producer_group="pg", topic=topic, queue_id=0, properties=properties, batch=True
    )
    return harness.ask(request, body, code=RequestCode.SEND_BATCH_MESSAGE)


def test_a_batch_joins_its_lite_topic_in_order(harness):
    harness.send_lite("a1")
    assert send_batch(harness, "a", *[{LITE_TOPIC: "a"}] * 3).code == 0
    harness.subscribe("x", "a")
    assert harness.consume_lite("x") == [b"a1", b"0", b"1", b"2"]


@pytest.mark.parametrize(
    "topic, name, properties, remark",
    [
        (PARENT, "a", {LITE_TOPIC: "b"}, "differs"),
        (PARENT, "a", {}, "differs"),
        (PARENT, None, {LITE_TOPIC: "a"}, "differs"),
        ("orders", "a", {}, "differs"),
        ("orders", "a", {LITE_TOPIC: "a"}, "cannot have lite topics"),
        (PARENT, "a b", {LITE_TOPIC: "a b"}, "invalid lite topic name"),
        (PARENT, "a", {LITE_TOPIC: "a", "big": "x" * 32_600}, "too large"),
    ],
)
def test_a_batch_that_no_lite_consumer_could_receive_is_rejected(
    harness, topic, name, properties, remark
):
    assert remark in send_batch(harness, name, properties, topic=topic).remark


def test_the_limit_applies_only_to_new_lite_topics(harness):
    harness.change_settings(lite_topics_max=1)
    assert [harness.send_with(PARENT, b"x", {LITE_TOPIC: name}).code for name in "aba"] == [
        0,
        2017,
        0,
    ]


def test_a_resent_message_is_stored_once_in_each_lite_topic(tmp_path):
    harness = OrderingHarness(tmp_path, deduplication_messages=1000).populate().with_lite()
    harness.put = partial(harness.put, language="PYTHON")
    for name in "aab":
        assert harness.send_with(PARENT, b"x", {LITE_TOPIC: name, "UNIQ_KEY": "U1"}).code == 0
    harness.subscribe("x", "a", "b")
    assert [delivery.name for delivery in harness.pop_lite("x")] == ["a", "b"]


def test_one_log_entry_wakes_a_waiting_pop_once(harness):
    harness.send_lite("a b c d")
    harness.subscribe("x", *"abcd")
    deliveries = harness.pop_lite("x")
    harness.ask(lite_pop("x", poll_time=15_000), by=harness.connect())
    for delivery in deliveries:
        harness.put(lite_ack(delivery))
    harness.end_iteration()
    assert harness.held_pops.polls.woken_count == 1


def test_an_acknowledgement_during_a_paused_search_is_noticed(harness, monkeypatch):
    harness.send_lite("a1 a2")
    harness.subscribe("x", "a")
    (first,), client = harness.pop_lite("x", max_msg_num=1), harness.connect()
    monkeypatch.setattr(search, "SEARCH_MS_MAX", 0)
    harness.ask(lite_pop("x", poll_time=15_000), by=client)
    harness.ack_lite(first)
    harness.run_paused()
    harness.advance(RECHECK_MS)
    assert [delivery.body for delivery in lite_deliveries(client.answers[0])] == [b"a2"]


@pytest.mark.parametrize("first", [1, 63, 64, 65, 128, 139, 140])
async def test_a_pop_skips_exactly_the_trimmed_messages(harness, first):
    harness.send_lite(" ".join(f"a{number}" for number in range(140)))
    harness.subscribe("x", "a")
    harness.pop_lite("x")
    harness.advance(INVISIBLE_MS)
    harness.trim(LITE_INDEX, first)
    await harness.broker.parts.lite_cleanup.current.expire_topics()
    assert harness.consume_lite("x") == [b"a%d" % number for number in range(first, 140)]


async def test_a_recreated_parent_starts_without_lite_topics(harness):
    harness.send_lite("a1 b1")
    harness.subscribe("x", "a")
    stale = harness.pop_lite("x")
    harness.apply(DeleteTopic(stamped_ms=1, name=PARENT))
    harness.advance(1)
    harness.with_lite().send_lite("a2")
    assert harness.pop_lite("x") == []
    await harness.broker.parts.lite_cleanup.current.expire_topics()
    harness.subscribe("x", "a")
    harness.ack_lite(*stale)
    assert harness.consume_lite("x") == [b"a2"]
    assert len(harness.machine.lite_topics.rows.bucket_numbers()) == 1


@pytest.mark.parametrize("clean, expected", [(False, [b"a2"]), (True, [b"a1", b"a2"])])
def test_a_recreated_group_keeps_its_offsets_unless_they_were_cleaned(harness, clean, expected):
    harness.send_lite("a1 a2")
    harness.subscribe("x", "a")
    harness.ack_lite(harness.pop_lite("x")[0])
    harness.apply(DeleteGroup(stamped_ms=1, name=LITE_GROUP, clean_offsets=clean))
    harness.with_lite().subscribe("x", "a")
    assert harness.pop_lite("x") == [], "a2 is still running"
    harness.advance(INVISIBLE_MS)
    assert harness.consume_lite("x") == expected


def test_a_running_message_blocks_its_lite_topic_after_a_reset(harness):
    harness.send_lite("a1 a2")
    harness.subscribe("x", "a")
    first, running = harness.pop_lite("x")
    harness.ack_lite(first)
    offsets = (("a", 0),)
    harness.apply(ResetLiteOffsets(stamped_ms=1, group=LITE_GROUP, parent=PARENT, offsets=offsets))
    assert harness.pop_lite("x") == []
    harness.ack_lite(running)
    assert harness.consume_lite("x") == [b"a1", b"a2"]


async def test_idle_lite_topics_subscriptions_and_pops_expire(harness):
    harness.create_topic(PARENT, "+lite.topic.expiration=1")
    harness.send_lite("a1 b1")
    harness.subscribe("x", "a")
    harness.subscribe("y", "b")
    harness.pop_lite("x")
    state, cleanup, remaining = harness.machine, harness.broker.parts.lite_cleanup.current, []
    for minutes in (2, 2, 10, 2):
        harness.advance(minutes * 60_000)
        harness.send_lite("b2")
        harness.subscribe("y", "b", action=SubscriptionAction.COMPLETE_ADD)
        await cleanup.expire_subscriptions()
        await cleanup.expire_topics()
        remaining.append(
            (state.lite_subscriptions.count, state.pops.count, state.lite_topics.count)
        )
    assert remaining == [(2, 1, 2), (1, 1, 2), (1, 0, 2), (1, 0, 1)]


async def test_nothing_expires_before_a_majority_has_confirmed_the_time(harness):
    harness.subscribe("x", "a")
    harness.context.clock._majority_offset_ns = None
    harness.advance(3_600_000)
    await harness.broker.parts.lite_cleanup.current.expire_subscriptions()
    assert harness.machine.lite_subscriptions.count == 1


def test_a_cleanup_keeps_what_has_changed_since_it_was_proposed(harness):
    harness.send_lite("a1 a2")
    harness.subscribe("x", "a")
    outdated = {"topics": (("0$a", 0),), "subscriptions": ((LITE_GROUP, "x", 1),)}
    harness.apply(CleanUpLiteTopics(stamped_ms=1, **outdated))
    assert harness.consume_lite("x") == [b"a1", b"a2"]
