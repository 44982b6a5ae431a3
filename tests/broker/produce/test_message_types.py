"""Tests of topic message types and the validation of topic attributes."""

import pytest

from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, CreateTopics, TopicConfig, TopicConfigs
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body
from dledger_py.remoting.wire.properties import encode
from tests.broker.harness import BrokerHarness

MESSAGES = {
    "NORMAL": {"KEYS": "k"},
    "FIFO": {"__SHARDINGKEY": "k"},
    "DELAY": {"DELAY": "3"},
    "TRANSACTION": {"TRAN_MSG": "true", "PGROUP": "pg"},
}
"""The properties of one message of each kind."""

ALSO_DELAY = ({"TIMER_DELAY_SEC": "1"}, {"TIMER_DELAY_MS": "1"}, {"TIMER_DELIVER_MS": "1"})


def create(name: str, attributes: str = "") -> CreateTopic:
    return CreateTopic(
        topic=name, read_queue_nums=4, write_queue_nums=4, perm=6, attributes=attributes
    )


def send(name: str, properties: dict[str, str], *, batch: bool = False) -> SendMessage:
    merged = {"UNIQ_KEY": "U1"} | properties
    return SendMessage(
        producer_group="pg", topic=name, queue_id=0, batch=batch, properties=encode(merged)
    )


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path, checks_types=True, mixed=True)
    for kind in (*MESSAGES, "MIXED", "UNSPECIFIED"):
        assert 0 == harness.ask(create(f"for-{kind}", f"+message.type={kind}")).code
    harness.ask(create("plain"))
    return harness


@pytest.mark.parametrize("code", [10, 310])
@pytest.mark.parametrize("kind", MESSAGES)
@pytest.mark.parametrize("wanted", [*MESSAGES, "MIXED", "UNSPECIFIED"])
def test_a_topic_accepts_only_its_message_type(harness, wanted: str, kind: str, code: int) -> None:
    answer = harness.ask(send(f"for-{wanted}", MESSAGES[kind]), b"x", code=code)

    assert (0 if wanted in (kind, "MIXED") else 13) == answer.code
    if answer.code:
        assert f"expected type is {wanted}, but actual type is {kind}" in answer.remark


@pytest.mark.parametrize("properties", ALSO_DELAY, ids=str)
def test_every_delay_property_makes_a_delay_message(harness, properties: dict[str, str]) -> None:
    assert 0 == harness.ask(send("for-DELAY", properties), b"x", code=310).code
    assert 13 == harness.ask(send("for-NORMAL", properties), b"x", code=310).code


def test_a_topic_without_a_type_accepts_normal_messages(harness) -> None:
    """A topic that is created automatically by a send has no type either."""
    for topic in ("plain", "made-on-use"):
        first = SendMessage(
            producer_group="pg", topic=topic, queue_id=0, default_topic="TBW102", properties=""
        )
        assert 0 == harness.ask(first, b"x").code
        assert 13 == harness.ask(send(topic, MESSAGES["FIFO"]), b"x", code=310).code


def test_the_type_of_each_message_in_a_batch_is_checked(harness) -> None:
    sharded = BatchItem(0, b"x", encode(MESSAGES["FIFO"]).encode())
    plain = BatchItem(0, b"x", b"")

    assert 0 == harness.ask(send("for-FIFO", {}), encode_batch_body([sharded]), code=320).code
    for topic, items in (("for-FIFO", [sharded, plain]), ("for-NORMAL", [plain, sharded])):
        assert 13 == harness.ask(send(topic, {}), encode_batch_body(items), code=320).code
    assert (
        0 == harness.ask(send("for-MIXED", {}), encode_batch_body([plain, sharded]), code=320).code
    )


@pytest.mark.parametrize("kind", ["NORMAL", "FIFO", "DELAY"])
def test_retries_of_any_type_are_accepted(harness, kind: str) -> None:
    assert 0 == harness.ask(send("%RETRY%shop", MESSAGES[kind]), b"x", code=310).code


@pytest.mark.parametrize("kind", MESSAGES)
def test_message_types_are_checked_only_if_enabled_in_the_settings(tmp_path, kind: str) -> None:
    harness = BrokerHarness(tmp_path)
    harness.ask(create("orders", "+message.type=FIFO"))

    assert 0 == harness.ask(send("orders", MESSAGES[kind]), b"x", code=310).code


REFUSED = {
    "+message.type=MIXED": (29, "not enabled"),
    "+message.type=HUGE": (1, "expected one of"),
    "+queue.type=BatchCQ": (3, "whole batches"),
    "+reserve.mode=always": (1, "expected one of"),
    "+quota.bytes.per.second=0": (1, "1 or more"),
    "+lite.topic.expiration=43201": (1, "-1 to 43200"),
    "+colour=red": (1, "unknown"),
}
KEPT = ("+queue.type=SimpleCQ", "+cleanup.policy=DELETE", "+reserve.time=-1", "+message.type=DELAY")
KEPT += ("+cleanup.policy=COMPACTION", "+reserve.time=3600", "+quota.messages.per.second=5")


@pytest.mark.parametrize("attributes", [*REFUSED, *KEPT])
def test_a_message_type_attribute_is_checked(tmp_path, attributes: str) -> None:
    """The same check applies when several topics are created in one request."""
    harness = BrokerHarness(tmp_path)
    code, remark = REFUSED.get(attributes, (0, ""))
    key, _, value = attributes.partition("=")
    several = TopicConfigs(
        topic_config_list=(TopicConfig(topic_name="more", attributes={key: value}),)
    )
    for answer in (
        harness.ask(create("one", attributes)),
        harness.ask(CreateTopics(), encode_body(several)),
    ):
        assert code == answer.code
        assert remark in (answer.remark or "")
    assert (code == 0) == ("one" in harness.machine.topics) == ("more" in harness.machine.topics)
