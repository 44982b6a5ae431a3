"""Tests that a retry is stored once and gets the same response as the original.

The sends come from our client. `test_reused_messages` covers the clients that reuse ids.
"""

from functools import partial
from itertools import groupby, product
from typing import Any

import pytest
from attrs import evolve

from dledger_py.broker.delay.requested_delays import decode_handle
from dledger_py.broker.produce import duplicate_lookup
from dledger_py.broker.produce.deduplication_cache import DeduplicationCache
from dledger_py.broker.produce.duplicate_lookup import DuplicateLookup
from dledger_py.ledger.errors import Busy, Indefinite, NotLeader
from dledger_py.remoting.commands.send import RecallMessage, SendMessage
from dledger_py.remoting.commands.send_back import SendBack
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from dledger_py.remoting.commands.transactions import COMMIT, ROLLBACK
from dledger_py.remoting.wire.message import BatchItem, Record, encode_batch_body
from dledger_py.remoting.wire.properties import encode as properties_text
from tests.broker.consume.pull_requests import stored_in_queue
from tests.broker.harness import BrokerHarness, header
from tests.broker.transaction.transaction_requests import half_send, position_of, verdict

V2, BATCH = 310, 320
IDENTITY = 7
ONE = {"UNIQ_KEY": "0A0B0C0D0001", "TAGS": "a", "WAIT": "true"}


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    return opened(BrokerHarness(tmp_path, deduplication_messages=1000))


def opened(harness: BrokerHarness) -> BrokerHarness:
    harness.put = partial(harness.put, language="PYTHON")
    for name in ("orders", "stock"):
        harness.ask(CreateTopic(topic=name, read_queue_nums=4, write_queue_nums=4, perm=6))
    return harness


def send(topic: str = "orders", queue_id: int = 0, **properties: str) -> SendMessage:
    return SendMessage(
        producer_group="pg",
        topic=topic,
        queue_id=queue_id,
        default_topic="TBW102",
        default_topic_queue_nums=4,
        born_timestamp=1_600_000_000_000,
        properties=properties_text(ONE | properties),
    )


def batch(*items: tuple[str, bytes], queue_id: int = 0) -> tuple[SendMessage, bytes]:
    """Build a batch as Java clients do, with a separate id for the batch itself."""
    body = encode_batch_body(
        BatchItem(0, body, properties_text({"UNIQ_KEY": key} if key else {}).encode())
        for key, body in items
    )
    properties = properties_text({"UNIQ_KEY": "0A0B0C0D9999"})
    return (
        SendMessage(
            producer_group="pg",
            topic="orders",
            queue_id=queue_id,
            default_topic="TBW102",
            batch=True,
            properties=properties,
        ),
        body,
    )


def send_header(
    harness: BrokerHarness, request: SendMessage, body: bytes = b"body", **how: Any
) -> Any:
    how.setdefault("code", BATCH if request.batch else V2)
    return header(SendMessage, harness.ask(request, body, **how))


def stored(harness: BrokerHarness, topic: str = "orders") -> list[Record]:
    return [record for queue_id in range(4) for record in stored_in_queue(harness, topic, queue_id)]


def counted(harness: BrokerHarness) -> tuple[int, int, int]:
    rates = harness.rates
    return rates.put.total, rates.put_duplicates.total, rates.put_refused.total


@pytest.mark.parametrize("code", [10, V2])
def test_a_duplicate_gets_the_same_response_as_the_original(harness, code) -> None:
    first = send_header(harness, send(), code=code)
    harness.now_ms += 3000
    for queue_id in (0, 3):  # A client may retry on another queue.
        assert first == send_header(harness, send(queue_id=queue_id), code=code)

    assert 1 == len(stored(harness))
    assert (1, 2, 0) == counted(harness)


def test_a_duplicate_may_have_its_properties_in_another_order(harness) -> None:
    first = send_header(harness, send())
    again = send()
    again.properties = properties_text(dict(reversed(ONE.items())))
    assert first == send_header(harness, again)
    assert 1 == len(stored(harness))


