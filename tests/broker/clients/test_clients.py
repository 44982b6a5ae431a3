"""Tests of client registration, heartbeats and disconnection."""

from typing import Any

import pytest
from structlog.testing import capture_logs

from dledger_py.access.forwarding import BORN_HOST
from dledger_py.broker.clients import client_table
from dledger_py.broker.clients.client_table import HEARTBEAT_TIMEOUT_MS
from dledger_py.broker.clients.subscriptions import normalise_expression
from dledger_py.client.subscriptions import Subscription, pop_consumer_data
from dledger_py.ledger.errors import NotLeader
from dledger_py.remoting.commands.clients import CheckClientConfig, GetConsumerIds
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.heartbeats import (
    ConsumerData,
    ConsumeType,
    Heartbeat,
    HeartbeatData,
    MessageModel,
    ProducerData,
    SubscriptionData,
    UnregisterClient,
    encode_heartbeat,
)
from dledger_py.remoting.commands.json_bodies import encode_body, parse
from dledger_py.remoting.commands.operations import GetConsumerConnections
from dledger_py.remoting.commands.pull import PullMessage
from dledger_py.remoting.commands.send import SendMessage
from tests.broker.harness import BrokerHarness

FULL_BEATS = {
    "java": b'{"clientID":"c1","consumerDataSet":[{"consumeFromWhere":"CONSUME_FROM_LAST_OFFSET",'
    b'"consumeType":"CONSUME_PASSIVELY","groupName":"shop","messageModel":"CLUSTERING",'
    b'"subscriptionDataSet":[{"classFilterMode":false,"codeSet":[2598919],"expressionType":"TAG",'
    b'"subString":"TagA","subVersion":1700000000000,"tagsSet":["TagA"],"topic":"orders"}],'
    b'"unitMode":false}],"heartbeatFingerprint":0,"producerDataSet":[{"groupName":"pg"}],'
    b'"withoutSub":false}',
    "go": b'{"clientID":"c1","producerDataSet":[{"groupName":"pg"}],"consumerDataSet":[{"groupName"'
    b':"shop","consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING","consumeFromWhere":'
    b'"CONSUME_FROM_LAST_OFFSET","subscriptionDataSet":[{"classFilterMode":false,"topic":"orders",'
    b'"subString":"TagA","tagsSet":["TagA"],"codeSet":["2598919"],"subVersion":1700000000000000000,'
    b'"expressionType":"TAG"}],"unitMode":false}]}',
    "c++": b'{"clientID":"c1","consumerDataSet":[{"consumeFromWhere":0,"consumeType":1,"groupName":'
    b'"shop","messageModel":1,"subscriptionDataSet":[{"codeSet":[2598919],"subString":"TagA",'
    b'"subVersion":"1700000000000","tagsSet":["TagA"],"topic":"orders"}]}],'
    b'"producerDataSet":[{"groupName":"pg"}]}\n',
}


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    return BrokerHarness(tmp_path)


def ids(harness: BrokerHarness, group: str = "shop") -> list[str] | int:
    answer = harness.ask(GetConsumerIds(consumer_group=group))
    return parse(answer.body)["consumerIdList"] if answer.code == 0 else answer.code


@pytest.mark.parametrize("client", FULL_BEATS)
def test_heartbeats_from_all_client_languages_are_accepted(harness, client) -> None:
    answer = harness.ask(Heartbeat(), FULL_BEATS[client])

    assert (0, {"IS_SUB_CHANGE": "true"}) == (answer.code, answer.fields)
    assert ["c1"] == ids(harness)
    assert ["c1"] == [producer.client_id for producer in harness.table.producers("pg")]
    assert "TagA" == harness.table.consumer_group("shop").subscriptions["orders"].sub_string


def test_the_first_heartbeat_creates_the_consumer_group_and_its_retry_topic(harness) -> None:
    harness.beat("shop", "orders")
    retry = harness.machine.topics.get("%RETRY%shop")

    assert "shop" in harness.machine.groups
    assert (1, 1, 6) == (retry.read_queues, retry.write_queues, retry.perm)

    before = harness.ledger.entries
    harness.beat("shop", "orders")
    assert before == harness.ledger.entries


