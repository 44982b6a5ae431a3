"""Tests that a broker group stores one message per idempotency key."""

import pytest

from dledger_py.broker.produce import idempotent_sends
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.errors import Indefinite
from dledger_py.ledger.machine import AppliedPoint
from dledger_py.remoting.commands.send import IDEMPOTENCY_WINDOW_MS, SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.codes import RequestCode, ResponseCode
from tests.broker.harness import BrokerHarness
from tests.broker.state.contents import state_digest

ONCE = RequestCode.SEND_ONCE


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    for topic in ("orders", "stock"):
        create(harness, topic)
    return harness


def create(harness, topic):
    harness.ask(CreateTopic(topic=topic, read_queue_nums=4, write_queue_nums=4, perm=6))


def request(key, unique_id, topic="orders", queue_id=0, **properties):
    text = props.encode({"UNIQ_KEY": unique_id, "IDEMPOTENCY_KEY": key} | properties)
    return SendMessage(producer_group="pg", topic=topic, queue_id=queue_id, properties=text)


def send(harness, key, unique_id, *arguments, code=ONCE, **properties):
    message = request(key, unique_id, *arguments, **properties)
    return harness.ask(message, unique_id.encode(), code=code)


def stored_id(harness, *arguments, **options):
    return send(harness, *arguments, **options).fields["transactionId"]


@pytest.mark.parametrize("delay", [{}, {"TIMER_DELAY_SEC": "600"}, {"DELAY": "3"}])
def test_a_repeated_send_gets_the_first_response_and_writes_nothing(harness, delay):
    first = send(harness, "k", "U1", "orders", 2, **delay)
    digest = state_digest(harness.machine)
    harness.now_ms += 5000
    again = send(harness, "k", "U2", "orders", 3, **delay)

    assert (0, 0) == (first.code, again.code)
    assert first.fields == again.fields
    assert ("TIMER_DELAY_SEC" in delay) == ("recallHandle" in again.fields)
    assert digest == state_digest(harness.machine)


def test_a_key_applies_to_one_topic_and_not_to_an_ordinary_send(harness):
    assert "U0" == stored_id(harness, "k", "U0", code=310)
    assert "U1" == stored_id(harness, "k", "U1")
    assert "U2" == stored_id(harness, "k", "U2", "stock")
    assert "U3" == stored_id(harness, "other", "U3")
    assert "U4" == stored_id(harness, "k", "U4", code=310)


def test_a_key_is_remembered_for_exactly_the_window_and_then_frees_its_memory(harness):
    send(harness, "k", "U1")
    harness.now_ms += IDEMPOTENCY_WINDOW_MS - 1
    send(harness, "other", "U0")
    assert "U1" == stored_id(harness, "k", "U2")
    harness.now_ms += 1
    assert "U3" == stored_id(harness, "k", "U3")
    assert "U3" == stored_id(harness, "k", "U4")

    harness.now_ms += IDEMPOTENCY_WINDOW_MS * 3 // 2
    create(harness, "another")
    assert {} == harness.machine.idempotency_keys.copy_buckets()


def test_keys_survive_a_snapshot(harness):
    send(harness, "k", "U1")
    at = AppliedPoint(index=1, term=1, position=1)
    harness.machine.replace_with(restore_snapshot(encode_snapshot(harness.machine, at))[0])

    assert 1 == harness.machine.idempotency_keys.count_at(harness.now_ms)
    assert "U1" == stored_id(harness, "k", "U2")


def test_a_re_created_topic_has_no_keys(harness):
    send(harness, "k", "U1")
    harness.ask(DeleteTopic(topic="orders"))
    create(harness, "orders")

    assert ["U2", "U2"] == [stored_id(harness, "k", name) for name in ("U2", "U3")]


@pytest.mark.parametrize("is_stored", [True, False])
def test_simultaneous_sends_share_the_outcome_of_the_first(harness, is_stored):
    for name in ("U1", "U2", "U3"):
        harness.put(request("k", name), b"x", code=ONCE)
    harness.context.end_iteration()
    if is_stored:
        harness.ledger.complete()
    else:
        harness.ledger.refuse(Indefinite("the leader changed"))

    outcomes = [
        (frame.code, frame.fields.get("transactionId")) for frame in harness.client.answers[-3:]
    ]
    assert [(0, "U1") if is_stored else (ResponseCode.SYSTEM_ERROR, None)] * 3 == outcomes
    assert ("U1" if is_stored else "U4") == stored_id(harness, "k", "U4")
    assert 1 == harness.machine.queues.next_offset("orders", 0)


def test_sends_with_different_keys_share_a_round_and_keep_their_order(harness):
    for name in ("U1", "U2", "U3"):
        harness.put(request(f"key of {name}", name), b"x", code=ONCE)
    harness.put(SendMessage(producer_group="p", topic="orders", queue_id=0), b"without a key")
    harness.context.end_iteration()
    harness.ledger.complete()

    assert [4] == harness.ledger.round_sizes
    assert [*"0123"] == [frame.fields["queueOffset"] for frame in harness.client.answers[-4:]]


def test_a_topic_that_fills_the_table_is_the_only_one_that_is_rejected(harness, monkeypatch):
    monkeypatch.setattr(idempotent_sends, "KEYS_MAX", 8)
    responses = [send(harness, f"k{number}", f"U{number}") for number in range(9)]

    assert [0] * 8 + [ResponseCode.SERVICE_NOT_AVAILABLE] == [frame.code for frame in responses]
    assert "too many idempotency keys" in responses[-1].remark
    assert "U0" == stored_id(harness, "k0", "U9")
    assert "U9" == stored_id(harness, "k0", "U9", "stock")
    harness.now_ms += IDEMPOTENCY_WINDOW_MS // 2
    assert "U8" == stored_id(harness, "k8", "U8")


@pytest.mark.parametrize(
    ("arguments", "properties", "error"),
    [
        (("", "U1"), {}, "IDEMPOTENCY_KEY is missing"),
        (("k", "U" * 129), {}, "longer than 128"),
        (("k", "U1"), {"TRAN_MSG": "true"}, "a transaction cannot"),
        (("k", "U1", "%RETRY%g"), {}, "a retry or a dead letter cannot"),
    ],
)
def test_an_invalid_send_is_rejected(harness, arguments, properties, error):
    response = send(harness, *arguments, **properties)

    assert ResponseCode.MESSAGE_ILLEGAL == response.code
    assert error in response.remark
