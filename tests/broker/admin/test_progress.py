"""Tests of the admin requests that report consumer group progress or update in bulk."""

import pytest

from dledger_py.remoting.commands.groups import (
    CreateGroup,
    CreateGroups,
    GetGroup,
    GroupConfig,
    GroupConfigs,
)
from dledger_py.remoting.commands.json_bodies import encode_body, parse
from dledger_py.remoting.commands.offsets import UpdateConsumerOffset
from dledger_py.remoting.commands.progress import (
    GetAllConsumeStats,
    GetAllOffsets,
    QueryConsumeQueue,
    QueryCorrectionOffsets,
    QueryGroupTopics,
    QuerySubscription,
    QueryTimeSpans,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import (
    CreateTopic,
    CreateTopics,
    GetTopic,
    TopicConfig,
    TopicConfigs,
)
from dledger_py.remoting.router import Refused
from tests.broker.harness import BrokerHarness

START_MS = 1_700_000_000_000


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    """Store three messages 10 ms apart in queue 0 of `orders`. Group `shop` has consumed two."""
    harness = BrokerHarness(tmp_path)
    for topic, order in (("orders", False), ("bills", True)):
        harness.ask(
            CreateTopic(topic=topic, read_queue_nums=2, write_queue_nums=2, perm=6, order=order)
        )
    for group in ("shop", "audit"):
        harness.ask(CreateGroup(), encode_body(GroupConfig(group_name=group)))
    for _ in range(3):
        properties = "TAGS\x01TagA\x02"
        harness.ask(
            SendMessage(producer_group="p", topic="orders", queue_id=0, properties=properties), b"x"
        )
        harness.now_ms += 10
    commit(harness, "shop", 2)
    return harness


def commit(
    harness: BrokerHarness, group: str, offset: int, topic: str = "orders", queue_id: int = 0
) -> None:
    request = UpdateConsumerOffset(
        consumer_group=group, topic=topic, queue_id=queue_id, commit_offset=offset
    )
    assert 0 == harness.ask(request).code


def key(queue_id: int, topic: str = "orders") -> str:
    return f'{{"brokerName":"broker-a","queueId":{queue_id},"topic":"{topic}"}}'


def test_all_offsets_are_returned_in_one_response(harness) -> None:
    commit(harness, "audit", 1, queue_id=1)

    assert {"orders@shop": {"0": 2}, "orders@audit": {"1": 1}} == parse(
        harness.ask(GetAllOffsets()).body
    )["offsetTable"]


def test_the_topics_of_a_group_are_listed(harness) -> None:
    commit(harness, "shop", 0, topic="bills")

    assert ["bills", "orders"] == parse(harness.ask(QueryGroupTopics(group="shop")).body)[
        "topicList"
    ]
    assert [] == parse(harness.ask(QueryGroupTopics(group="none")).body)["topicList"]


def test_the_subscription_of_a_group_to_a_topic_is_returned(harness) -> None:
    harness.beat("shop", "orders", "TagA")
    found = parse(harness.ask(QuerySubscription(group="shop", topic="orders")).body)

    assert ("shop", "orders") == (found["group"], found["topic"])
    assert "TagA" == found["subscriptionData"]["subString"]
    assert {"group": "shop", "topic": "bills"} == parse(
        harness.ask(QuerySubscription(group="shop", topic="bills")).body
    )


@pytest.mark.parametrize(
    "group, consumed_ms, delay_ms",
    [("shop", START_MS + 10, 80), ("audit", START_MS, 100)],
)
async def test_time_spans_report_the_consume_timestamp_and_delay(
    harness, group, consumed_ms, delay_ms
) -> None:
    harness.now_ms = START_MS + 100
    answer = await harness.ask_async(QueryTimeSpans(topic="orders", group=group))
    written, empty = parse(answer.body)["consumeTimeSpanSet"]

    assert {
        "messageQueue": {"brokerName": "broker-a", "queueId": 0, "topic": "orders"},
        "minTimeStamp": START_MS,
        "maxTimeStamp": START_MS + 20,
        "consumeTimeStamp": consumed_ms,
        "delayTime": delay_ms,
    } == written
    assert [-1, -1, -1, 0] == [
        empty[name] for name in ("minTimeStamp", "maxTimeStamp", "consumeTimeStamp", "delayTime")
    ]


async def test_a_group_that_has_consumed_everything_has_no_delay(harness) -> None:
    commit(harness, "shop", 3)
    harness.now_ms += 1000
    answer = await harness.ask_async(QueryTimeSpans(topic="orders", group="shop"))

    assert 0 == parse(answer.body)["consumeTimeSpanSet"][0]["delayTime"]


@pytest.mark.parametrize("topic", ["none"])
async def test_a_time_span_query_for_an_unknown_topic_is_rejected(harness, topic) -> None:
    with pytest.raises(Refused, match="not exist") as refused:
        await harness.ask_async(QueryTimeSpans(topic=topic, group="shop"))

    assert 17 == refused.value.code


@pytest.mark.parametrize(
    "others, filtered, found",
    [
        ({}, "", {"0": 2}),
        ({"audit": 1}, "", {"0": 1}),
        ({"audit": 0}, "", {"0": 0}),
        ({"audit": 3}, "", {"0": 2}),
        ({"audit": 3}, "shop", {"0": 2**63 - 1}),
        ({"audit": 1}, "audit,none", {"0": 2}),
        ({"audit": 1}, "shop", {"0": 1}),
    ],
)
def test_correction_offsets_are_the_lowest_offsets_of_any_group(
    harness, others, filtered, found
) -> None:
    for group, offset in others.items():
        commit(harness, group, offset)
    request = QueryCorrectionOffsets(compare_group="shop", topic="orders", filter_groups=filtered)

    assert found == parse(harness.ask(request).body)["correctionOffsets"]


@pytest.mark.parametrize("is_order, topics", [(False, ["orders", "bills"]), (True, ["bills"])])
async def test_progress_is_reported_for_all_groups(harness, is_order, topics) -> None:
    commit(harness, "shop", 0, topic="bills")
    answer = await harness.ask_async(GetAllConsumeStats(is_order=is_order))
    body = parse(answer.body)
    shop_statistics = next(
        by_group["shop"] for by_group in body["consumeStatsList"] if "shop" in by_group
    )

    assert "10.0.0.1:10911" == body["brokerAddr"]
    assert topics == [
        parse(min(statistics["offsetTable"]).encode())["topic"] for statistics in shop_statistics
    ]
    assert (0 if is_order else 1) == body["totalDiff"]
    if not is_order:
        assert {
            "brokerOffset": 3,
            "consumerOffset": 2,
            "pullOffset": 2,
            "lastTimestamp": START_MS + 10,
        } == shop_statistics[0]["offsetTable"][key(0)]


async def test_a_topic_that_the_consumers_have_left_is_included(harness) -> None:
    harness.beat("shop", "bills")
    body = parse((await harness.ask_async(GetAllConsumeStats())).body)

    assert 1 == body["totalDiff"]


# --- consume queue entries ---


def entries(harness: BrokerHarness, index: int = 0, count: int = 10, **fields):
    defaults = {"topic": "orders", "queue_id": 0} | fields
    return harness.ask(QueryConsumeQueue(index=index, count=count, **defaults))


def test_consume_queue_entries_are_returned(harness) -> None:
    found = parse(entries(harness, 1, 1).body)

    assert (0, 3) == (found["minQueueIndex"], found["maxQueueIndex"])
    (entry,) = found["queueData"]
    assert 2598919 == entry["tagsCode"]
    assert entry["physicOffset"] > 0 < entry["physicSize"]
    assert 3 == len(parse(entries(harness).body)["queueData"])
    assert 2 == len(parse(entries(harness, 1, 2**31 - 1).body)["queueData"])


def test_the_entries_response_reports_whether_the_group_is_online(harness) -> None:
    offline = parse(entries(harness, consumer_group="shop").body)
    harness.beat("shop", "orders", "TagA")
    online = parse(entries(harness, consumer_group="shop").body)

    assert "shop@orders is not online!" == offline["filterData"]
    assert "subscriptionData" not in offline
    assert "TagA" == online["subscriptionData"]["subString"]


@pytest.mark.parametrize(
    "fields, code",
    [({"topic": "none"}, 17), ({"queue_id": 2}, 29), ({"index": 3}, 1), ({"index": -1}, 1)],
)
def test_a_query_for_missing_entries_is_an_error(harness, fields, code) -> None:
    assert code == entries(harness, **fields).code


def test_the_number_of_entries_in_a_response_is_limited(harness, monkeypatch) -> None:
    monkeypatch.setattr("dledger_py.broker.admin.queue_statistics.ENTRIES_MAX", 2)

    assert 2 == len(parse(entries(harness).body)["queueData"])


# --- lists of topics and groups ---


def topics(*configs: TopicConfig) -> bytes:
    return encode_body(TopicConfigs(topic_config_list=configs))


def groups(*configs: GroupConfig) -> bytes:
    return encode_body(GroupConfigs(group_config_list=configs))


def test_several_topics_can_be_created_in_one_request(harness) -> None:
    body = topics(
        TopicConfig(topic_name="a", read_queue_nums=3, attributes={"+message.type": "FIFO"}),
        TopicConfig(topic_name="orders", perm=4),
    )
    answer = harness.ask(CreateTopics(), body)

    assert 0 == answer.code
    created = parse(harness.ask(GetTopic(topic="a")).body)
    assert (3, {"message.type": "FIFO"}) == (created["readQueueNums"], created["attributes"])
    assert 4 == parse(harness.ask(GetTopic(topic="orders")).body)["perm"]


def test_an_attribute_is_removed_by_name(harness) -> None:
    harness.ask(
        CreateTopics(), topics(TopicConfig(topic_name="a", attributes={"+message.type": "FIFO"}))
    )
    harness.ask(
        CreateTopics(), topics(TopicConfig(topic_name="a", attributes={"-message.type": ""}))
    )

    assert {} == parse(harness.ask(GetTopic(topic="a")).body)["attributes"]


@pytest.mark.parametrize(
    "body, code",
    [
        (topics(TopicConfig(topic_name="a"), TopicConfig(topic_name="TBW102")), 29),
        (topics(TopicConfig(topic_name="a"), TopicConfig(topic_name="b.c")), 29),
        (topics(TopicConfig(topic_name="a", attributes={"+colour": "red"})), 1),
        (topics(*(TopicConfig(topic_name=f"t{n}") for n in range(1001))), 29),
        (topics(), 0),
        (b"rubbish", 1),
    ],
)
def test_an_invalid_topic_list_is_rejected(harness, body, code) -> None:
    assert code == harness.ask(CreateTopics(), body).code


def test_several_groups_can_be_created_in_one_request(harness) -> None:
    body = groups(GroupConfig(group_name="a", retry_max_times=3), GroupConfig(group_name="shop"))
    answer = harness.ask(CreateGroups(), body)

    assert 0 == answer.code
    assert 3 == parse(harness.ask(GetGroup(group="a")).body)["retryMaxTimes"]


@pytest.mark.parametrize(
    "body, code",
    [
        (groups(GroupConfig(group_name="b.c"), GroupConfig(group_name="a")), 29),
        (groups(*(GroupConfig(group_name=f"g{n}") for n in range(1001))), 29),
        (b"[]", 1),
    ],
)
def test_an_invalid_group_list_is_rejected(harness, body, code) -> None:
    assert code == harness.ask(CreateGroups(), body).code


@pytest.mark.parametrize("request_", [CreateTopics(), CreateGroups()])
def test_followers_forward_lists_without_parsing_them(harness, request_) -> None:
    harness.leadership.leads = False
    harness.ask(request_)

    assert [request_.code] == [frame.code for frame in harness.leadership.relayed]
