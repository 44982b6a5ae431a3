"""Tests of half messages, commits and rollbacks."""

import pytest
from attrs import evolve

from dledger_py.broker.produce.half_records import immunity_ms, is_half
from dledger_py.broker.produce.message_encoding import DELAY_BYTES_MAX
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.transactions import EndTransaction as EndedByAnother
from dledger_py.broker.state.commands.transactions import Verdict
from dledger_py.broker.state.names import HALF_TOPIC
from dledger_py.broker.transaction import half_messages
from dledger_py.broker.transaction.half_messages import RecentEntries
from dledger_py.ledger.errors import Indefinite, NotLeader
from dledger_py.remoting.commands.groups import CreateGroup, GroupConfig
from dledger_py.remoting.commands.json_bodies import encode_body
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.commands.transactions import COMMIT, ROLLBACK, UNKNOWN
from dledger_py.remoting.wire.message import (
    COMPRESSED,
    MULTI_TAGS,
    TRANSACTION_COMMIT,
    decode_record,
    tags_code,
)
from dledger_py.remoting.wire.properties import PROPERTIES_SIZE_MAX
from dledger_py.remoting.wire.properties import decode as properties_of
from tests.broker.harness import STORE_HOST, BrokerHarness, header
from tests.broker.transaction.transaction_requests import (
    half_send,
    position_of,
    prepared,
    stored,
    topic,
    verdict,
)


def stored_properties(harness: BrokerHarness, request: SendMessage) -> bytes:
    harness.ask(request, b"x")
    return stored(harness, HALF_TOPIC, 0)[-1].properties.encode()


def evict_half_messages(harness: BrokerHarness) -> None:
    """Make the stored half messages readable only from the disk."""
    harness.halves.recent_entries = RecentEntries()
    harness.ledger.cached = False


# --- half messages --------------------------------------------------------------------------------


@pytest.mark.parametrize("code", [10, 310])
def test_a_half_message_is_invisible_to_consumers(harness, code) -> None:
    harness.ask(half_send(), b"first", code=code)
    reply = header(SendMessage, harness.ask(half_send(), b"pay", code=code))
    _first, half = stored(harness, HALF_TOPIC, 0)

    assert [] == stored(harness)
    assert (1, 1, "U1") == (reply.queue_id, reply.queue_offset, reply.transaction_id)
    assert half.physical_offset == position_of(reply)
    assert (b"pay", 0, 0, 1_600_000_000_000) == (
        half.body,
        half.sys_flag,
        half.queue_id,
        half.born_timestamp_ms,
    )
    assert {
        "TRAN_MSG": "true",
        "PGROUP": "payers",
        "UNIQ_KEY": "U1",
        "TAGS": "TagA",
        "REAL_TOPIC": "orders",
        "REAL_QID": "1",
        "__transactionId__": "U1",
        "MSG_REGION": "DefaultRegion",
        "TRACE_ON": "true",
        "CLUSTER": "DefaultCluster",
    } == properties_of(half.properties)
    assert 2 == len(harness.machine.transactions)


def test_the_topic_of_a_half_message_is_created_on_use(harness) -> None:
    prepared(harness, name="new")

    assert "new" in harness.machine.topics
    assert [] == stored(harness, "new")


def test_the_broker_sets_the_destination_of_a_half_message(harness) -> None:
    reply = prepared(harness, REAL_TOPIC="elsewhere", REAL_QID="9", __transactionId__="X")
    (half,) = stored(harness, HALF_TOPIC, 0)
    harness.ask(verdict(reply))

    assert 1 == half.properties.count("REAL_TOPIC") == half.properties.count("__transactionId__")
    assert ["orders"] == [record.topic for record in stored(harness)]


@pytest.mark.parametrize(
    ("producer_group", "sys_flag", "named_group", "is_transaction"),
    [
        pytest.param("relay", 4, "payers", False, id="Java's send"),
        pytest.param("payers", 0, "payers", False, id="Python's send"),
        pytest.param("relay", 4, "relay", True, id="a new transaction"),
        pytest.param("payers", 4, "payers", True, id="a new transaction of the same group"),
    ],
)
def test_a_forwarded_message_does_not_inherit_its_transaction(
    harness, producer_group, sys_flag, named_group, is_transaction
) -> None:
    harness.ask(verdict(prepared(harness)))
    (received,) = stored(harness)
    send = half_send("shipping", **properties_of(received.properties) | {"PGROUP": named_group})
    harness.ask(evolve(send, producer_group=producer_group, sys_flag=sys_flag), b"pay", code=310)

    copies = [(copy.sys_flag, copy.property("TRAN_MSG")) for copy in stored(harness, "shipping")]
    assert ([] if is_transaction else [(0, None)]) == copies
    assert 1 + is_transaction == len(stored(harness, HALF_TOPIC, 0))