def test_a_new_leader_creates_groups_for_heartbeats_it_received_as_a_follower(harness) -> None:
    harness.leadership.leads = False
    harness.beat("shop", "orders")
    early = "shop" in harness.machine.groups
    harness.leadership.leads = True
    harness.heartbeats.role_changed()
    harness.end_iteration()

    assert (False, True) == (early, "shop" in harness.machine.groups)


def test_creating_many_groups_is_split_into_entries_that_fit_the_log(harness) -> None:
    """This applies to a single heartbeat, and to a new leader handling earlier heartbeats."""
    names = [f"{number:0120}" for number in range(2_001)]
    data = HeartbeatData(
        client_id="c1",
        consumer_data_set=tuple(ConsumerData(group_name=name) for name in names),
    )
    harness.put(Heartbeat(), encode_heartbeat(data))
    by_the_heartbeat = [len(payload) for payload, _complete in harness.ledger.proposed]
    harness.ledger.refuse(NotLeader(None))
    harness.heartbeats.role_changed()
    by_the_leader = [len(payload) for payload, _complete in harness.ledger.proposed]
    harness.end_iteration()

    assert 3 == len(by_the_heartbeat)
    assert by_the_heartbeat == by_the_leader
    assert 300_000 > max(by_the_leader)
    assert all(name in harness.machine.groups for name in names)
    assert [0] == [answer.code for answer in harness.client.answers]


def test_groups_with_illegal_names_are_skipped(harness) -> None:
    assert 0 == harness.beat("a.b", "orders").code
    assert 1 == ids(harness, "a.b")
    assert "a.b" not in harness.machine.groups


def test_an_unknown_group_is_rejected_if_auto_creation_is_off(harness) -> None:
    harness.change_settings(auto_create_groups=False)
    harness.change_settings(auto_create_groups=False)
    pull = PullMessage(
        consumer_group="shop",
        topic="TBW102",
        queue_id=0,
        queue_offset=0,
        max_msg_nums=1,
        sys_flag=0,
    )
    retry = SendMessage(topic="%RETRY%shop", queue_id=0, producer_group="shop", reconsume_times=1)

    heartbeat_response = harness.beat("shop", "orders")
    refused = [harness.ask(pull), harness.ask(retry, b"x")]
    harness.beat("CID_RMQ_SYS_probe", "orders")  # RocketMQ's system groups are still created.

    assert (0, 1) == (heartbeat_response.code, ids(harness))
    assert [26, 26] == [answer.code for answer in refused]
    assert all("'shop' does not exist; create it first" in str(answer.remark) for answer in refused)
    assert "shop" not in harness.machine.groups
    assert "CID_RMQ_SYS_probe" in harness.machine.groups

    assert 0 == harness.ask(CreateGroup(), encode_body(GroupConfig(group_name="shop"))).code
    assert (0, ["c1"]) == (harness.beat("shop", "orders").code, ids(harness))
    assert 26 != harness.ask(pull).code


def test_all_consumers_in_a_group_are_notified_only_when_it_changes(harness) -> None:
    first, second = harness.connect(), harness.connect()
    harness.beat("shop", "orders", client_id="c1", by=first)
    harness.beat("shop", "orders", client_id="c1", by=first)
    notified = [len(first.told)]
    harness.beat("shop", "orders", client_id="c2", by=second)
    notified += [len(first.told), len(second.told)]
    harness.beat("shop", "orders", "TagA", client_id="c2", by=second, version=2)
    notified += [len(first.told), len(second.told)]
    harness.beat("shop", "orders", "TagA", client_id="c2", by=second, version=3)
    notified += [len(first.told), len(second.told)]
    harness.ask(UnregisterClient(client_id="c2", consumer_group="shop"))
    notified += [len(first.told), len(second.told)]

    assert [1, 2, 1, 3, 2, 3, 2, 4, 2] == notified
    assert {"shop"} == {request.consumer_group for request in first.told}
    assert ["c1"] == ids(harness)