def test_the_response_to_a_duplicate_names_the_member_that_stored_the_original(harness) -> None:
    first = send_header(harness, send())
    harness.context.store_host = bytes((10, 0, 0, 2)) + harness.context.store_host[4:]
    other = send_header(harness, send(UNIQ_KEY="0A0B0C0D0002"), code=10)
    assert first.msg_id == send_header(harness, send()).msg_id
    assert ("0A000001", "0A000002") == (first.msg_id[:8], other.msg_id[:8])


DIFFERENT = {
    "another topic": (send("stock"), b"body"),
    "another body": (send(), b"BODY"),
    "a longer body": (send(), b"body "),
    "another id": (send(UNIQ_KEY="0A0B0C0D0002"), b"body"),
    "another tag": (send(TAGS="b"), b"body"),
    "another property": (send(more="x"), b"body"),
    "another flag": (evolve(send(), flag=1), b"body"),
    "tried more often": (evolve(send(), reconsume_times=1), b"body"),
    "delayed": (send(DELAY="1"), b"body"),
    "half": (half_send("orders", 0, **ONE), b"body"),
}


@pytest.mark.parametrize(("request_", "body"), DIFFERENT.values(), ids=DIFFERENT)
@pytest.mark.parametrize("pending", [False, True], ids=["stored", "pending"])
def test_a_message_that_differs_is_not_a_duplicate(harness, request_, body, pending) -> None:
    harness.put(send(), b"body", code=V2)
    if not pending:
        harness.end_iteration()
    harness.put(request_, body, code=V2)
    harness.end_iteration()
    harness.end_iteration()
    assert (2, 0, 0) == counted(harness)


NEVER = {
    "no id": lambda: send(UNIQ_KEY=""),
    "one that was consumed and is sent on": lambda: send(MSG_REGION="DefaultRegion"),
    "retry topic": lambda: send("%RETRY%shop"),
    "dead letters": lambda: send("%DLQ%shop"),
}


@pytest.mark.parametrize("request_", NEVER.values(), ids=NEVER)
def test_retries_and_messages_without_a_unique_id_are_never_duplicates(harness, request_) -> None:
    harness.beat("shop", "orders")
    harness.ask(CreateTopic(topic="%DLQ%shop", read_queue_nums=1, write_queue_nums=1, perm=6))
    for _ in range(2):
        send_header(harness, request_())
    for _ in range(2):
        harness.put(request_(), b"body", code=V2)
    harness.end_iteration()
    assert (4, 0, 0) == counted(harness)


def test_a_retry_does_not_hide_the_original_from_duplicates(harness) -> None:
    harness.beat("shop", "orders")
    first = send_header(harness, send())
    back = SendBack(offset=position_of(first), group="shop", delay_level=0, max_reconsume_times=16)
    for _ in range(2):
        assert 0 == harness.ask(back).code
    assert first == send_header(harness, send())
    assert 2 == harness.machine.queues.next_offset("SCHEDULE_TOPIC_XXXX", 2)


def test_a_duplicate_is_detected_until_the_original_is_too_old(harness) -> None:
    first = send_header(harness, send())
    harness.deduplication_cache.read_entry()
    place = harness.deduplication_cache.find(next(iter(harness.deduplication_cache._tables[0])))
    assert place is not None
    harness.deduplication_cache.oldest_position = place[0]
    assert first == send_header(harness, send())
    harness.deduplication_cache.oldest_position = place[0] + 1
    deferred = send_header(harness, send())
    assert (0, 1) == (first.queue_offset, deferred.queue_offset)
    assert deferred == send_header(harness, send())


def test_a_wall_clock_change_does_not_age_originals(harness) -> None:
    first = send_header(harness, send())
    harness.now_ms += 3_600_000
    assert first == send_header(harness, send())


