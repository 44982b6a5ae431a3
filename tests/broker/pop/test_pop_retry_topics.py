"""Tests that each group gets only its own retries, including those from before feature level 3."""

import pytest
from attrs import evolve

from dledger_py.broker.state import names
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.topics import TopicConfig
from dledger_py.remoting.commands.groups import DeleteGroup
from dledger_py.remoting.commands.pop import ChangeInvisibleTime, InvisibleTimeReply, Origin
from dledger_py.remoting.commands.pull import CARRIES_SUBSCRIPTION, PullMessage
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import decode_records
from dledger_py.remoting.wire.schema import decode
from tests.broker.pop.pop_harness import (
    GROUP,
    INVISIBLE_MS,
    PopHarness,
    ack,
    pop,
)

PAIRS = (("shop", "eu_orders"), ("shop_eu", "orders"))
SHARED = "%RETRY%shop_eu_orders"


@pytest.fixture
def harness(tmp_path) -> PopHarness:
    harness = PopHarness(tmp_path).populate()
    harness.ask(CreateTopic(topic="eu_orders", read_queue_nums=1, write_queue_nums=1, perm=6))
    for group, topic in PAIRS:
        harness.beat(group, topic)
    return harness


def fail_one_of_each(harness: PopHarness) -> None:
    for group, topic in PAIRS:
        harness.ask(SendMessage(producer_group="p", topic=topic, queue_id=0), topic.encode())
        harness.pop(consumer_group=group, topic=topic)
    harness.advance(INVISIBLE_MS)


def store_legacy_retries(harness: PopHarness) -> None:
    """Store a retry of each group under the name that feature levels 1 and 2 used."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(names, "pop_retry_topic_name", names.legacy_pop_retry_topic_name)
        fail_one_of_each(harness)


def popped_by_each(harness: PopHarness) -> list[list[bytes]]:
    return [harness.pop(consumer_group=group, topic=topic).bodies for group, topic in PAIRS]


def retry_topics(harness: PopHarness) -> set[str]:
    return {name for name in harness.machine.topics.names() if "+" in name or name == SHARED}


def test_groups_with_similar_names_have_separate_retry_topics(harness) -> None:
    fail_one_of_each(harness)

    assert [[b"eu_orders"], [b"orders"]] == popped_by_each(harness)
    assert {"%RETRY%shop+eu_orders", "%RETRY%shop_eu+orders"} == retry_topics(harness)


def test_retries_stored_before_the_upgrade_reach_only_their_group(harness) -> None:
    store_legacy_retries(harness)
    assert {SHARED} == retry_topics(harness)

    assert [[b"eu_orders"], [b"orders"]] == popped_by_each(harness)
    harness.advance(INVISIBLE_MS)
    assert [[b"eu_orders"], [b"orders"]] == popped_by_each(harness)
    assert 2 == harness.queues.next_offset(SHARED, 0)
    assert [2, 2] == [harness.machine.offsets.get(group, SHARED, 0) for group, _topic in PAIRS]


def test_the_shared_topic_is_filtered_when_popped_by_name(harness) -> None:
    store_legacy_retries(harness)
    by_name = harness.ask(pop(consumer_group="shop", topic=SHARED))

    assert [b"eu_orders"] == [record.body for record in decode_records(by_name.body)]
    assert [b"orders"] == harness.pop(consumer_group="shop_eu", topic="orders").bodies


def test_pull_retries_and_pop_retries_of_the_same_name_stay_apart(harness) -> None:
    harness.beat("shop_eu_orders", "orders")
    store_legacy_retries(harness)
    sent_back = props.encode({props.RETRY_TOPIC: "orders", props.REAL_TOPIC: SHARED})
    retry = SendMessage(
        producer_group="p", topic=SHARED, queue_id=0, properties=sent_back, reconsume_times=1
    )
    harness.ask(retry, b"pulled")
    pull = PullMessage(
        consumer_group="shop_eu_orders",
        topic=SHARED,
        queue_id=0,
        queue_offset=0,
        max_msg_nums=32,
        sys_flag=CARRIES_SUBSCRIPTION,
        commit_offset=0,
        suspend_timeout_millis=0,
        subscription="*",
        sub_version=0,
    )

    assert [b"pulled"] == [record.body for record in decode_records(harness.ask(pull).body)]
    assert [[b"eu_orders"], [b"orders"]] == popped_by_each(harness)


@pytest.mark.parametrize(
    ("level", "name", "is_created"),
    [
        (2, "%RETRY%a+b", False),
        (3, "%RETRY%a+b", True),
        (3, "%RETRY%a+b+c", False),
        (3, "a+b", False),
    ],
)
def test_only_pop_retry_topics_at_level_3_may_contain_a_plus_sign(
    harness, level, name, is_created
) -> None:
    harness.machine.feature_level.number = level
    creation = EnsureTopics(stamped_ms=1, topics=(TopicConfig(name=name),))
    harness.ledger.apply(encode_command(creation))

    assert is_created == (name in harness.machine.topics)


def test_a_retry_topic_is_deleted_with_its_own_topic_or_group(harness) -> None:
    fail_one_of_each(harness)
    harness.ask(DeleteTopic(topic="orders"))
    assert {"%RETRY%shop+eu_orders"} == retry_topics(harness)
    harness.ask(DeleteGroup(group_name="shop", clean_offset=True))

    assert set() == retry_topics(harness)


@pytest.mark.parametrize("changes", [0, 2])
def test_a_java_client_before_5_2_can_acknowledge_a_retry(harness, changes) -> None:
    """The client sends the popped topic's name and derives a new handle's origin from it."""
    harness.send(b"0")
    harness.pop()
    harness.advance(INVISIBLE_MS)
    (handle,) = harness.pop().handles
    for _ in range(changes):
        request = ChangeInvisibleTime(
            consumer_group=GROUP,
            topic="orders",
            queue_id=0,
            extra_info=handle.encode(),
            offset=handle.offset,
            invisible_time=1_000,
        )
        reply = decode(InvisibleTimeReply, harness.ask(request).fields)
        handle = evolve(
            handle, pop_ms=reply.pop_time, revive_qid=reply.revive_qid, origin=Origin.TOPIC
        )

    assert 0 == harness.ask(evolve(ack(handle), topic="orders")).code
    assert 0 == harness.machine.pops.count
