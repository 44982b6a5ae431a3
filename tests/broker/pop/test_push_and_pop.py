"""Tests a group that has both push and pop consumers, whose tags may differ."""

import pytest

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.client.sync import connect
from dledger_py.remoting.commands.assignments import RequestMode, SetRequestMode
from dledger_py.remoting.commands.clients import ConsumerIds, GetConsumerIds
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    ConsumeType,
    Heartbeat,
    HeartbeatData,
    encode_heartbeat,
    tag_subscription,
)
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.pop import parse_group_tags
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire.message import decode_records
from tests.broker.pop.pop_harness import GROUP, PopHarness, PopResult, waiting
from tests.polling import PATIENCE_S

TAGGED = {"exp": "a", "returns_other_tags": True}


def join_as_pop_consumer(harness, tags, client_id="pop"):
    data = ConsumerData(
        group_name=GROUP,
        consume_type=ConsumeType.CONSUME_POP,
        subscription_data_set=(tag_subscription("orders", tags, 9),),
        returns_other_tags=True,
    )
    body = encode_heartbeat(HeartbeatData(client_id=client_id, consumer_data_set=(data,)))
    harness.ask(Heartbeat(), body, by=(connection := harness.connect()))
    return connection


def join_as_grpc_consumer(harness, tags, kind=ConsumeType.CONSUME_PASSIVELY) -> None:
    subscriptions = (tag_subscription("orders", tags, 9),)
    data = ConsumerData(group_name=GROUP, consume_type=kind, subscription_data_set=subscriptions)
    body = encode_heartbeat(HeartbeatData(client_id="grpc", consumer_data_set=(data,)))
    harness.ask(Heartbeat(), body, by=harness.connect(), fields={BORN_HOST: "10.0.0.7:4444"})


def group_of(tmp_path, *push_tags) -> PopHarness:
    harness = PopHarness(tmp_path).populate()
    for number, tags in enumerate(push_tags, start=1):
        harness.beat(GROUP, "orders", tags, client_id=f"c{number}", version=2)
    return harness


def sharing_ids(harness) -> tuple[str, ...]:
    body = harness.ask(GetConsumerIds(consumer_group=GROUP)).body
    return decode_body(ConsumerIds, body).consumer_id_list


@pytest.mark.parametrize(("push_tags", "pop_tags"), [("a || b", "a"), ("*", "*"), ("b", "a")])
def test_push_consumers_divide_the_queues_among_themselves(tmp_path, push_tags, pop_tags) -> None:
    harness = group_of(tmp_path, push_tags, push_tags)
    join_as_pop_consumer(harness, pop_tags)
    join_as_grpc_consumer(harness, pop_tags)

    assert ("c1", "c2") == sharing_ids(harness)


def test_pop_consumers_are_listed_if_the_group_has_no_others(tmp_path) -> None:
    harness = empty_group(tmp_path)
    join_as_pop_consumer(harness, "a")
    join_as_grpc_consumer(harness, "a")

    assert ("grpc", "pop") == sharing_ids(harness)


@pytest.mark.parametrize("join", [join_as_pop_consumer, join_as_grpc_consumer])
def test_a_pull_is_not_filtered_by_the_tags_of_a_pop_consumer(tmp_path, join) -> None:
    harness = group_of(tmp_path, "a || b")
    join(harness, "a")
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


@pytest.mark.parametrize("order", [False, True])
@pytest.mark.parametrize("join", [join_as_pop_consumer, join_as_grpc_consumer])
def test_pop_consumers_take_over_when_the_last_push_consumer_leaves(tmp_path, join, order) -> None:
    harness = empty_group(tmp_path)
    connections = [join_as_push_consumer(harness, "*", name) for name in ("c1", "c2")]
    join(harness, "*")
    harness.send(b"a")

    for connection in connections:
        assert [] == harness.pop(order=order).bodies
        connection.close()
    assert [b"a"] == harness.pop(order=order).bodies


def test_pops_continue_beside_a_consumer_that_chooses_its_queues(tmp_path) -> None:
    harness = empty_group(tmp_path)
    join_as_push_consumer(harness, "a || b", "pull", ConsumeType.CONSUME_ACTIVELY)
    join_as_pop_consumer(harness, "a")
    harness.send(b"a", tag="a")

    assert [b"a"] == harness.pop(**TAGGED).bodies


def test_pops_continue_beside_push_consumers_in_pop_mode(tmp_path) -> None:
    harness = empty_group(tmp_path)
    join_as_push_consumer(harness, "*")
    join_as_pop_consumer(harness, "*")
    mode = RequestMode(topic="orders", consumer_group=GROUP, mode="POP")
    harness.ask(SetRequestMode(), encode_body(mode))
    harness.send(b"a")

    assert [b"a"] == harness.pop().bodies


def test_a_push_consumer_may_pop_in_the_mode_of_another_broker_group(tmp_path) -> None:
    harness = empty_group(tmp_path)
    join_as_push_consumer(harness, "*")
    harness.send(b"a")

    assert [b"a"] == harness.pop().bodies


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
    join_as_grpc_consumer(harness, "a || b", kind)
    join_as_pop_consumer(harness, "a")
    harness.end_iteration()

    assert {"b"} == parse_group_tags(harness.pop(**TAGGED).reply.group_tags).keys()
    assert {"a", "b"} == harness.machine.group_tags.of(GROUP, "orders").keys()
