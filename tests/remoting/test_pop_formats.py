"""Tests for the handles and offsets of popped messages, in the formats that Java uses."""

import pytest

from dledger_py.remoting.commands.json_bodies import decode_body
from dledger_py.remoting.commands.pop import (
    BatchAck,
    BatchAcks,
    ChangeInvisibleTime,
    Handle,
    MalformedHandle,
    Origin,
    Outcome,
    PoppedQueue,
    PopReply,
    ack_bits,
    decode_handle,
    identify_pop,
    message_offsets,
    order_counts,
    parse_popped,
    real_topic,
    start_offsets,
)
from dledger_py.remoting.wire.schema import Malformed, decode, encode

HANDLE = Handle(
    first_offset=100,
    pop_ms=1_700_000_000_000,
    invisible_ms=60_000,
    revive_qid=3,
    origin=Origin.TOPIC,
    broker_name="broker-a",
    queue_id=0,
    offset=103,
)
TEXT = "100 1700000000000 60000 3 0 broker-a 0 103"


def test_handle_has_the_format_that_java_writes() -> None:
    assert TEXT == HANDLE.encode()
    assert HANDLE == decode_handle(TEXT)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "100",
        TEXT.rpartition(" ")[0],
        TEXT.replace("103", "x"),
        TEXT.replace("103", "-3"),
        TEXT.replace("103", "9" * 20),
        TEXT.replace("103", str(2**63)),
        TEXT.replace("103", "१०"),
        TEXT.replace(" 0 broker", " 4 broker"),
    ],
)
def test_malformed_handle_is_rejected(text) -> None:
    with pytest.raises(MalformedHandle):
        decode_handle(text)
    assert identify_pop(text) is None


@pytest.mark.parametrize(
    "outcome, fields",
    [
        (Outcome.FAIL, {"suspend": "false", "retry": "true"}),
        (Outcome.RENEW, {"suspend": "false", "retry": "false"}),
        (Outcome.RELEASE, {"suspend": "true"}),
        (Outcome.UNSTATED, {"suspend": "false"}),
    ],
)
def test_each_outcome_has_its_fields_on_the_wire(outcome, fields) -> None:
    sent = encode(ChangeInvisibleTime.reporting(outcome, HANDLE, 1, group="g", stored_topic="t"))

    assert fields == {name: sent[name] for name in ("suspend", "retry") if name in sent}
    assert outcome is decode(ChangeInvisibleTime, sent).outcome


@pytest.mark.parametrize(
    "fields, outcome",
    [
        ({"failedAttempt": "1"}, Outcome.FAIL),
        ({"suspend": "true", "retry": "true"}, Outcome.RELEASE),
    ],
)
def test_the_outcomes_of_older_clients_and_proxies_are_understood(fields, outcome) -> None:
    request = ChangeInvisibleTime.reporting(
        Outcome.UNSTATED, HANDLE, 1, group="g", stored_topic="t"
    )

    assert outcome is decode(ChangeInvisibleTime, encode(request) | fields).outcome


@pytest.mark.parametrize("more", [" 4096", " -1", " 4096 and more", " "])
def test_fields_that_newer_releases_append_to_a_handle_are_ignored(more) -> None:
    assert HANDLE == decode_handle(TEXT + more)
    assert (HANDLE.first_offset, HANDLE.pop_ms, HANDLE.revive_qid) == identify_pop(TEXT + more)


def test_fields_that_newer_brokers_append_to_the_offsets_of_a_pop_are_ignored() -> None:
    reply = PopReply(
        start_offset_info="0 3 5 new;1 0 7 new",
        msg_offset_info="0 3 5,6 new;1 0 7 new",
        order_count_info="0 qo3%6 2 new;0 3 0 new",
    )

    popped = parse_popped(reply)

    assert [5, 6] == popped[Origin.TOPIC, 3].offsets
    assert [0, 2] == popped[Origin.TOPIC, 3].counts
    assert 7 == popped[Origin.RETRY, 0].first_offset


def test_a_batch_of_acknowledgements_is_read_by_short_and_by_long_names() -> None:
    short = b'{"acks":[{"c":"g","t":"T","r":"0","so":5,"q":1,"rq":2,"pt":9,"it":8,"b":"CQI="}]}'
    long = (
        b'{"acks":[{"consumerGroup":"g","topic":"T","retry":"0","startOffset":5,"queueId":1,'
        b'"reviveQueueId":2,"popTime":9,"invisibleTime":8,"bitSet":"CQI="}]}'
    )

    assert decode_body(BatchAcks, short) == decode_body(BatchAcks, long)
    assert [5, 8, 14] == decode_body(BatchAcks, long).acks[0].offsets()


def test_largest_java_number_is_accepted() -> None:
    assert 2**63 - 1 == decode_handle(TEXT.replace("103", str(2**63 - 1))).offset


def test_handle_identifies_the_topic_that_stores_its_message() -> None:
    topics = [real_topic("shop", "orders", origin) for origin in Origin]

    assert ["orders", "%RETRY%shop_orders", "%RETRY%shop+orders"] == topics
    assert "orders" == HANDLE.real_topic("shop", "orders")


def test_offsets_are_listed_by_queue() -> None:
    queues = [
        PoppedQueue(
            origin=Origin.TOPIC, queue_id=3, first_offset=100, offsets=[100, 101, 103], counts=[]
        ),
        PoppedQueue(origin=Origin.RETRY, queue_id=0, first_offset=7, offsets=[7]),
    ]

    assert "0 3 100;1 0 7" == start_offsets(queues)
    assert "0 3 100,101,103;1 0 7" == message_offsets(queues)


def test_order_counts_are_listed_per_offset_with_the_minimum_per_queue() -> None:
    queue = PoppedQueue(
        origin=Origin.TOPIC, queue_id=3, first_offset=5, offsets=[5, 6, 8], counts=[1, 0, 2]
    )
    text = order_counts([queue])
    reply = PopReply(
        start_offset_info=start_offsets([queue]),
        msg_offset_info=message_offsets([queue]),
        order_count_info=text,
    )

    assert "0 qo3%5 1;0 qo3%8 2;0 3 0" == text
    assert {(Origin.TOPIC, 3): queue} == parse_popped(reply)
    assert {} == parse_popped(PopReply())


@pytest.mark.parametrize(
    "fields",
    [
        {"msg_offset_info": "0 3 1"},
        {"msg_offset_info": "0 3 x", "start_offset_info": "0 3 1"},
        {"msg_offset_info": "0 3", "start_offset_info": "0 3 1"},
        {"msg_offset_info": "8 3 1", "start_offset_info": "8 3 1"},
    ],
)
def test_malformed_offsets_are_rejected(fields) -> None:
    with pytest.raises(Malformed):
        parse_popped(PopReply(**fields))


def test_bit_order_matches_java() -> None:
    assert "CQI=" == ack_bits(100, [109, 100, 103])
    assert "" == ack_bits(100, [])


def test_bits_far_beyond_the_first_offset_round_trip() -> None:
    offsets = [100, 107, 108, 4_195, 8_291]
    row = BatchAck(
        group="shop",
        topic="orders",
        origin="0",
        first_offset=100,
        queue_id=0,
        pop_ms=1,
        bits=ack_bits(100, offsets),
    )

    assert offsets == row.offsets()