def test_broadcasting_groups_and_groups_with_notifications_off_are_not_notified(harness) -> None:
    quiet = GroupConfig(group_name="quiet", notify_consumer_ids_changed_enable=False)
    harness.ask(CreateGroup(), encode_body(quiet))
    harness.beat("quiet", "orders")
    harness.beat("shouting", "orders", model=MessageModel.BROADCASTING)

    assert [] == harness.client.told


def test_closing_a_connection_unregisters_its_clients(harness) -> None:
    first, second = harness.connect(), harness.connect()
    harness.beat("shop", "orders", client_id="c1", by=first)
    harness.beat("shop", "orders", client_id="c2", by=second)
    second.close()

    assert ["c1"] == ids(harness)
    assert 3 == len(first.told)
    first.close()
    assert 1 == ids(harness)


def test_a_reconnected_client_is_not_removed_when_its_old_connection_closes(harness) -> None:
    old, new = harness.connect(), harness.connect()
    harness.beat("shop", "orders", by=old)
    harness.beat("shop", "orders", by=new)
    old.close()

    assert ["c1"] == ids(harness)


def test_silent_clients_expire_according_to_the_monotonic_clock(harness) -> None:
    harness.beat("shop", "orders")
    harness.now_ms += 10**9
    harness.heartbeats.expire()
    before_expiry = ids(harness)
    harness.ticks_ms += HEARTBEAT_TIMEOUT_MS + 1
    harness.heartbeats.expire()

    assert (["c1"], 1) == (before_expiry, ids(harness))


def test_a_heartbeat_without_subscriptions_keeps_them_or_requests_a_full_one(harness) -> None:
    short = b'{"clientID":"c1","consumerDataSet":[{"groupName":"shop"}],"withoutSub":true}'
    unknown = harness.ask(Heartbeat(), short)
    harness.beat("shop", "orders")
    harness.ticks_ms += HEARTBEAT_TIMEOUT_MS
    known = harness.ask(Heartbeat(), short)
    harness.ticks_ms += HEARTBEAT_TIMEOUT_MS
    harness.heartbeats.expire()

    assert ["true", "false"] == [beat.fields["IS_SUB_CHANGE"] for beat in (unknown, known)]
    assert ["orders"] == list(harness.table.consumer_group("shop").subscriptions)


def test_clients_beyond_the_limit_are_not_registered(harness, monkeypatch) -> None:
    monkeypatch.setattr(client_table, "CLIENTS_MAX", 2)
    for number in range(4):
        harness.beat(f"g{number}", "orders", client_id="c")

    assert ["g0", "g1"] == [group.name for group in harness.table.consumer_groups()]


@pytest.mark.parametrize(
    "body", [b"", b"{}", b"[]", b"\xff", b'{"clientID":3,"consumerDataSet":1}']
)
def test_a_malformed_heartbeat_is_rejected(harness, body) -> None:
    assert 1 == harness.ask(Heartbeat(), body).code


# --- checking a subscription ---

CHECKS = {
    "SQL92": (b'"expressionType":"SQL92","subString":"n > 1 AND a = \'x\'"', 0),
    "no SQL92": (b'"expressionType":"SQL92","subString":"n > \'x\'"', 23),
    "no expression": (b'"expressionType":"SQL92","subString":null', 23),
    "tags": (b'"expressionType":"TAG","subString":"n >"', 0),
    "no type": (b'"expressionType":null,"subString":"n >"', 0),
    "unknown type": (b'"expressionType":"XPATH","subString":"/n"', 23),
}


@pytest.mark.parametrize("case", CHECKS)
def test_a_subscription_is_checked(harness, case) -> None:
    members, code = CHECKS[case]
    data = b'{"classFilterMode":false,"codeSet":[],%b,"subVersion":1,"tagsSet":[],"topic":"orders"}'
    body = b'{"clientId":"c1","group":"shop","subscriptionData":%b}' % (data % members)
    answer = harness.ask(CheckClientConfig(), body)

    assert code == answer.code
    assert ("line 1, column 5" in (answer.remark or "")) == (case == "no SQL92")