def test_half_messages_are_rejected_when_too_many_are_pending(harness) -> None:
    harness.halves.half_messages_max = 2
    first = prepared(harness)
    harness.put(half_send(), b"in flight")
    refused = harness.ask(half_send(), b"one too many")
    forwarded = dict(refused.fields)
    harness.ask(verdict(first, ROLLBACK))
    again = harness.ask(half_send(), b"again")

    assert (14, 0) == (refused.code, again.code)
    assert "topic 'orders' has used up its share of the limit of 2" in refused.remark
    assert "true" == forwarded["__lasting"]
    assert [b"pay", b"in flight", b"again"] == [
        half.body for half in stored(harness, HALF_TOPIC, 0)
    ]


def test_failed_half_messages_do_not_count_as_pending(harness) -> None:
    harness.halves.half_messages_max = 1
    harness.put(half_send(), b"lost")
    harness.batch.propose()
    harness.ledger.refuse(NotLeader(None))

    assert 0 == harness.ask(half_send(), b"stored").code


@pytest.mark.parametrize(
    "properties, is_retry, expected",
    [
        ({"TRAN_MSG": "true"}, False, True),
        ({"TRAN_MSG": "TRUE"}, False, True),
        ({"TRAN_MSG": "true"}, True, False),
        ({"TRAN_MSG": "yes"}, False, False),
        ({}, False, False),
    ],
)
def test_half_messages_are_recognised_by_their_properties(properties, is_retry, expected) -> None:
    assert expected == is_half({"PGROUP": "pg"} | properties, is_retry=is_retry)


@pytest.mark.parametrize(
    "to, times, requested, destination",
    [
        ("%RETRY%shop", 1, {"DELAY": "1"}, "SCHEDULE_TOPIC_XXXX"),
        ("%RETRY%shop", 1, {}, "%RETRY%shop"),
        ("%RETRY%shop", 0, {}, "%RETRY%shop"),
        ("orders", 1, {"DELAY": "1"}, "SCHEDULE_TOPIC_XXXX"),
    ],
)
def test_a_retry_is_not_a_half_message(harness, to, times, requested, destination) -> None:
    """The retry still has the transaction property, although it was committed earlier."""
    harness.ask(CreateGroup(), encode_body(GroupConfig(group_name="shop")))
    request = half_send(to, 0, **requested)
    request.reconsume_times = times
    answer = harness.ask(request, b"again")

    assert 0 == answer.code
    assert 0 == len(harness.machine.transactions)
    assert [0] == [record.sys_flag for record in stored(harness, destination, 0)]


# --- verdicts ------------------------------------------------------------------------------------


def test_a_commit_puts_the_message_into_its_topic(harness) -> None:
    reply = prepared(harness)
    harness.now_ms += 5
    entries = harness.ledger.entries
    answer = harness.ask(verdict(reply))
    (half,) = stored(harness, HALF_TOPIC, 0)
    (final,) = stored(harness)

    assert (0, 1) == (answer.code, harness.ledger.entries - entries)
    assert (b"pay", "orders", 1, 0) == (final.body, final.topic, final.queue_id, final.queue_offset)
    assert (TRANSACTION_COMMIT, position_of(reply)) == (final.sys_flag, final.prepared_offset)
    assert (1_600_000_000_000, harness.now_ms) == (
        final.born_timestamp_ms,
        final.store_timestamp_ms,
    )
    assert (half.born_host, half.properties) == (final.born_host, final.properties)
    assert STORE_HOST == final.store_host
    units = harness.queues.range("orders", 1, 0, 1).data
    assert tags_code("TagA") == int.from_bytes(units[12:], "big", signed=True)
    assert 0 == len(harness.machine.transactions)
    assert 1 == harness.rates.transactions_committed.total
    assert 1 == harness.rates.put_by_topic.of("orders").total
    assert len(b"pay") == harness.rates.put_bytes_by_topic.of("orders").total


