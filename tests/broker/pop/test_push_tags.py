"""Tests a group whose push consumers have a tag that its pop consumers lack."""

import pytest

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.client.sync import connect
from dledger_py.remoting.commands.clients import ConsumerIds, GetConsumerIds, Heartbeat
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    ConsumeType,
    HeartbeatData,
    encode_heartbeat,
    tag_subscription,
)
from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import parse_group_tags
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import decode_records
from tests.broker.pop.pop_harness import GROUP, PopHarness, PopResult, waiting
from tests.polling import PATIENCE_S

TAGGED = {"exp": "a", "returns_other_tags": True}


def join_as_pop_consumer(harness, tags, client_id="pop", *, returns_other_tags=True):
    data = ConsumerData(
        group_name=GROUP,
        consume_type=ConsumeType.CONSUME_POP,
        subscription_data_set=(tag_subscription("orders", tags, 9),),
        returns_other_tags=returns_other_tags,
    )
    body = encode_heartbeat(HeartbeatData(client_id=client_id, consumer_data_set=(data,)))
    harness.ask(Heartbeat(), body, by=(connection := harness.connect()))
    return connection


def group_of(tmp_path, *push_tags) -> PopHarness:
    harness = PopHarness(tmp_path).populate()
    for number, tags in enumerate(push_tags, start=1):
        harness.beat(GROUP, "orders", tags, client_id=f"c{number}", version=2)
    return harness


def sharing_ids(harness) -> tuple[str, ...]:
    body = harness.ask(GetConsumerIds(consumer_group=GROUP)).body
    return decode_body(ConsumerIds, body).consumer_id_list


@pytest.mark.parametrize(
    ("push_tags", "pop_tags", "has_share"),
    [
        (["a || b"], "a", False),
        (["*"], "a", False),
        (["a || b", "a || b"], "a", False),
        (["a"], "a", True),
        (["*"], "*", True),
        (["b"], "a", True),
        (["a || b"], "*", True),
        (["a || b", "b"], "a", True),
        (["a || b", "a"], "a", True),
    ],
    ids=str,
)
def test_push_consumers_with_more_tags_get_all_queues(tmp_path, push_tags, pop_tags, has_share):
    harness = group_of(tmp_path, *push_tags)
    join_as_pop_consumer(harness, pop_tags)

    assert has_share == ("pop" in sharing_ids(harness))


@pytest.mark.parametrize(("tag", "has_share"), [("b", False), ("c", True)])
def test_push_consumers_get_no_more_queues_if_they_would_skip_an_absent_tag(
    tmp_path, tag, has_share
):
    harness = group_of(tmp_path, "a || b")
    join_as_pop_consumer(harness, tag, "absent").close()
    join_as_pop_consumer(harness, "a")

    assert has_share == ("pop" in sharing_ids(harness))


def test_push_consumers_get_no_more_queues_if_they_would_skip_another_clients_tag(tmp_path):
    harness = group_of(tmp_path, "a || b")
    join_as_pop_consumer(harness, "c", "grpc", returns_other_tags=None)
    join_as_pop_consumer(harness, "a")

    assert "pop" in sharing_ids(harness)


def test_a_pull_is_not_filtered_by_the_tags_of_a_pop_consumer(tmp_path) -> None:
    harness = group_of(tmp_path, "a || b")
    join_as_pop_consumer(harness, "a")
    for tag in "ba":
        harness.send(tag.encode(), tag=tag)
    pull = PullMessage(  # As from Java's push consumer, which does not repeat its subscription.
        consumer_group=GROUP, topic="orders", queue_id=0, queue_offset=0, max_msg_nums=32
    )

    assert [b"b", b"a"] == [record.body for record in decode_records(harness.ask(pull).body)]


