"""Tests of the topic, consumer group and statistics requests that admin tools send."""

import pytest

from dledger_py.remoting.commands.groups import (
    CreateGroup,
    DeleteGroup,
    GetAllGroups,
    GetGroup,
    GroupConfig,
)
from dledger_py.remoting.commands.json_bodies import encode_body, parse
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.operations import (
    GetAllProducers,
    GetConsumerConnections,
    GetConsumeStats,
    GetProducerConnections,
    GetSystemTopics,
    GetTopicStats,
    QueryTopicGroups,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic, GetAllTopics, GetTopic
from dledger_py.remoting.wire.codes import OUR_VERSION
from tests.broker.harness import BrokerHarness


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    return BrokerHarness(tmp_path)


def create(name: str = "orders", **fields) -> CreateTopic:
    defaults = {"read_queue_nums": 2, "write_queue_nums": 2, "perm": 6}
    return CreateTopic(topic=name, **(defaults | fields))


@pytest.mark.parametrize(
    "request_, code",
    [
        (create(), 0),
        (create("%RETRY%shop"), 0),
        (create("t" * 127), 0),
        (create("t" * 128), 29),
        (create(""), 29),
        (create("a.b"), 29),
        (create("TBW102"), 29),
        (create("rmq_sys_mine"), 29),
        (create("broker-a"), 29),
        (create(perm=8), 29),
        (create(read_queue_nums=-1), 29),
        (create(write_queue_nums=65_537), 29),
        (create(topic_filter_type="NO_TAG"), 29),
        (create(attributes="+message.type=FIFO"), 0),
        (create(attributes="+message.type=MIXED"), 29),
        (create(attributes="message.type=FIFO"), 1),
        (create(attributes="+colour=red"), 1),
        (create(attributes="-message.type"), 1),
    ],
    ids=str,
)
def test_creating_a_topic_returns_the_expected_code(harness, request_, code) -> None:
    topics = len(harness.machine.topics)

    assert code == harness.ask(request_).code
    assert (code == 0) == (len(harness.machine.topics) > topics)


def test_topic_settings_are_returned_with_java_field_names(harness) -> None:
    harness.ask(create(perm=4, order=True, attributes="+message.type=FIFO"))

    assert {
        "attributes": {"message.type": "FIFO"},
        "order": True,
        "perm": 4,
        "readQueueNums": 2,
        "topicFilterType": "SINGLE_TAG",
        "topicName": "orders",
        "topicSysFlag": 0,
        "writeQueueNums": 2,
    } == parse(harness.ask(GetTopic(topic="orders")).body)


def test_an_unchanged_topic_keeps_the_data_version(harness) -> None:
    versions = []
    for request in (create(), create(), create(perm=4)):
        harness.now_ms += 1
        harness.ask(request)
        answer = harness.ask(GetAllTopics())
        assert "totalTopicNum" not in answer.fields
        versions.append(parse(answer.body)["dataVersion"]["counter"])

    assert versions[0] == versions[1] == versions[2] - 1


@pytest.mark.parametrize("name, code", [("orders", 0), ("none", 0), ("TBW102", 29)])
def test_deleting_a_topic_returns_the_expected_code(harness, name, code) -> None:
    harness.ask(create())

    assert code == harness.ask(DeleteTopic(topic=name)).code
    assert (name == "orders") == ("orders" not in harness.machine.topics)


def test_system_topics_are_listed(harness) -> None:
    harness.ask(create())
    found = set(parse(harness.ask(GetSystemTopics()).body)["topicList"])

    assert {"TBW102", "DefaultCluster", "broker-a", "SCHEDULE_TOPIC_XXXX"} <= found
    assert "orders" not in found


# --- groups ---


def test_a_group_can_be_created_and_deleted(harness) -> None:
    body = encode_body(GroupConfig(group_name="shop", retry_max_times=3))
    created = harness.ask(CreateGroup(), body).code
    found = parse(harness.ask(GetGroup(group="shop")).body)
    listed = parse(harness.ask(GetAllGroups()).body)["subscriptionGroupTable"]
    deleted = harness.ask(DeleteGroup(group_name="shop")).code
    missing = harness.ask(GetGroup(group="shop")).code

    assert (0, 3, 0, 26) == (created, found["retryMaxTimes"], deleted, missing)
    assert {"type": "CUSTOMIZED"} == found["groupRetryPolicy"]
    assert "shop" in listed


@pytest.mark.parametrize(
    "body, code",
    [
        (encode_body(GroupConfig(group_name="a.b")), 29),
        (encode_body(GroupConfig(group_name="g" * 121)), 29),
        (encode_body(GroupConfig(group_name="shop", retry_queue_nums=-1)), 29),
        (encode_body(GroupConfig(group_name="shop", retry_max_times=2**31)), 1),
        (b"{}", 1),
        (b"rubbish", 1),
    ],
)
def test_an_invalid_group_is_rejected(harness, body, code) -> None:
    assert code == harness.ask(CreateGroup(), body).code


@pytest.mark.parametrize("clean, left", [(False, ("orders",)), (True, ())])
def test_deleting_a_group_optionally_deletes_its_offsets(harness, clean, left) -> None:
    harness.ask(create())
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name="shop")))
    harness.ask(
        UpdateConsumerOffset(consumer_group="shop", topic="orders", queue_id=0, commit_offset=1)
    )
    harness.ask(DeleteGroup(group_name="shop", clean_offset=clean))

    assert left == harness.machine.offsets.topics_of("shop")