def test_a_committed_message_can_be_read_at_its_log_position(harness) -> None:
    harness.ask(verdict(prepared(harness)))
    (final,) = stored(harness)
    raw = harness.ledger.read_bytes(final.physical_offset, final.size)

    assert (b"pay", "orders") == (decode_record(raw).body, decode_record(raw).topic)


def test_a_commit_preserves_the_compression_and_multi_tag_flags(harness) -> None:
    harness.ask(topic("tagged", topic_filter_type="MULTI_TAG"))
    request = half_send("tagged")
    request.sys_flag |= COMPRESSED
    reply = header(SendMessage, harness.ask(request, b"zip"))
    (half,) = stored(harness, HALF_TOPIC, 0)
    harness.ask(verdict(reply))
    (final,) = stored(harness, "tagged")

    assert COMPRESSED == half.sys_flag
    assert COMPRESSED | TRANSACTION_COMMIT | MULTI_TAGS == final.sys_flag


@pytest.mark.parametrize(
    "requested, topic_name, queue_id, after_ms",
    [
        ({"DELAY": "3"}, "SCHEDULE_TOPIC_XXXX", 2, 10_000),
        ({"TIMER_DELAY_SEC": "4"}, "rmq_sys_wheel_timer", None, 4_000),
    ],
)
def test_a_delay_is_measured_from_the_commit(
    harness, requested, topic_name, queue_id, after_ms
) -> None:
    reply = prepared(harness, **requested)
    harness.now_ms += 60_000
    harness.ask(verdict(reply))
    due_ms = harness.now_ms + after_ms
    if queue_id is None:
        (queue_id,) = harness.machine.queues.queue_ids(topic_name)
    units = harness.queues.range(topic_name, queue_id, 0, 1).data
    before = stored(harness)
    harness.deliveries.role_changed()
    harness.now_ms = due_ms - 1
    harness.deliveries.start_due()
    harness.end_iteration()
    early = stored(harness)
    harness.now_ms = due_ms
    harness.deliveries.start_due()
    harness.end_iteration()
    (final,) = stored(harness)

    assert ([], []) == (before, early)
    assert due_ms == int.from_bytes(units[12:], "big", signed=True)
    assert (b"pay", "orders", 1) == (final.body, final.topic, final.queue_id)
    assert (TRANSACTION_COMMIT, position_of(reply)) == (final.sys_flag, final.prepared_offset)


def test_a_delivery_time_before_the_commit_delivers_immediately(harness) -> None:
    reply = prepared(harness, TIMER_DELIVER_MS=str(harness.now_ms + 10))
    harness.now_ms += 10
    harness.ask(verdict(reply))

    assert [b"pay"] == [record.body for record in stored(harness)]


def test_a_delayed_half_message_leaves_room_for_the_properties_of_its_commit(harness) -> None:
    spare = half_send(DELAY="1", k="")
    handler = PROPERTIES_SIZE_MAX - len(stored_properties(harness, spare))
    reply = harness.ask(half_send(DELAY="1", k="v" * (handler - 3 - DELAY_BYTES_MAX)), b"fits")
    refused = harness.ask(
        half_send(DELAY="1", k="v" * (handler - 2 - DELAY_BYTES_MAX)), b"does not"
    )

    assert (0, 13) == (reply.code, refused.code)
    assert 0 == harness.ask(verdict(header(SendMessage, reply))).code


def test_after_a_rollback_there_is_no_message(harness) -> None:
    answer = harness.ask(verdict(prepared(harness), ROLLBACK))

    assert 0 == answer.code
    assert [] == stored(harness)
    assert 0 == len(harness.machine.transactions)
    assert 1 == harness.rates.transactions_rolled_back.total


def test_a_verdict_succeeds_once_it_is_applied(harness) -> None:
    reply = prepared(harness)
    answered = len(harness.client.answers)
    harness.put(verdict(reply))

    assert answered == len(harness.client.answers)
    harness.end_iteration()
    assert answered + 1 == len(harness.client.answers)


def test_a_one_way_verdict_takes_effect_without_a_response(harness) -> None:
    reply = prepared(harness)

    assert None is harness.ask(verdict(reply), one_way=True)
    assert 1 == len(stored(harness))