def test_a_duplicate_is_detected_among_the_configured_number_of_messages(tmp_path) -> None:
    harness = opened(BrokerHarness(tmp_path, deduplication_messages=5))
    first = send_header(harness, send())
    for number in range(5):
        send_header(harness, send(UNIQ_KEY=f"{number:012}"))
    assert first == send_header(harness, send())
    for number in range(10):
        send_header(harness, send(UNIQ_KEY=f"F{number:011}"))
    assert first != send_header(harness, send())


def test_deduplication_can_be_switched_off(tmp_path) -> None:
    harness = opened(BrokerHarness(tmp_path, deduplication_messages=0))
    assert [0, 1] == [send_header(harness, send()).queue_offset for _ in range(2)]


def test_duplicates_of_one_way_sends_are_detected(harness) -> None:
    for _ in range(2):
        assert harness.ask(send(), b"body", code=V2, one_way=True) is None
    first = send_header(harness, send())
    assert 0 == first.queue_offset
    assert (1, 2, 0) == counted(harness)


def test_a_follower_forwards_duplicates(harness) -> None:
    send_header(harness, send())
    harness.leadership.leads = False
    harness.put(send(), b"body", code=V2)
    assert 1 == len(harness.leadership.relayed)


def test_a_nearly_full_disk_rejects_duplicates_too(harness) -> None:
    send_header(harness, send())
    harness.free_bytes = 1
    harness.disk.check()
    assert 0 != harness.ask(send(), b"body", code=V2).code


# --- pending --------------------------------------------------------------------------------------


def answers(harness: BrokerHarness, count: int) -> list[Any]:
    return [header(SendMessage, answer) for answer in harness.client.answers[-count:]]


@pytest.mark.parametrize("proposed", [False, True], ids=["gathered", "proposed"])
def test_a_duplicate_of_a_pending_message_waits_for_the_same_response(harness, proposed) -> None:
    harness.put(send(queue_id=2), b"body", code=V2)
    if proposed:
        harness.batch.propose()
    others = harness.connect()
    harness.put(send(queue_id=1), b"body", code=V2)
    harness.put(send(queue_id=0), b"body", code=V2, by=others)
    assert [] == others.answers
    harness.end_iteration()

    first, second = answers(harness, 2)
    assert first == second == header(SendMessage, others.answers[0])
    assert 2 == first.queue_id
    assert (1, 2, 0) == counted(harness)
    assert 1 == len(stored(harness))


@pytest.mark.parametrize("error", [NotLeader(None), Busy("full"), Indefinite("lost")])
def test_duplicate_fails_when_the_original_fails_and_can_be_resent(harness, error) -> None:
    for _ in range(2):
        harness.put(send(), b"body", code=V2)
    harness.batch.propose()
    harness.ledger.refuse(error)
    first, second = harness.client.answers[-2:]

    assert 0 != first.code
    assert (first.code, first.remark) == (second.code, second.remark)
    assert {} == harness.batch.pending
    assert 0 == send_header(harness, send()).queue_offset
    assert (1, 0, 2) == counted(harness)


def test_a_duplicate_is_rejected_like_its_pending_original(harness) -> None:
    harness.put(DeleteTopic(topic="orders"))
    for _ in range(2):
        harness.put(send(), b"body", code=V2)
    harness.end_iteration()
    assert [17, 17] == [answer.code for answer in harness.client.answers[-2:]]
    assert (0, 0, 2) == counted(harness)


