"""Tests that any accepted message survives delays, transactions, retries and dead-lettering."""

import pytest

from dledger_py.broker.delay.delayed_records import PACKED_SIZE_PROPERTY
from dledger_py.broker.record_copies import fit_properties
from dledger_py.broker.state.timer_wheel import LEVELS_MS
from dledger_py.client.produce.message_properties import render_properties
from dledger_py.remoting.commands.groups import CreateGroup
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topics import CreateTopic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import BatchItem, Record, decode_records, encode_batch_body
from tests.broker.delay.delay_harness import advance_clock
from tests.broker.harness import header
from tests.broker.pop.pop_harness import PopHarness, pop
from tests.broker.transaction.transaction_requests import stored, verdict

LIMIT = props.PROPERTIES_SIZE_MAX
NAMES = {"short": ("orders", "shop"), "longest": ("t" * 127, "g" * 120)}
HALF = {"TRAN_MSG": "true", "PGROUP": "payers"}
KINDS = {
    "plain": {},
    "level": {"DELAY": "1"},
    "timer": {"TIMER_DELAY_MS": "900"},
    "transaction": HALF,
    "delayed transaction": HALF | {"TIMER_DELAY_MS": "900"},
    "batch": {},
}


class LargeMessageHarness:
    """A topic, a group with one retry, and the largest message that the broker accepts."""

    def __init__(self, folder, names: str) -> None:
        self.harness = harness = PopHarness(folder)
        self.topic, self.group = NAMES[names]
        self.retries, self.dead_letters = f"%RETRY%{self.group}", f"%DLQ%{self.group}"
        harness.ask(CreateTopic(topic=self.topic, read_queue_nums=1, write_queue_nums=1, perm=6))
        settings = f'{{"groupName":"{self.group}","retryMaxTimes":1,"retryQueueNums":1}}'
        assert 0 == harness.ask(CreateGroup(), settings.encode()).code
        self.own: dict[str, str] = {}

    def send(self, topic: str, text: str, body: bytes = b"body", **fields):
        request = SendMessage(
            topic=topic, queue_id=0, producer_group="payers", properties=text, **fields
        )
        return self.harness.ask(request, body)

    def send_largest(self, kind: str) -> Record:
        for size in range(LIMIT, 0, -1):
            self.own = {"UNIQ_KEY": "U1", "TAGS": "paid", "large": "x" * size}
            # Omit the last separator, as Java does.
            text = props.encode(self.own | KINDS[kind])[:-1]
            if len(text) > LIMIT:
                continue
            if kind == "batch":
                body = encode_batch_body([BatchItem(0, b"body", text.encode())])
                answer = self.send(self.topic, "", body, batch=True)
            else:
                answer = self.send(self.topic, text)
            if answer.code == 0:
                break
        if "transaction" in kind:
            assert 0 == self.harness.ask(verdict(header(SendMessage, answer))).code
        advance_clock(self.harness, 1000)
        return self.only(self.topic)

    def only(self, topic: str) -> Record:
        (record,) = stored(self.harness, topic, 0)
        self.check(record)
        return record

    def check(self, record: Record) -> None:
        assert b"body" == record.body
        assert self.own.items() <= props.decode(record.properties).items()

    def send_back(self, record: Record, level: int = 0) -> None:
        request = SendBack(offset=record.physical_offset, delay_level=level, group=self.group)
        answer = self.harness.ask(request)
        assert (0, None) == (answer.code, answer.remark)

    def retry_after_its_pause(self) -> Record:
        advance_clock(self.harness, LEVELS_MS[2] - 1)
        assert [] == stored(self.harness, self.retries, 0)
        advance_clock(self.harness, 1)
        return self.only(self.retries)

    def pop(self) -> Record:
        answer = self.harness.ask(pop(consumer_group=self.group, topic=self.topic))
        (record,) = decode_records(answer.body)
        self.check(record)
        return record