def test_a_repeated_verdict_takes_effect_once(harness) -> None:
    reply = prepared(harness)
    codes = [harness.ask(verdict(reply)).code for _ in range(3)]
    other = harness.ask(verdict(reply, ROLLBACK))

    assert [0, 0, 0] == codes
    assert (1, True) == (other.code, "it is committed" in other.remark)
    assert 1 == len(stored(harness))


def test_a_verdict_repeated_in_one_iteration_takes_effect_once(harness) -> None:
    reply = prepared(harness)
    before = len(harness.client.answers)
    for outcome in (COMMIT, COMMIT, ROLLBACK):
        harness.put(verdict(reply, outcome))
    harness.end_iteration()

    assert [1, 0, 0] == [answer.code for answer in harness.client.answers[before:]]
    assert 1 == len(stored(harness))


def test_a_new_leader_does_not_remember_verdicts(harness) -> None:
    reply = prepared(harness)
    harness.ask(verdict(reply))
    harness.halves._final_verdicts.clear()
    answer = harness.ask(verdict(reply))

    assert (1, True) == (answer.code, "none is pending" in answer.remark)
    assert 1 == len(stored(harness))


def test_a_failed_commit_is_not_remembered(harness) -> None:
    reply = prepared(harness)
    harness.put(verdict(reply))
    harness.halves.propose()
    harness.ledger.refuse(NotLeader(None))
    by_another = EndedByAnother(
        stamped_ms=harness.now_ms, half_position=position_of(reply), verdict=Verdict.ROLLED_BACK
    )
    harness.ledger.apply(encode_command(by_another))
    answer = harness.ask(verdict(reply))

    assert (1, []) == (answer.code, stored(harness))


@pytest.mark.parametrize(
    "fields, code, remark",
    [
        ({"producer_group": "others"}, 1, "belongs to 'payers', not 'others'"),
        ({"tran_state_table_offset": 1}, 1, "has queue offset 0, not 1"),
        ({"commit_log_offset": 99}, 1, "none is pending at log position 99"),
        ({"commit_log_offset": -1}, 1, "none is pending"),
        ({"commit_or_rollback": 4}, 29, "commitOrRollback 4"),
        ({"commit_or_rollback": UNKNOWN}, 0, None),
    ],
)
@pytest.mark.parametrize("outcome", [COMMIT, ROLLBACK])
def test_an_invalid_verdict_changes_nothing(harness, fields, code, remark, outcome) -> None:
    reply = prepared(harness)
    entries = harness.ledger.entries
    answer = harness.ask(verdict(reply, **({"commit_or_rollback": outcome} | fields)))

    assert code == answer.code
    assert remark is None or remark in answer.remark
    assert (entries, 1) == (harness.ledger.entries, len(harness.machine.transactions))


def test_a_follower_forwards_verdicts(harness) -> None:
    reply = prepared(harness)
    harness.leadership.leads = False

    assert None is harness.ask(verdict(reply))
    assert [37] == [frame.code for frame in harness.leadership.relayed]


@pytest.mark.parametrize("error, code", [(NotLeader(None), 14), (Indefinite("?"), 1)])
def test_a_failed_verdict_can_be_repeated(harness, error, code) -> None:
    reply = prepared(harness)
    harness.put(verdict(reply))
    harness.halves.propose()
    harness.ledger.refuse(error)
    refused = harness.client.answers[-1].code
    again = harness.ask(verdict(reply))

    assert (code, 0) == (refused, again.code)
    assert 1 == len(stored(harness))


def test_a_half_message_outside_the_page_cache_is_read_by_a_thread(harness) -> None:
    reply, other = prepared(harness), prepared(harness, b"other")
    evict_half_messages(harness)
    harness.put(verdict(reply))
    harness.put(verdict(other))
    waiting = harness.halves.waiting
    harness.cold_reads.jobs, late = harness.cold_reads.jobs[:1], harness.cold_reads.jobs[1:]
    harness.cold_reads.run()
    harness.end_iteration()
    harness.ledger.cached = True
    harness.leadership.leads = False
    harness.cold_reads.jobs = late
    harness.cold_reads.run()

    assert 0 == waiting
    assert [0, 14] == [answer.code for answer in harness.client.answers[-2:]]
    harness.leadership.leads = True
    assert [b"pay"] == [record.body for record in stored(harness)]