def test_a_check_without_a_subscription_succeeds(harness) -> None:
    assert 0 == harness.ask(CheckClientConfig()).code
    assert 0 == harness.ask(CheckClientConfig(), b'{"clientId":"c1","group":"shop"}').code


# --- duplicate client ids ---


def logged(logs: list[dict[str, Any]], event: str) -> list[dict[str, Any]]:
    return [line for line in logs if line["event"] == event]


def test_two_clients_with_the_same_id_are_both_warned_and_logged_once(harness) -> None:
    first, other = harness.connect(), harness.connect()
    other.remote = ("10.0.0.10", 1234)
    remarks = []
    with capture_logs() as logs:
        for _ in range(3):
            for connection in (first, other):
                answer = harness.beat("shop", "orders", by=connection)
                remarks.append((answer.code, answer.remark or ""))
                harness.ticks_ms += 15_000

    assert [0, 0, 1, 1, 1, 1] == [code for code, _remark in remarks]
    assert "client id 'c1' is taken: another client in group 'shop'" in remarks[2][1]
    assert "at 10.0.0.10:1234" in remarks[2][1]
    assert "at 10.0.0.9:54321" in remarks[3][1]
    (line,) = logged(logs, "client.id_taken")
    assert ("shop", "c1") == (line["group"], line["client_id"])
    assert ["c1"] == ids(harness)


@pytest.mark.parametrize("closes", [True, False], ids=["closed", "half-open"])
def test_a_reconnected_client_is_not_reported_as_a_duplicate(harness, closes) -> None:
    old, new = harness.connect(), harness.connect()
    harness.beat("shop", "orders", by=old)
    harness.ticks_ms += 30_000
    codes = [harness.beat("shop", "orders", by=new).code]
    # This was sent before the reconnect but read after it.
    codes.append(harness.beat("shop", "orders", by=old).code)
    if closes:
        old.close()
    for _ in range(5):
        harness.ticks_ms += 30_000
        codes.append(harness.beat("shop", "orders", by=new).code)

    assert [0] * 7 == codes


def test_one_of_two_clients_with_the_same_id_can_leave(harness) -> None:
    """Whether it disconnects or unregisters, the other client remains as the id's only user."""
    for leave in (
        lambda connection: connection.close(),
        lambda connection: harness.ask(
            UnregisterClient(client_id="c1", consumer_group="shop"), by=connection
        ),
    ):
        first, other = harness.connect(), harness.connect()
        for connection in (first, other, first, other):
            harness.ticks_ms += 15_000
            harness.beat("shop", "orders", by=connection)
        leave(other)
        assert ["c1"] == ids(harness)
        harness.ticks_ms += 15_000
        assert 0 == harness.beat("shop", "orders", by=first).code
        first.close()
        assert 1 == ids(harness)


def test_many_clients_with_the_same_id_are_all_warned(harness) -> None:
    clients = [harness.connect() for _ in range(5)]
    codes = []
    for _ in range(2):
        for connection in clients:
            harness.ticks_ms += 6_000
            codes.append(harness.beat("shop", "orders", by=connection).code)

    assert [0] * 5 + [1] * 5 == codes


def test_broadcasting_clients_may_share_an_id(harness) -> None:
    """A shared id is harmless, because each client receives every message."""
    first, other = harness.connect(), harness.connect()
    for connection in (first, other) * 3:
        harness.ticks_ms += 15_000
        answer = harness.beat("shop", "orders", by=connection, model=MessageModel.BROADCASTING)
        assert 0 == answer.code


# --- consumers with different subscriptions ---


def differences(harness: BrokerHarness) -> dict[str, dict[str, list[str]]]:
    answer = harness.ask(GetConsumerConnections(consumer_group="shop"))
    return parse(answer.body).get("subscriptionDifferences", {})