@pytest.fixture(params=NAMES)
def shop(request, tmp_path) -> LargeMessageHarness:
    return LargeMessageHarness(tmp_path, request.param)


@pytest.mark.parametrize("kind", KINDS)
def test_the_largest_properties_survive_a_retry_and_become_a_dead_letter(shop, kind) -> None:
    shop.send_back(shop.send_largest(kind))
    retry = shop.retry_after_its_pause()
    shop.send_back(retry)
    dead_letter = shop.only(shop.dead_letters)

    assert (1, 2) == (retry.reconsume_times, dead_letter.reconsume_times)
    if shop.topic == "orders" and kind != "batch":
        assert "orders" == retry.property("RETRY_TOPIC") == dead_letter.property("RETRY_TOPIC")


@pytest.mark.parametrize("kind", ["plain", "delayed transaction", "batch"])
def test_the_largest_properties_survive_pops_and_become_a_dead_letter(shop, kind) -> None:
    shop.send_largest(kind)
    for attempt in range(2):
        assert attempt == shop.pop().reconsume_times
        shop.harness.advance(60_000)
    dead_letter = shop.only(shop.dead_letters)

    if shop.topic == "orders" and kind != "batch":
        assert "orders" == dead_letter.property("RETRY_TOPIC")


@pytest.mark.parametrize("kind", ["plain", "batch"])
@pytest.mark.parametrize("retries", [1, 2], ids=["retry", "dead letter"])
def test_a_consumer_can_send_the_largest_message_back_itself(shop, kind, retries) -> None:
    """Java consumers do this when they consume in order, or when a send-back has failed."""
    record = shop.send_largest(kind)
    added = {"RETRY_TOPIC": shop.topic, "ORIGIN_MESSAGE_ID": record.offset_message_id}
    added |= {"MIN_OFFSET": "0", "MAX_OFFSET": "1", "CONSUME_START_TIME": "1" * 13, "DELAY": "3"}
    text = props.encode(props.decode(record.properties) | added)

    assert 0 == shop.send(shop.retries, text, reconsume_times=retries).code
    if retries == 1:
        shop.retry_after_its_pause()
    else:
        shop.only(shop.dead_letters)


def test_the_largest_dead_letter_can_be_sent_to_its_topic_again(tmp_path) -> None:
    shop = LargeMessageHarness(tmp_path, "short")
    shop.send_back(shop.send_largest("plain"), level=-1)
    dead_letter = props.decode(shop.only(shop.dead_letters).properties)
    kept = {key: dead_letter[key] for key in ("large", "RETRY_TOPIC")}

    assert 0 == shop.send("orders", render_properties("N" * 64, "paid", (), None, kept)).code
    assert dead_letter["large"] == stored(shop.harness, "orders", 0)[1].property("large")


def test_a_body_that_exceeds_a_lowered_size_limit_can_be_sent_back(tmp_path) -> None:
    shop = LargeMessageHarness(tmp_path, "short")
    body = bytes(shop.harness.context.config.max_message_bytes + 1)

    assert 13 == shop.send("orders", "", body).code
    assert 0 == shop.send(shop.retries, "", body, reconsume_times=2).code
    assert [body] == [record.body for record in stored(shop.harness, shop.dead_letters, 0)]


def test_a_producer_cannot_pass_its_body_off_as_properties(tmp_path) -> None:
    shop = LargeMessageHarness(tmp_path, "short")
    shop.send("orders", props.encode({PACKED_SIZE_PROPERTY: "2", "DELAY": "1"}))
    advance_clock(shop.harness, 1000)

    shop.only("orders")


def test_the_least_useful_bookkeeping_properties_are_dropped_first() -> None:
    kept = {"large": "x" * (LIMIT - 30), "RETRY_TOPIC": "orders"}
    properties = {"TRACE_ON": "true", **kept, "ORIGIN_MESSAGE_ID": "0" * 32}

    assert props.encode(kept).encode() == fit_properties(properties)
    assert None is fit_properties(properties, required={"ORIGIN_MESSAGE_ID"})