def test_a_half_message_that_ended_during_its_read_is_not_ended_again(harness) -> None:
    reply = prepared(harness)
    evict_half_messages(harness)
    for outcome in (COMMIT, COMMIT, ROLLBACK):
        harness.put(verdict(reply, outcome))
    first, *late = harness.cold_reads.jobs
    harness.cold_reads.jobs = [first]
    harness.cold_reads.run()
    harness.end_iteration()
    harness.cold_reads.jobs = late
    harness.cold_reads.run()
    harness.ledger.cached = True

    assert [0, 0, 1] == [answer.code for answer in harness.client.answers[-3:]]
    assert [b"pay"] == [record.body for record in stored(harness)]


def test_only_the_most_recent_verdicts_are_remembered(harness, monkeypatch) -> None:
    monkeypatch.setattr(half_messages, "ENDED_MAX", 2)
    replies = [prepared(harness) for _ in range(3)]
    for reply in replies:
        harness.ask(verdict(reply))

    assert [1, 0, 0] == [harness.ask(verdict(reply)).code for reply in replies]


@pytest.mark.parametrize(
    "text, late_ms, from_check, code",
    [
        ("10", 10_000, False, 0),
        ("10", 10_001, False, 604),
        ("10", 10_001, True, 0),
        ("1", 6_000, False, 0),  # The immunity time is never less than the timeout.
        ("1", 6_001, False, 604),
        ("soon", 6_001, False, 604),
    ],
)
def test_a_verdict_after_the_immunity_time_has_to_wait_for_the_check(
    harness, text, late_ms, from_check, code
) -> None:
    reply = prepared(harness, CHECK_IMMUNITY_TIME_IN_SECONDS=text)
    harness.now_ms += late_ms
    answer = harness.ask(verdict(reply, from_transaction_check=from_check))

    assert code == answer.code
    assert (code == 0) == (len(stored(harness)) == 1)


@pytest.mark.parametrize(
    "text, expected",
    [(None, 6_000), ("60", 60_000), ("2", 6_000), ("-1", 6_000), ("x", 6_000), ("9" * 10, 6_000)],
)
def test_the_immunity_time_of_a_half_message_is_parsed(text, expected) -> None:
    properties = {} if text is None else {"CHECK_IMMUNITY_TIME_IN_SECONDS": text}

    assert expected == immunity_ms(properties, 6_000)


def test_a_half_message_for_a_deleted_topic_is_not_committed_to_a_recreated_one(harness) -> None:
    reply = prepared(harness)
    harness.ask(DeleteTopic(topic="orders"))
    gone = harness.ask(verdict(reply))
    pending = len(harness.machine.transactions)
    harness.ask(topic("orders"))
    again = harness.ask(verdict(reply))

    assert (17, 1, 17) == (gone.code, pending, again.code)
    assert [] == stored(harness)


def test_deleting_a_topic_does_not_end_half_messages_in_flight(harness) -> None:
    reply = prepared(harness)
    harness.put(DeleteTopic(topic="orders"))
    harness.put(verdict(reply))
    harness.end_iteration()

    assert (1, True) == (
        harness.client.answers[-1].code,
        "'orders' was deleted" in harness.client.answers[-1].remark,
    )
    assert 1 == len(harness.machine.transactions)


def test_a_half_message_for_a_removed_queue_is_committed_to_another_queue(harness) -> None:
    reply = header(SendMessage, harness.ask(half_send(queue_id=3), b"pay"))
    harness.ask(topic("orders", queues=2))
    harness.ask(verdict(reply))
    drained = header(SendMessage, harness.ask(half_send(), b"pay"))
    harness.ask(topic("orders", queues=0))
    refused = harness.ask(verdict(drained))

    assert 16 == refused.code
    harness.ask(topic("orders", queues=2))
    assert [1] == [record.queue_id for record in stored(harness, queue_id=1)]


def test_commits_are_rejected_while_the_disk_is_nearly_full(harness) -> None:
    reply, other = prepared(harness), prepared(harness)
    harness.free_bytes = 50
    harness.disk.check()
    refused = harness.ask(verdict(reply))
    rolled_back = harness.ask(verdict(other, ROLLBACK))
    harness.free_bytes = 1000
    harness.disk.check()
    again = harness.ask(verdict(reply))

    assert (14, 0, 0) == (refused.code, rolled_back.code, again.code)
    assert [b"pay"] == [record.body for record in stored(harness)]
