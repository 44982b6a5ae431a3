"""Tests of what a send stores, what it returns and when it is rejected."""

import pytest

from dledger_py.broker.errors import NoLeader
from dledger_py.broker.produce.message_encoding import BATCH_MESSAGES_MAX
from dledger_py.broker.state.locks import LEASE_MS
from dledger_py.ledger.errors import Busy, Indefinite, NotLeader
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.wire.message import (
    MULTI_TAGS,
    BatchItem,
    encode_batch_body,
    parse_offset_message_id,
    tags_code,
)
from dledger_py.remoting.wire.properties import decode as properties_of
from dledger_py.remoting.wire.properties import encode as properties_text
from tests.broker.consume.pull_requests import stored_in_queue
from tests.broker.harness import BrokerHarness, header

V2, BATCH = 310, 320


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    harness.ask(topic("orders"))
    return harness


def topic(name: str, read: int = 4, write: int = 4, **settings) -> CreateTopic:
    return CreateTopic(
        topic=name, read_queue_nums=read, write_queue_nums=write, **({"perm": 6} | settings)
    )


def send(name: str = "orders", queue_id: int = 0, **fields) -> SendMessage:
    defaults = {"producer_group": "pg", "default_topic": "TBW102", "default_topic_queue_nums": 4}
    return SendMessage(topic=name, queue_id=queue_id, **(defaults | fields))


def stored(harness: BrokerHarness, name: str = "orders", queue_id: int = 0) -> list:
    return stored_in_queue(harness, name, queue_id)


@pytest.mark.parametrize("code", [10, V2])
def test_a_send_returns_the_offset_and_message_id(harness, code) -> None:
    text = properties_text({"UNIQ_KEY": "U1", "TAGS": "TagA"})
    request = send(queue_id=2, properties=text, flag=9, born_timestamp=1_600_000_000_000)
    reply = header(SendMessage, harness.ask(request, b"hello", code=code))
    (record,) = stored(harness, queue_id=2)

    assert (2, 0, "U1") == (reply.queue_id, reply.queue_offset, reply.transaction_id)
    assert ("10.0.0.1", 10911, record.physical_offset) == parse_offset_message_id(reply.msg_id)
    assert (b"hello", 9, 0, 2) == (
        record.body,
        record.flag,
        record.queue_offset,
        record.queue_id,
    )
    assert (1_600_000_000_000, harness.now_ms) == (
        record.born_timestamp_ms,
        record.store_timestamp_ms,
    )
    assert {
        "UNIQ_KEY": "U1",
        "TAGS": "TagA",
        "MSG_REGION": "DefaultRegion",
        "TRACE_ON": "true",
        "CLUSTER": "DefaultCluster",
    } == properties_of(record.properties)


def test_the_broker_adds_a_missing_unique_id(harness) -> None:
    reply = header(SendMessage, harness.ask(send(), b"x"))
    (record,) = stored(harness)

    assert reply.transaction_id == properties_of(record.properties)["UNIQ_KEY"] == "0A000001FFFF"


def test_properties_added_by_an_earlier_broker_are_replaced(harness) -> None:
    earlier = {"MSG_REGION": "far", "TRACE_ON": "false", "CLUSTER": "other", "POP_CK": "receipt"}
    text = properties_text({"UNIQ_KEY": "U", "odd": "a"} | earlier) + "more\x01a\x01b"
    harness.ask(send(properties=text), b"x")
    (record,) = stored(harness)

    assert 1 == record.properties.count("MSG_REGION") == record.properties.count("CLUSTER")
    assert "POP_CK" not in record.properties
    assert "a\x01b" == properties_of(record.properties)["more"]
    assert "DefaultRegion" == properties_of(record.properties)["MSG_REGION"]