@pytest.mark.parametrize("stage", ["gathered", "proposed", "stored", "cold"])
@pytest.mark.parametrize("changed", ["body", "tag"])
@pytest.mark.parametrize("contents", ["aba", "aabbaa", "abab", "abcb"])
@pytest.mark.parametrize("sends_per_round", [2, 6])
def test_only_the_newest_content_of_an_id_is_a_duplicate(
    harness, contents, changed, stage, sends_per_round
) -> None:
    clients = [harness.connect() for _ in contents]
    harness.ledger.cached = stage != "cold"
    for count, (content, client) in enumerate(zip(contents, clients, strict=True), 1):
        tag, body = (content, "-") if changed == "tag" else ("-", content)
        harness.put(send(TAGS=tag), body.encode(), code=V2, by=client)
        if stage == "proposed":
            harness.batch.propose()
        if stage == "stored" or count % sends_per_round == 0:
            harness.end_iteration()
    harness.cold_reads.run()
    harness.end_iteration()
    harness.ledger.cached = True

    by_offset = {
        record.queue_offset: record.property("TAGS") if changed == "tag" else record.body.decode()
        for record in stored(harness)
    }
    offsets = [header(SendMessage, *client.answers).queue_offset for client in clients]
    assert [content for content, _ in groupby(contents)] == list(by_offset.values())
    assert (list(contents), sorted(offsets)) == ([by_offset[at] for at in offsets], offsets)
    assert ({}, {}) == (harness.batch.pending, harness.batch._duplicates)


def test_completed_sends_are_no_longer_pending(harness) -> None:
    for number in range(3):
        harness.put(send(UNIQ_KEY=f"{number:012}"), b"body", code=V2)
        harness.put(send(UNIQ_KEY=f"{number:012}"), b"body", code=V2)
    assert 3 == len(harness.batch.pending)
    harness.end_iteration()
    assert ({}, {}) == (harness.batch.pending, harness.batch._duplicates)


# --- the log --------------------------------------------------------------------------------------


def test_an_original_outside_the_page_cache_is_found(harness) -> None:
    first = send_header(harness, send())
    harness.ledger.cached = False
    assert first == send_header(harness, send())
    assert (1, 1, 0) == counted(harness)


def test_a_reused_id_is_not_overtaken_during_a_disk_read(harness) -> None:
    send_header(harness, send(), b"1")
    harness.ledger.cached = False
    harness.put(send(), b"2", code=V2)
    harness.put(send(UNIQ_KEY="0A02"), b"3", code=V2)
    harness.cold_reads.run()
    harness.end_iteration()
    harness.ledger.cached = True
    assert [b"1", b"2", b"3"] == [record.body for record in stored(harness)]


def test_duplicates_of_trimmed_messages_are_stored(harness, monkeypatch) -> None:
    send_header(harness, send())

    def gone(*_arguments: object, **_more: object) -> bytearray:
        raise LookupError

    monkeypatch.setattr(type(harness.ledger), "read_bytes", gone)
    assert 1 == send_header(harness, send()).queue_offset


def test_a_recreated_topic_does_not_match_duplicates_from_the_deleted_one(harness) -> None:
    send_header(harness, send())
    harness.ask(DeleteTopic(topic="orders"))
    opened(harness)
    send_header(harness, send("stock"))
    assert 1 == send_header(harness, send()).queue_offset
    assert (3, 0, 0) == counted(harness)


def test_a_message_whose_identity_collides_is_stored(harness, monkeypatch) -> None:
    send_header(harness, send("stock"))
    harness.deduplication_cache.read_entry()
    place = harness.deduplication_cache.find(*harness.deduplication_cache._tables[0])
    monkeypatch.setattr(DeduplicationCache, "find", lambda self, identity: place)
    assert 0 == send_header(harness, send()).queue_offset
    monkeypatch.setattr(
        duplicate_lookup, "identified_records", lambda payload, containing: [(IDENTITY, 40)]
    )
    monkeypatch.setattr(DuplicateLookup, "identity_of", lambda self, *_message: IDENTITY)
    assert 1 == send_header(harness, send()).queue_offset
    assert (3, 0, 0) == counted(harness)


# --- delayed and half messages --------------------------------------------------------------------


def test_a_duplicate_of_a_timed_message_gets_the_same_recall_handle(harness) -> None:
    first = send_header(harness, send(queue_id=3, TIMER_DELAY_SEC="60"))
    harness.now_ms += 2000
    again = send_header(harness, send(queue_id=1, TIMER_DELAY_SEC="60"))
    assert first == again
    assert (3, harness.now_ms + 58_000) == (
        again.queue_id,
        decode_handle(again.recall_handle).deliver_ms,
    )
    assert (1, 1, 0) == counted(harness)