@pytest.mark.parametrize("order_by", ["queue", "message_group"])
def test_a_tag_that_only_push_consumers_have_blocks_no_queue(rocketmq, order_by) -> None:
    rocketmq.create_topic("Orders", queues=2)
    seen = {0: [], 1: []}
    with (
        connect(rocketmq.address) as old,
        connect(rocketmq.address) as new,
        old.consumer(GROUP, {"Orders": "a || b"}, ordered=True, from_="first") as pushed,
        new.pop_consumer(GROUP, {"Orders": "a"}, ordered=True, order_by=order_by),
    ):
        for queue in seen:
            for tag in "ba":
                old.send("Orders", tag, tag=tag, queue=queue)
        for _ in range(4):
            message = pushed.receive(PATIENCE_S)
            seen[message.queue.queue_id].append(message.text)
            message.ack()

    assert {0: ["b", "a"], 1: ["b", "a"]} == seen


def empty_group(tmp_path) -> PopHarness:
    harness = PopHarness(tmp_path)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=2, write_queue_nums=2, perm=6))
    return harness


def join_as_push_consumer(harness, tags, client_id="c1", kind=ConsumeType.CONSUME_PASSIVELY):
    subscriptions = tag_subscription("orders", tags, 2), tag_subscription(f"%RETRY%{GROUP}", "*", 2)
    data = ConsumerData(group_name=GROUP, consume_type=kind, subscription_data_set=subscriptions)
    body = encode_heartbeat(HeartbeatData(client_id=client_id, consumer_data_set=(data,)))
    harness.ask(Heartbeat(), body, by=(connection := harness.connect()))
    return connection


def test_pops_leave_the_queues_to_push_consumers_that_own_them_all(tmp_path) -> None:
    harness = empty_group(tmp_path)
    pushing = join_as_push_consumer(harness, "a || b")
    join_as_pop_consumer(harness, "a")
    for tag in "ba":
        harness.send(tag.encode(), tag=tag)
    result = harness.pop(**TAGGED)
    poll = waiting(harness, group_tags=result.reply.group_tags, **TAGGED)

    assert ([], None) == (result.bodies, poll())
    assert not harness.machine.offsets.get(GROUP, "orders", 0)
    pushing.close()
    harness.advance(1000)
    assert [b"a"] == PopResult(poll()).bodies


def test_pops_continue_if_a_queue_may_have_no_push_consumer(tmp_path) -> None:
    harness = empty_group(tmp_path)
    join_as_push_consumer(harness, "a || b")
    join_as_push_consumer(harness, "a || b", "pull", ConsumeType.CONSUME_ACTIVELY)
    join_as_pop_consumer(harness, "a")
    harness.send(b"a", tag="a")

    assert [b"a"] == harness.pop(**TAGGED).bodies


def test_the_tag_of_a_push_consumer_stays_in_force_during_a_redeployment(tmp_path) -> None:
    harness = empty_group(tmp_path)
    for connection in (
        join_as_push_consumer(harness, "a || b"),
        join_as_pop_consumer(harness, "a"),
    ):
        harness.end_iteration()
        connection.close()
    harness.advance(60_000)
    join_as_pop_consumer(harness, "a")

    assert {"b"} == parse_group_tags(harness.pop(**TAGGED).reply.group_tags).keys()


@pytest.mark.parametrize("kind", [ConsumeType.CONSUME_PASSIVELY, ConsumeType.CONSUME_ACTIVELY])
def test_the_tags_of_grpc_push_and_simple_consumers_are_recorded(tmp_path, kind) -> None:
    harness = empty_group(tmp_path)
    subscriptions = (tag_subscription("orders", "a || b", 2),)
    data = ConsumerData(group_name=GROUP, consume_type=kind, subscription_data_set=subscriptions)
    body = encode_heartbeat(HeartbeatData(client_id="grpc", consumer_data_set=(data,)))
    harness.ask(Heartbeat(), body, by=harness.connect(), fields={BORN_HOST: "10.0.0.7:4444"})
    join_as_pop_consumer(harness, "a")
    harness.end_iteration()

    assert {"b"} == parse_group_tags(harness.pop(**TAGGED).reply.group_tags).keys()
    assert {"a", "b"} == harness.machine.group_tags.of(GROUP, "orders").keys()
