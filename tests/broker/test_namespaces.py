"""Tests of names with a namespace prefix, as Java and Go clients write them.

Examples are `ns%orders`, `ns%shop` and `%RETRY%ns%shop`. The broker treats them as ordinary names,
so it must never search a name for `%`.
"""

import pytest

from dledger_py.remoting.commands.groups import CreateGroup, DeleteGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import decode_body, encode_body
from dledger_py.remoting.commands.locks import LockQueues
from dledger_py.remoting.commands.offsets import QueryConsumerOffset, UpdateConsumerOffset
from dledger_py.remoting.commands.operations import GetConsumeStats, QueryTopicGroups
from dledger_py.remoting.commands.progress import QueryGroupTopics
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.remoting.commands.resets import ResetOffsets
from dledger_py.remoting.commands.routes import TopicList
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.statistics import ConsumeStats, GroupList
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.wire.message import Record, decode_records
from dledger_py.remoting.wire.properties import decode as properties_of
from dledger_py.remoting.wire.properties import encode as properties_text
from tests.broker.delay.delay_harness import advance_clock
from tests.broker.harness import BrokerHarness, header

NAMESPACES = ("MQ_INST_1", "MQ_INST_2")
RETRY, DEAD = "%RETRY%MQ_INST_1%shop", "%DLQ%MQ_INST_1%shop"


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    for name in NAMESPACES:
        harness.beat(f"{name}%shop", f"{name}%orders", client_id=f"c-{name}", by=harness.connect())
        send(harness, f"{name}%orders", name.encode())
    return harness


def send(harness: BrokerHarness, topic: str, body: bytes, **properties: str) -> None:
    """Send a message. As in RocketMQ, the first send creates the topic."""
    request = SendMessage(
        producer_group="MQ_INST_1%pg",
        topic=topic,
        queue_id=0,
        default_topic="TBW102",
        properties=properties_text({"UNIQ_KEY": "U1", **properties}),
    )
    assert 0 == harness.ask(request, body, code=310).code


def pulled(harness: BrokerHarness, topic: str, group: str = "MQ_INST_1%shop") -> list[Record]:
    """Pull with the subscription that the heartbeat registered."""
    request = PullMessage(
        consumer_group=group, topic=topic, queue_id=0, queue_offset=0, max_msg_nums=32, sys_flag=0
    )
    answer = harness.ask(request)
    return decode_records(answer.body) if answer.code == 0 else []


def test_namespaces_are_isolated_from_each_other(harness) -> None:
    for name in NAMESPACES:
        (record,) = pulled(harness, f"{name}%orders", f"{name}%shop")
        assert (name.encode(), f"{name}%orders") == (record.body, record.topic)
        harness.ask(
            UpdateConsumerOffset(
                consumer_group=f"{name}%shop", topic=f"{name}%orders", queue_id=0, commit_offset=1
            )
        )
        topics = decode_body(TopicList, harness.ask(QueryGroupTopics(group=f"{name}%shop")).body)
        groups = decode_body(GroupList, harness.ask(QueryTopicGroups(topic=f"{name}%orders")).body)
        assert (f"%RETRY%{name}%shop", f"{name}%orders") == topics.topic_list
        assert (f"{name}%shop",) == groups.group_list
    assert (
        22
        == harness.ask(QueryConsumerOffset(consumer_group="shop", topic="orders", queue_id=0)).code
    )