def test_a_recalled_message_may_be_sent_again(harness) -> None:
    timed = send(TIMER_DELAY_SEC="60")
    first = send_header(harness, timed)
    harness.ask(RecallMessage(topic="orders", recall_handle=first.recall_handle))
    harness.now_ms += 2000
    again = send_header(harness, timed)
    due_ms = [decode_handle(reply.recall_handle).deliver_ms for reply in (first, again)]
    assert [harness.now_ms + 58_000, harness.now_ms + 60_000] == due_ms
    assert again == send_header(harness, timed)
    assert (2, 1, 0) == counted(harness)


def test_a_duplicate_of_a_delivered_timed_message_is_detected(harness) -> None:
    timed = send(TIMER_DELIVER_MS=str(harness.now_ms + 1000))
    first = send_header(harness, timed)
    harness.now_ms += 3000
    assert first == send_header(harness, timed)
    assert (1, 1, 0) == counted(harness)


def test_a_duplicate_of_a_delayed_message_is_detected(harness) -> None:
    for level in ("3", "99"):  # A level above the maximum uses the last level.
        delayed = send(queue_id=2, DELAY=level, UNIQ_KEY=f"0A0B{level}")
        first = send_header(harness, delayed)
        harness.now_ms += 3000
        assert first == send_header(harness, delayed)
        assert 2 == first.queue_id
    assert (2, 2, 0) == counted(harness)


def test_a_half_message_that_our_client_retries_is_the_same_transaction(harness) -> None:
    half = half_send("orders", 1)
    first = send_header(harness, half)
    harness.now_ms += 3000
    again = send_header(harness, half_send("orders", 2))
    assert first == again
    assert ("U1", 1, 1) == (again.transaction_id, again.queue_id, len(harness.machine.transactions))

    assert 0 == harness.ask(verdict(again, COMMIT)).code
    assert [1] == [record.queue_id for record in stored(harness)]


@pytest.mark.parametrize("arrival", ["before the resend", "after the resend", "last"])
@pytest.mark.parametrize("verdicts", list(product([COMMIT, ROLLBACK], repeat=2)))
def test_each_transaction_of_a_reused_message_has_its_own_verdict(
    harness, verdicts, arrival
) -> None:
    first_verdict = verdict(send_header(harness, half_send(), language="JAVA"), verdicts[0])
    if arrival == "before the resend":
        harness.put(first_verdict, one_way=True)
    second = send_header(harness, half_send(), language="JAVA")
    if arrival == "after the resend":
        harness.ask(first_verdict, one_way=True)
    harness.ask(verdict(second, verdicts[1]), one_way=True)
    if arrival == "last":
        harness.ask(first_verdict, one_way=True)
    assert (verdicts.count(COMMIT), 0) == (len(stored(harness)), len(harness.machine.transactions))


@pytest.mark.parametrize("second_verdict", [COMMIT, ROLLBACK])
def test_a_check_recovers_a_lost_commit_of_a_reused_message(harness, second_verdict) -> None:
    first, second = (send_header(harness, half_send(), language="JAVA") for _ in range(2))
    harness.ask(verdict(second, second_verdict))
    harness.ask(verdict(first, from_transaction_check=True))
    assert 1 + (second_verdict == COMMIT) == len(stored(harness))


def test_a_half_message_resent_after_its_verdict_is_a_new_transaction(harness) -> None:
    first = send_header(harness, half_send("orders", 1))
    harness.ask(verdict(first, COMMIT))
    second = send_header(harness, half_send("orders", 1))
    assert first.msg_id != second.msg_id
    assert 1 == len(harness.machine.transactions)