def test_predefined_groups_cannot_be_deleted(harness) -> None:
    assert 29 == harness.ask(DeleteGroup(group_name="TOOLS_CONSUMER")).code


@pytest.mark.parametrize(
    "request_", [create(), DeleteTopic(topic="x"), CreateGroup(), DeleteGroup(group_name="g")]
)
def test_followers_forward_changes_without_parsing_them(harness, request_) -> None:
    harness.leadership.leads = False
    entries = harness.ledger.entries
    harness.ask(request_)

    assert [request_.code] == [frame.code for frame in harness.leadership.relayed]
    assert entries == harness.ledger.entries


# --- statistics ---


async def test_topic_statistics_report_the_offset_range_of_each_queue(harness) -> None:
    harness.ask(create())
    harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=1), b"x")
    answer = await harness.ask_async(GetTopicStats(topic="orders"))
    table = parse(answer.body)["offsetTable"]

    def key(queue_id: int) -> str:
        return f'{{"brokerName":"broker-a","queueId":{queue_id},"topic":"orders"}}'

    assert {
        key(0): {"lastUpdateTimestamp": 0, "maxOffset": 0, "minOffset": 0},
        key(1): {"lastUpdateTimestamp": harness.now_ms, "maxOffset": 1, "minOffset": 0},
    } == table


@pytest.mark.parametrize(
    "fields, topics",
    [
        ({}, {"orders", "%RETRY%shop"}),
        ({"topic": "orders"}, {"orders"}),
        ({"topic_list": "other;;orders"}, {"other", "orders"}),
        ({"topic": "none"}, set()),
    ],
)
async def test_consume_statistics_report_the_progress_of_a_group(harness, fields, topics) -> None:
    harness.ask(create())
    harness.ask(create("other"))
    harness.beat("shop", "orders")
    for _ in range(3):
        harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=0), b"x")
    harness.ask(
        UpdateConsumerOffset(consumer_group="shop", topic="orders", queue_id=0, commit_offset=2)
    )
    answer = await harness.ask_async(GetConsumeStats(consumer_group="shop", **fields))
    table = {str(key): row for key, row in parse(answer.body)["offsetTable"].items()}
    first = table.get('{"brokerName":"broker-a","queueId":0,"topic":"orders"}')

    assert topics == {parse(key.encode())["topic"] for key in table}
    if "orders" in topics:
        assert {
            "brokerOffset": 3,
            "consumerOffset": 2,
            "lastTimestamp": harness.now_ms,
            "pullOffset": 2,
        } == first