def test_a_message_sent_back_is_retried_and_finally_becomes_a_dead_letter(harness) -> None:
    harness.ask(
        CreateGroup(), encode_body(GroupConfig(group_name="MQ_INST_1%shop", retry_max_times=1))
    )
    (record,) = pulled(harness, "MQ_INST_1%orders")
    for topic in (RETRY, DEAD):
        back = SendBack(offset=record.physical_offset, delay_level=0, group="MQ_INST_1%shop")
        assert 0 == harness.ask(back).code
        advance_clock(harness, 10_000)
        assert topic in harness.machine.topics
        if topic == RETRY:
            (record,) = stored(harness, RETRY)
    (dead,) = stored(harness, DEAD)

    assert "MQ_INST_1%orders" == properties_of(record.properties)["RETRY_TOPIC"]
    assert "MQ_INST_1%orders" == properties_of(dead.properties)["RETRY_TOPIC"]
    assert b"MQ_INST_1" == dead.body
    assert "%RETRY%MQ_INST_2%shop" in harness.machine.topics
    assert "%DLQ%MQ_INST_2%shop" not in harness.machine.topics


def stored(harness: BrokerHarness, topic: str) -> list[Record]:
    request = PullMessage(
        consumer_group="TOOLS_CONSUMER",
        topic=topic,
        queue_id=0,
        queue_offset=0,
        max_msg_nums=32,
        sys_flag=4,
        subscription="*",
    )
    return decode_records(harness.ask(request).body)


def test_delayed_and_transactional_messages_reach_their_namespaced_topic(harness) -> None:
    send(harness, "MQ_INST_1%orders", b"later", DELAY="1")
    advance_clock(harness, 1000)
    send(harness, "MQ_INST_1%orders", b"half", TRAN_MSG="true", PGROUP="MQ_INST_1%pg")
    (half,) = stored(harness, "RMQ_SYS_TRANS_HALF_TOPIC")

    assert [b"MQ_INST_1", b"later"] == [
        message.body for message in pulled(harness, "MQ_INST_1%orders")
    ]
    assert "MQ_INST_1%orders" == properties_of(half.properties)["REAL_TOPIC"]


def test_queues_are_locked_for_a_namespaced_group(harness) -> None:
    for name in NAMESPACES:
        body = (
            f'{{"consumerGroup":"{name}%shop","clientId":"c-{name}","mqSet":'
            f'[{{"brokerName":"broker-a","queueId":0,"topic":"{name}%orders"}}]}}'
        )
        assert b'"queueId":0' in harness.ask(LockQueues(), body.encode()).body


async def test_operators_use_the_full_name_including_the_namespace(harness) -> None:
    reset = ResetOffsets(group="MQ_INST_1%shop", topic="MQ_INST_1%orders", timestamp=-1)
    assert 0 == harness.ask(reset).code
    stats = decode_body(
        ConsumeStats,
        (await harness.ask_async(GetConsumeStats(consumer_group="MQ_INST_1%shop"))).body,
    )
    assert {"MQ_INST_1%orders", RETRY} == {queue.topic for queue in stats.offset_table}
    change = CreateTopic(topic="MQ_INST_1%orders", read_queue_nums=2, write_queue_nums=2, perm=6)
    assert 0 == harness.ask(change).code
    assert 0 == harness.ask(DeleteTopic(topic="MQ_INST_1%orders")).code
    assert 0 == harness.ask(DeleteGroup(group_name="MQ_INST_1%shop", clean_offset=True)).code
    assert "MQ_INST_1%shop" not in harness.machine.groups
    assert {"MQ_INST_2%orders"} == {
        name for name in harness.machine.topics.names() if "%orders" in name
    }


@pytest.mark.parametrize("fields", [{"nsd": "true", "ns": "MQ_INST_1"}, {"ns": "MQ_INST_1"}])
def test_namespace_v2_fields_are_ignored(harness, fields) -> None:
    """Java's `namespaceV2` uses separate fields, which RocketMQ's broker does not read."""
    request = SendMessage(producer_group="pg", topic="plain", queue_id=0, default_topic="TBW102")
    assert 0 == header_code(harness, request, fields)
    assert {"plain"} == {name for name in harness.machine.topics.names() if "plain" in name}


def header_code(harness: BrokerHarness, request: SendMessage, fields: dict[str, str]) -> int:
    answer = harness.ask(request, b"x", code=310, fields=fields)
    assert header(SendMessage, answer).queue_id == 0
    return int(answer.code)