def test_consumers_with_different_subscriptions_are_reported(harness) -> None:
    harness.beat("shop", "orders", "B || A", client_id="c1", by=harness.connect())
    harness.beat("shop", "orders", "C", client_id="c2", by=harness.connect())

    assert {"orders": {"A || B": ["c1"], "C": ["c2"]}} == differences(harness)


def test_tags_may_differ_while_every_consumer_returns_the_others_tags(harness) -> None:
    for tag in "AB":
        subscription = Subscription(topic="orders", expression=tag, tags={tag})
        data = pop_consumer_data("shop", {"orders": subscription}, 1)
        body = encode_heartbeat(HeartbeatData(client_id=tag, consumer_data_set=(data,)))
        harness.ask(Heartbeat(), body, by=harness.connect())
    assert {} == differences(harness)

    harness.beat("shop", "orders", "A", client_id="push", by=harness.connect())
    assert {"orders": {"A": ["A", "push"], "B": ["B"]}} == differences(harness)


def test_a_topic_that_only_some_consumers_subscribe_to_is_reported(harness) -> None:
    harness.beat("shop", "orders", client_id="c1", by=harness.connect())
    harness.beat("shop", "bills", client_id="c2", by=harness.connect())

    assert {
        "orders": {"*": ["c1"], "": ["c2"]},
        "bills": {"*": ["c2"], "": ["c1"]},
    } == differences(harness)


@pytest.mark.parametrize("kind", [ConsumeType.CONSUME_PASSIVELY, ConsumeType.CONSUME_ACTIVELY])
def test_grpc_consumers_may_have_different_topics_but_not_different_tags(harness, kind) -> None:
    def join(client_id: str, topic: str, tag: str) -> None:
        topics = (SubscriptionData(topic=topic, sub_string=tag, tags_set=(tag,)),)
        data = ConsumerData(group_name="shop", consume_type=kind, subscription_data_set=topics)
        body = encode_heartbeat(HeartbeatData(client_id=client_id, consumer_data_set=(data,)))
        harness.ask(Heartbeat(), body, by=harness.connect(), fields={BORN_HOST: "10.0.0.7:4444"})

    join("c1", "orders", "A")
    join("c2", "bills", "A")
    assert {} == differences(harness)

    join("c3", "orders", "B")
    harness.beat("shop", "bills", "A", client_id="push", by=harness.connect())
    assert {"orders": {"A": ["c1"], "B": ["c3"]}} == differences(harness)


def test_equivalent_subscriptions_with_different_spellings_are_equal() -> None:
    pairs = [("TAG", "A||B", "B || A ||A"), ("TAG", "", "*"), ("", "A", "A"), ("TAG", "A", "A||")]
    for kind, first, other in pairs:
        assert normalise_expression(kind, first) == normalise_expression("TAG", other)
    assert normalise_expression("SQL92", "a = 1") != normalise_expression("SQL92", "a = 2")


# --- limits ---

LONG = {
    "client id": HeartbeatData(client_id="c" * 256),
    "producer group": HeartbeatData(
        client_id="c", producer_data_set=(ProducerData(group_name="g" * 256),)
    ),
    "topic": HeartbeatData(
        client_id="c",
        consumer_data_set=(
            ConsumerData(
                group_name="shop", subscription_data_set=(SubscriptionData(topic="t" * 256),)
            ),
        ),
    ),
    "the expression for topic 'orders'": HeartbeatData(
        client_id="c",
        consumer_data_set=(
            ConsumerData(
                group_name="shop",
                subscription_data_set=(SubscriptionData(topic="orders", sub_string="x" * 32_768),),
            ),
        ),
    ),
    "subscribes to 1001 topics": HeartbeatData(
        client_id="c",
        consumer_data_set=(
            ConsumerData(
                group_name="shop",
                subscription_data_set=tuple(SubscriptionData(topic=f"t{n}") for n in range(1_001)),
            ),
        ),
    ),
    "the heartbeat is": HeartbeatData(client_id="c" * 1024 * 1024),
}