@pytest.mark.parametrize("consumed, queues", [(0, {0, 1}), (1, {0})])
async def test_messages_in_unreadable_queues_count_until_consumed(
    harness, consumed, queues
) -> None:
    harness.ask(create())
    harness.beat("shop", "orders")
    harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=1), b"x")
    harness.ask(
        UpdateConsumerOffset(
            consumer_group="shop", topic="orders", queue_id=1, commit_offset=consumed
        )
    )
    harness.ask(create(read_queue_nums=1, write_queue_nums=1))
    progress = await harness.ask_async(GetConsumeStats(consumer_group="shop", topic="orders"))
    stats = await harness.ask_async(GetTopicStats(topic="orders"))

    def numbers(body: bytes) -> set[int]:
        return {parse(str(key).encode())["queueId"] for key in parse(body)["offsetTable"]}

    assert queues == numbers(progress.body)
    assert {0, 1} == numbers(stats.body)


def test_connected_clients_are_listed(harness) -> None:
    offline = harness.ask(GetConsumerConnections(consumer_group="shop")).code
    no_producers = harness.ask(GetProducerConnections(producer_group="pg")).code
    harness.beat("shop", "orders", "TagA")
    found = parse(harness.ask(GetConsumerConnections(consumer_group="shop")).body)

    assert (206, 1) == (offline, no_producers)
    assert ["10.0.0.9:54321"] == [connection["clientAddr"] for connection in found["connectionSet"]]
    assert "TagA" == found["subscriptionTable"]["orders"]["subString"]
    assert ("CLUSTERING", "CONSUME_PASSIVELY") == (found["messageModel"], found["consumeType"])


def test_every_producer_is_listed_with_its_last_heartbeat_time(harness) -> None:
    harness.produce("pg")
    harness.ticks_ms += 5_000
    harness.now_ms += 5_000
    harness.produce("pg", client_id="c2")
    harness.produce("other", client_id="c2")
    harness.beat("shop", "orders", client_id="c3")
    found = parse(harness.ask(GetAllProducers()).body)["data"]

    def info(client_id: str, heard_ms: int) -> dict[str, object]:
        return {
            "clientId": client_id,
            "language": "JAVA",
            "lastUpdateTimestamp": heard_ms,
            "remoteIP": "10.0.0.9:54321",
            "version": OUR_VERSION,
        }

    late = info("c2", harness.now_ms)
    assert {"pg": [info("c1", harness.now_ms - 5_000), late], "other": [late]} == found


def test_current_and_former_consumer_groups_of_a_topic_are_listed(harness) -> None:
    harness.ask(create())
    harness.beat("now", "orders")
    harness.beat("did", "other", client_id="c2")
    harness.ask(
        UpdateConsumerOffset(consumer_group="did", topic="orders", queue_id=0, commit_offset=1)
    )

    assert {
        "groupList": ["did", "now"],
        "subscribedMs": {"did": 0, "now": harness.now_ms},
        "nowMs": harness.now_ms,
        "inOrder": {"now": False},
    } == parse(harness.ask(QueryTopicGroups(topic="orders")).body)


@pytest.mark.parametrize(
    ("language", "perm", "is_ordered"),
    [("JAVA", 4, True), ("JAVA", 6, False), ("PYTHON", 4, False)],
)
def test_mqadmin_changes_a_permission_without_clearing_the_order_flag(
    harness, language, perm, is_ordered
) -> None:
    harness.ask(create("orders", order=True))
    harness.ask(create("orders", perm=perm), language=language)

    topic = harness.machine.topics.get("orders")
    assert (is_ordered, perm) == (topic.order, topic.perm)