def test_duplicates_of_a_half_message_in_flight_count_once(harness) -> None:
    for _ in range(2):
        harness.put(half_send("orders", 1), b"body", code=V2)
    harness.end_iteration()
    first, second = answers(harness, 2)
    assert first == second
    assert (1, 0) == (len(harness.machine.transactions), harness.halves._unstored_count)


# --- batches --------------------------------------------------------------------------------------

THREE = (("0A01", b"one"), ("0A02", b"two"), ("0A03", b"three"))


@pytest.mark.parametrize("pending", [False, True], ids=["stored", "pending"])
def test_a_duplicate_batch_gets_the_same_response_as_the_original(harness, pending) -> None:
    send_header(harness, send())
    harness.put(*batch(*THREE), code=BATCH)
    if not pending:
        harness.end_iteration()
    harness.put(*batch(*THREE, queue_id=2), code=BATCH)
    harness.end_iteration()
    first, second = answers(harness, 2)

    assert first == second
    assert (0, 1, 3) == (first.queue_id, first.queue_offset, len(first.msg_id.split(",")))
    assert (4, 3, 0) == counted(harness)


OTHER_BATCHES = {
    "one more": (*THREE, ("0A04", b"four")),
    "another order": (THREE[0], THREE[2], THREE[1]),
    "another body": (*THREE[:2], ("0A03", b"drei")),
    "another first": (("0A00", b"one"), *THREE[1:]),
}


@pytest.mark.parametrize("items", OTHER_BATCHES.values(), ids=OTHER_BATCHES)
@pytest.mark.parametrize("pending", [False, True], ids=["stored", "pending"])
def test_a_batch_that_differs_is_stored(harness, items, pending) -> None:
    harness.put(*batch(*THREE), code=BATCH)
    if not pending:
        harness.end_iteration()
    harness.put(*batch(*items), code=BATCH)
    harness.end_iteration()
    assert (3 + len(items), 0, 0) == counted(harness)


@pytest.mark.parametrize("pending", [False, True], ids=["stored", "pending"])
def test_a_batch_is_stored_again_after_one_of_its_messages_changed(harness, pending) -> None:
    send_header(harness, *batch(*THREE))
    harness.put(send(UNIQ_KEY="0A02"), b"changed", code=V2)
    if not pending:
        harness.end_iteration()
    send_header(harness, *batch(*THREE))
    assert (7, 0, 0) == counted(harness)


def test_a_batch_that_repeats_an_id_is_deduplicated(harness) -> None:
    request = batch(*THREE, ("0A01", b"four"))
    assert send_header(harness, *request) == send_header(harness, *request)


def test_a_prefix_of_a_stored_batch_is_a_duplicate(harness) -> None:
    first = send_header(harness, *batch(*THREE))
    again = send_header(harness, *batch(*THREE[:2]))
    assert first.msg_id.split(",")[:2] == again.msg_id.split(",")
    assert (3, 2, 0) == counted(harness)


def test_adjacent_messages_in_different_queues_do_not_match_a_batch(harness) -> None:
    for key, body in THREE:
        harness.put(*batch((key, body), queue_id=int(key[-1]) % 2), code=BATCH)
    harness.end_iteration()
    send_header(harness, *batch(*THREE))
    assert (6, 0, 0) == counted(harness)


def test_messages_from_a_stored_batch_are_detected_individually(harness) -> None:
    first = send_header(harness, *batch(*THREE))
    assert harness.deduplication_cache._unread_entry.identities, (
        "the entry's identities were known without reading it"
    )
    again = send()
    again.properties = properties_text({"UNIQ_KEY": "0A02"})
    reply = send_header(harness, again, b"two")
    assert (1, first.msg_id.split(",")[1]) == (reply.queue_offset, reply.msg_id)
    assert (3, 1, 0) == counted(harness)


def test_a_batch_without_ids_is_stored_each_time(harness) -> None:
    for _ in range(2):
        send_header(harness, *batch(("", b"one"), ("", b"two")))
    assert (4, 0, 0) == counted(harness)