@pytest.mark.parametrize("case", LONG)
def test_a_heartbeat_with_an_overlong_field_is_rejected_and_not_stored(harness, case) -> None:
    answer = harness.ask(Heartbeat(), encode_heartbeat(LONG[case]))

    assert 1 == answer.code
    assert case in answer.remark
    assert 300 > len(answer.remark)
    assert [] == [*harness.table.consumer_groups()]
    assert {} == harness.table.producer_groups()


def test_the_total_size_of_subscriptions_is_limited(harness, monkeypatch) -> None:
    monkeypatch.setattr(client_table, "SUBSCRIPTION_BYTES_MAX", 4_000)
    answers = [
        harness.beat(f"g{n}", "orders", client_id="c", by=harness.connect()) for n in range(9)
    ]
    kept = [group.name for group in harness.table.consumer_groups()]

    assert [0, 1] == sorted({answer.code for answer in answers})
    assert "cannot add the subscriptions" in answers[-1].remark
    assert kept == [f"g{n}" for n in range(len(kept))]
    assert 1 < len(kept) < 9
    again = harness.beat("g0", "orders", client_id="c", by=harness.connect())
    assert 0 == again.code, "a known group is still accepted"


def join(harness: BrokerHarness, client_id: str, model: MessageModel, connection=None):
    topics = ["orders"] if model is MessageModel.BROADCASTING else ["orders", "%RETRY%shop"]
    consumer = ConsumerData(
        group_name="shop",
        message_model=model,
        subscription_data_set=tuple(SubscriptionData(topic=topic) for topic in topics),
    )
    connection = connection or harness.connect()
    data = HeartbeatData(client_id=client_id, consumer_data_set=(consumer,))
    harness.ask(Heartbeat(), encode_heartbeat(data), by=connection)
    return connection


@pytest.mark.parametrize("order", [("a", "b"), ("b", "a")])
def test_a_broadcasting_consumer_takes_no_queues_from_clustering_consumers(harness, order) -> None:
    models = {"a": MessageModel.BROADCASTING, "b": MessageModel.CLUSTERING}
    with capture_logs() as logs:
        connections = {name: join(harness, name, models[name]) for name in order}
        for name in order:
            join(harness, name, models[name], connections[name])
    group = harness.table.consumer_group("shop")

    assert ["b"] == ids(harness)
    assert group.consumes("orders")
    assert "%RETRY%shop" in group.subscriptions
    warnings = [entry for entry in logs if entry["event"] == "group.message_models_differ"]
    assert [["a"]] == [entry["broadcasting"] for entry in warnings]

    connections["b"].told.clear()
    join(harness, "a", MessageModel.CLUSTERING, connections["a"])
    assert (["a", "b"], 1) == (ids(harness), len(connections["b"].told))


def test_a_group_broadcasts_once_its_clustering_consumers_have_left(harness) -> None:
    clustering = join(harness, "a", MessageModel.CLUSTERING)
    broadcasting = join(harness, "b", MessageModel.BROADCASTING)
    clustering.close()
    join(harness, "b", MessageModel.BROADCASTING, broadcasting)

    assert ["b"] == ids(harness)
    assert MessageModel.BROADCASTING is harness.table.consumer_group("shop").message_model


@pytest.mark.parametrize(
    ("model", "expected"), [(MessageModel.CLUSTERING, "a"), (MessageModel.BROADCASTING, "b")]
)
def test_a_broadcasters_newer_filter_wins_only_among_broadcasters(harness, model, expected) -> None:
    harness.beat("shop", "orders", "b", version=2, model=MessageModel.BROADCASTING)
    harness.beat("shop", "orders", "a", client_id="a", by=harness.connect(), model=model)

    assert expected == harness.table.consumer_group("shop").subscriptions["orders"].sub_string


def test_a_group_does_not_consume_the_topic_of_its_broadcasting_consumer(harness) -> None:
    connection = join(harness, "b", MessageModel.BROADCASTING)
    harness.beat("shop", "other")
    assert not harness.table.consumer_group("shop").consumes("orders")

    join(harness, "b", MessageModel.CLUSTERING, connection)
    harness.beat("shop", "other")
    assert harness.table.consumer_group("shop").consumes("orders")