REFUSED = {
    "topic that may not be sent to": (send("SCHEDULE_TOPIC_XXXX"), b"x", 16, "forbidden"),
    "system topic that does not exist": (send("TRANS_CHECK_MAX_TIME_TOPIC"), b"x", 16, ""),
    "unknown topic, unknown template": (send("new", default_topic="none"), b"x", 17, "new"),
    "unknown topic, template without X": (send("new", default_topic="orders"), b"x", 17, "new"),
    "illegal topic": (send("a.b"), b"x", 29, "a.b"),
    "topic of 128 bytes": (send("t" * 128), b"x", 29, "127"),
    "queue behind the last": (send(queue_id=4), b"x", 29, "invalid queue id 4"),
    "body too large": (send(), bytes(4 * 1024 * 1024 + 1), 13, "4194304"),
    "properties too long": (
        send(properties=properties_text({"k": "v" * 32_760})),
        b"x",
        13,
        "32767",
    ),
    "prepared transaction": (send(sys_flag=4), b"x", 13, "TRAN_MSG"),
    "half message without a producer group": (
        send(properties=properties_text({"TRAN_MSG": "true"})),
        b"x",
        13,
        "PGROUP",
    ),
    "half message with a time that is none": (
        send(
            properties=properties_text(
                {"TRAN_MSG": "true", "PGROUP": "pg", "TIMER_DELAY_MS": "soon"}
            )
        ),
        b"x",
        13,
        "TIMER_DELAY_MS",
    ),
    "batch of half messages by sysFlag": (
        send(batch=True, sys_flag=4),
        encode_batch_body([BatchItem(0, b"b", b"")]),
        13,
        "batch cannot contain transactional",
    ),
    "batch of half messages": (
        send(batch=True),
        encode_batch_body([BatchItem(0, b"b", b"TRAN_MSG\x01true\x02")]),
        13,
        "batch cannot contain transactional",
    ),
    "batch that is not a batch": (send(batch=True), b"rubbish", 13, "batch"),
    "empty batch": (send(batch=True), b"", 13, "no message"),
    "empty body": (send(), b"", 13, "the message body is empty"),
    "batch truncated in a property": (
        send(batch=True),
        encode_batch_body([BatchItem(0, b"b", b"k\x01\xff\x02")]),
        13,
        "batch",
    ),
    "batch with a delay": (
        send(batch=True),
        encode_batch_body([BatchItem(0, b"b", b"DELAY\x013\x02")]),
        13,
        "delayed",
    ),
    "batch to a retry topic": (
        send("%RETRY%shop", batch=True),
        encode_batch_body([BatchItem(0, b"b", b"")]),
        13,
        "retry",
    ),
    "retry topic of an illegal group": (send("%RETRY%" + "g" * 121), b"x", 29, "120"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_rejected_send_stores_nothing(harness, case) -> None:
    request, body, code, remark = REFUSED[case]
    topics, entries = set(harness.machine.topics.names()), harness.ledger.entries
    answer = harness.ask(request, body)

    assert code == answer.code
    assert remark in answer.remark
    assert topics == set(harness.machine.topics.names())
    assert entries == harness.ledger.entries


HARMLESS = ({"DELAY": "0"}, {"DELAY": "-1"}, {"TRAN_MSG": "false"}, {"WAIT": "false"})


@pytest.mark.parametrize("properties", HARMLESS, ids=str)
def test_properties_without_a_delay_or_transaction_store_a_plain_message(
    harness, properties
) -> None:
    assert 0 == harness.ask(send(properties=properties_text(properties)), b"x").code


def test_a_batch_is_stored_with_consecutive_offsets_and_per_message_properties(harness) -> None:
    items = [
        BatchItem(number, b"m%d" % number, b"KEYS\x01k%d\x02TAGS\x01T\x02" % number)
        for number in range(3)
    ]
    harness.ask(send(), b"before")
    answer = harness.ask(
        send(properties=properties_text({"UNIQ_KEY": "whole"})),
        encode_batch_body(items),
        code=BATCH,
    )
    reply = header(SendMessage, answer)
    records = stored(harness)[1:]

    assert (1, "whole") == (reply.queue_offset, reply.transaction_id)
    assert reply.msg_id == ",".join(record.offset_message_id for record in records)
    assert [1, 2, 3] == [record.queue_offset for record in records]
    assert [(i.flag, i.body, i.properties.decode()) for i in items] == [
        (record.flag, record.body, record.properties) for record in records
    ]


def test_a_batch_of_too_many_messages_is_rejected_before_it_stalls_the_event_loop(
    harness,
) -> None:
    item = BatchItem(0, b"", b"")
    many = encode_batch_body([item]) * (BATCH_MESSAGES_MAX + 1)
    fat = encode_batch_body([BatchItem(0, bytes(1000), b"")]) * 4_000

    assert 13 == harness.ask(send(batch=True), many).code
    assert 0 == harness.ask(send(batch=True), fat).code
    assert 4_000 == harness.machine.queues.next_offset("orders", 0)

    grown = BrokerHarness(harness.folder / "grown", max_message_bytes=7 * 1024 * 1024)
    grown.ask(topic("t" * 127))
    fat = encode_batch_body([BatchItem(0, bytes(450), b"")]) * 14_000
    answer = grown.ask(send("t" * 127, batch=True), fat)

    assert (13, 0) == (answer.code, grown.machine.queues.next_offset("t" * 127, 0))


def test_the_broker_chooses_a_writable_queue_for_a_negative_queue_id(harness) -> None:
    harness.ask(topic("wide", read=8, write=2))
    chosen = {header(SendMessage, harness.ask(send("wide", -1), b"x")).queue_id for _ in range(64)}

    assert {0, 1} == chosen
    # A queue that is being drained still exists.
    assert 0 == harness.ask(send("wide", 7), b"x").code
    assert 29 == harness.ask(send("wide", 8), b"x").code


def test_a_topic_without_write_queues_rejects_sends_without_a_queue_id(harness) -> None:
    harness.ask(topic("drained", read=4, write=0))

    assert 16 == harness.ask(send("drained", -1), b"x").code


def test_a_read_only_topic_rejects_sends(harness) -> None:
    harness.ask(topic("orders", perm=4))

    assert 16 == harness.ask(send(), b"x").code


@pytest.mark.parametrize("requested, created_queues", [(4, 4), (100, 8), (0, 1), (-3, 1)])
def test_a_missing_topic_is_created_from_the_template(harness, requested, created_queues) -> None:
    answer = harness.ask(send("new", default_topic_queue_nums=requested), b"x")
    created = harness.machine.topics.get("new")

    assert 0 == answer.code
    assert (created_queues, created_queues, 6) == (
        created.read_queues,
        created.write_queues,
        created.perm,
    )


def test_simultaneous_first_messages_create_the_topic_once_and_share_an_entry(harness) -> None:
    before = harness.ledger.entries
    for number in range(10):
        harness.put(send("new"), b"%d" % number)
    harness.end_iteration()

    assert 2 == harness.ledger.entries - before
    assert [b"%d" % number for number in range(10)] == [r.body for r in stored(harness, "new")]


def test_a_send_to_a_missing_topic_is_rejected_if_auto_creation_is_off(tmp_path) -> None:
    harness = BrokerHarness(tmp_path, auto_create=False)

    assert 17 == harness.ask(send("new"), b"x").code


def test_a_message_in_flight_to_a_deleted_topic_is_rejected(harness) -> None:
    harness.put(send(), b"x")
    harness.put(DeleteTopic(topic="orders"))
    harness.put(send(), b"y")
    harness.end_iteration()
    codes = [answer.code for answer in harness.client.answers[-3:]]

    assert [0, 0, 17] == codes


def test_multi_tag_topics_mark_their_records_and_clients_cannot(harness) -> None:
    harness.ask(topic("multi", topic_filter_type="MULTI_TAG"))
    harness.ask(send("multi"), b"x")
    harness.ask(send(sys_flag=MULTI_TAGS), b"x")

    assert [MULTI_TAGS] == [record.sys_flag for record in stored(harness, "multi")]
    assert [0] == [record.sys_flag for record in stored(harness)]


# --- retries that consumers send as ordinary messages ---


@pytest.mark.parametrize(
    "times, header_max, version, ends_in",
    [
        (1, None, 479, "%RETRY%shop"),
        (16, None, 479, "%RETRY%shop"),
        (17, None, 479, "%DLQ%shop"),
        (3, 2, 479, "%DLQ%shop"),
        (17, 20, 479, "%RETRY%shop"),
        (3, 2, 120, "%RETRY%shop"),  # The value from such an old client is ignored.
    ],
)
def test_a_message_sent_back_too_often_is_a_dead_letter(
    harness, times, header_max, version, ends_in
) -> None:
    request = send("%RETRY%shop", reconsume_times=times, max_reconsume_times=header_max)
    answer = harness.ask(request, b"x", version=version)

    assert 0 == answer.code
    assert [(b"x", times)] == [(r.body, r.reconsume_times) for r in stored(harness, ends_in)]
    assert "shop" in harness.machine.groups


def test_a_message_sent_back_by_an_ordered_group_is_a_dead_letter(harness) -> None:
    harness.ask(send("%RETRY%shop", reconsume_times=1), b"before")
    harness.machine.locks.acquire("shop", "one", [("orders", 0)], harness.now_ms, harness.machine)
    harness.ask(send("%RETRY%shop", reconsume_times=1), b"owned")
    harness.now_ms += LEASE_MS + 1
    harness.ask(send("%RETRY%shop", reconsume_times=1), b"long after")

    assert [b"owned"] == [record.body for record in stored(harness, "%DLQ%shop")]
    assert [b"before", b"long after"] == [record.body for record in stored(harness, "%RETRY%shop")]


# --- outcomes ---


@pytest.mark.parametrize(
    "error, code",
    [(NotLeader(None), 14), (Busy("full"), 14), (Indefinite("lost"), 1)],
    ids=["refused", "busy", "indefinite"],
)
def test_every_send_in_an_entry_shares_the_outcome_of_that_entry(harness, error, code) -> None:
    for _ in range(3):
        harness.put(send(), b"x")
    harness.batch.propose()
    harness.ledger.refuse(error)

    assert [code] * 3 == [answer.code for answer in harness.client.answers[-3:]]
    assert ("may have" in harness.client.answers[-1].remark) == (code == 1)


def test_one_way_sends_are_stored_without_a_response(harness) -> None:
    answered, completed = len(harness.client.answers), harness.client.completed
    harness.ask(send(), b"x", one_way=True)
    harness.ask(send("a.b"), b"x", one_way=True)

    assert [b"x"] == [record.body for record in stored(harness)]
    assert answered == len(harness.client.answers) - 1  # The only new response is for the pull.
    assert completed + 3 == harness.client.completed


def test_a_follower_forwards_sends_without_parsing_them(harness) -> None:
    harness.leadership.leads = False
    harness.ask(send("a.b"), b"x")

    assert ["a.b"] == [frame.fields["topic"] for frame in harness.leadership.relayed]


@pytest.mark.parametrize("host", ["10.1.2.3:4711", "::1:4711"])
def test_a_forwarded_send_names_the_client_it_came_from(harness, host) -> None:
    harness.ask(send(), b"x", fields={"__bornHost": host})
    (record,) = stored(harness)

    assert 4711 == int.from_bytes(record.born_host[-4:], "big")


@pytest.mark.parametrize(
    "host", ["nonsense", "10.1.2.3:-1", "example.org:1", "1.2.3.4:65536", "1.2.3.4:99999999999"]
)
def test_a_malformed_born_host_is_rejected(harness, host) -> None:
    assert 29 == harness.ask(send(), b"x", fields={"__bornHost": host}).code


def test_the_tag_is_indexed_by_its_java_hash_code(harness) -> None:
    harness.ask(send(properties=properties_text({"TAGS": "TagA"})), b"x")
    unit = harness.queues.range("orders", 0, 0, 1).data

    assert tags_code("TagA") == int.from_bytes(unit[12:], "big", signed=True)


def test_the_no_leader_code_makes_every_client_retry() -> None:
    assert 14 == NoLeader().code
