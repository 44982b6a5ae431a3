"""Tests of finding Apache's pending messages, and of resuming them in our broker."""

import json
from collections import defaultdict

import pytest

from dledger_py.broker.record_copies import encode_for_client
from dledger_py.broker.state import names
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.topics_and_groups import EnsureTopics
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.timer_wheel import LEVELS_MS
from dledger_py.migration.errors import UnreadableStore
from dledger_py.migration.pending import pop_commands
from dledger_py.migration.pending.pops import REVIVE_GROUP, UNSAVED_MS
from dledger_py.migration.pending.transactions import (
    CHECKING_GROUP,
    ROCKSDB_HALF_TOPIC,
    ROCKSDB_OP_TOPIC,
)
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.send import RecallMessage
from dledger_py.remoting.commands.transactions import COMMIT, EndTransaction
from dledger_py.remoting.wire import properties as props
from dledger_py.remoting.wire.message import TRANSACTION_COMMIT, decode_record
from tests.broker.delay.delay_harness import advance_clock, bodies, create, stored
from tests.broker.harness import BROKER
from tests.broker.pop.pop_harness import PopHarness
from tests.broker.transaction.transaction_harness import CheckBackHarness
from tests.migration.old_broker import GROUP, REVIVE_TOPIC, START_MS, TOPIC, OldBroker
from tests.migration.pending_logs import Outcome

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
QUEUE = (GROUP, TOPIC, 0)


@pytest.fixture
def old(tmp_path) -> OldBroker:
    return OldBroker(tmp_path / "store")


def resume(old: OldBroker, outcome: Outcome, *, after_ms: int = 0) -> PopHarness:
    """Return our broker with the contents of an import."""
    harness = PopHarness(old.store.parent, now_ms=old.now_ms + after_ms).populate()
    harness.send(
        *(record.body for record in old.records if (record.topic, record.queue_id) == QUEUE[1:])
    )
    apply, summary = harness.ledger.apply, outcome.summary
    apply(encode_command(EnsureTopics(stamped_ms=harness.now_ms, topics=tuple(summary.topics))))
    apply(encode_put_messages(harness.now_ms, outcome.messages))
    for key, offset in {**old.offsets, **summary.offsets}.items():
        harness.machine.offsets.put(*key, offset)
    for command in summary.commands:
        assert all(
            isinstance(lease_request, tuple)
            for (lease_request,) in apply(encode_command(command)).outcomes
        )
    return harness


# --- delay levels and timers ----------------------------------------------------------------------


def test_a_level_is_pending_unless_the_checkpoint_or_the_log_shows_its_delivery(old) -> None:
    old.level("saved", 1, UNIQ_KEY="")
    unsaved, unidentified = old.level("unsaved", 1), old.level("no id", 1, UNIQ_KEY="")
    old.level("overdue", 1)
    old.level("retry", 3, REAL_TOPIC="%RETRY%shop", REAL_QID=0)
    old.write("config/delayOffset.json", b'{"offsetTable":{1:1}}')
    old.now_ms += 1000
    old.deliver(unsaved)
    old.deliver(unidentified)
    outcome = old.survey()

    assert outcome.labels == ["no id", "overdue", "retry"]
    assert (outcome.summary.delayed, outcome.summary.retries) == (2, 1)
    assert [topic.name for topic in outcome.summary.topics] == ["%RETRY%shop"]


def test_a_delivery_does_not_hide_a_longer_delay_of_the_same_message(old) -> None:
    short = old.level("twice", 1)
    old.level("twice", 18)
    old.now_ms += 1000
    old.deliver(short)

    assert [queue_id for _topic, queue_id, _due_ms, _record in old.survey().messages] == [17]


def test_checkpoints_that_are_ahead_of_the_log_lose_no_message(old) -> None:
    old.level("level", 5)
    old.timer("timer", MINUTE_MS)
    old.half("half")
    old.write("config/delayOffset.json", b'{"offsetTable":{5:1}}')
    old.save_timers(lead_ms=2 * MINUTE_MS)
    old.offsets[CHECKING_GROUP, names.HALF_TOPIC, 0] = 2

    assert old.survey().labels == ["level", "timer", "half"]


@pytest.mark.parametrize("source", ["consume queue", "argument"])
def test_a_level_keeps_the_delay_that_the_old_broker_gave_it(old, source) -> None:
    records = [old.level(str(number), 1) for number in range(3)]
    if source == "consume queue":
        old.index(records, delay_ms=7000)
    harness = resume(old, old.survey(levels_ms=(7000,) if source == "argument" else LEVELS_MS))

    advance_clock(harness, 6999)
    assert bodies(harness) == []
    advance_clock(harness, 1)
    assert bodies(harness) == [b"0", b"1", b"2"]


def test_a_timer_is_pending_once_unless_it_was_delivered_or_cancelled(old) -> None:
    old.timer("passed", 1000)
    unsaved, rolled = old.timer("unsaved", HOUR_MS), old.timer("rolled", 60 * HOUR_MS)
    for label in ("cancelled", "recalled", "other topic", "other time"):
        old.timer(label, 2 * HOUR_MS)
    old.timer("x", 2 * HOUR_MS, TIMER_DEL_UNIQKEY="cancelled")
    old.timer("x", 2 * HOUR_MS, TIMER_DEL_UNIQKEY="orders+recalled")
    old.timer("x", 2 * HOUR_MS, TIMER_DEL_UNIQKEY="bills+other topic", REAL_TOPIC="bills")
    old.timer("x", 3 * HOUR_MS, TIMER_DEL_UNIQKEY="other time")
    old.now_ms += HOUR_MS
    old.save_timers()
    old.deliver(unsaved)
    old.append(rolled, {"TIMER_ROLL_TIMES": "1"})
    old.timer("not in the wheel", -1000)

    assert old.survey().labels == ["other topic", "other time", "rolled", "not in the wheel"]


def test_rocksdb_timers_are_pending_although_the_wheel_has_passed_them(old) -> None:
    old.timer("delivered", 1000)
    old.timer("behind", 3000)
    rolled = old.timer("rolled", 9 * HOUR_MS)
    old.now_ms += HOUR_MS
    old.append(rolled, {"TIMER_ROLL_LABEL": "R"})
    old.save_timers()
    progress = {b"timeline_checkpoint": START_MS + 2000, b"sys_topic_scan_offset_checkpoint": 4}
    old.write_rocksdb("rocksdbstore", "timer", {key: n.to_bytes(8) for key, n in progress.items()})

    assert old.survey().labels == ["behind", "rolled"]


def test_overdue_timers_are_delivered_in_time_order_and_others_on_time(old) -> None:
    for after_s in (3610, 3000, 10, 7200, 1500, 3625, 3602):
        old.timer(str(after_s), after_s * 1000 - 1)
    harness = resume(old, old.survey(after_ms=HOUR_MS), after_ms=HOUR_MS)

    advance_clock(harness, 25_000)
    delivered = [(int(record.body), record.store_timestamp_ms) for record in stored(harness)]
    expected = (10, 1500, 3000, 3602, 3610, 3625)
    assert delivered == [(s, START_MS + max(s * 1000, HOUR_MS)) for s in expected]


def test_no_message_waits_behind_one_that_is_due_much_later(old) -> None:
    for step in range(-300, 300):
        old.timer(str(step), -(step**3) * 7)
    due_times_ms = defaultdict(list)
    for _topic, queue_id, due_ms, _record in old.survey().messages:
        due_times_ms[queue_id].append(due_ms)

    assert max(max(times) - min(times) for times in due_times_ms.values()) < 50


def test_a_group_that_starts_hours_after_the_import_delivers_what_is_due(old) -> None:
    old.timer("later", 30 * HOUR_MS)
    old.timer("soon", 5000)
    old.level("level", 18)
    harness = resume(old, old.survey())

    harness.now_ms += 20 * HOUR_MS
    advance_clock(harness)
    assert bodies(harness) == [b"soon", b"level"]
    harness.now_ms += 10 * HOUR_MS
    advance_clock(harness, 1)
    assert bodies(harness)[2:] == [b"later"]


def test_a_recall_handle_from_apache_recalls_the_imported_timer(old) -> None:
    old.timer("recalled", 10_000)
    old.timer("kept", 10_000)
    harness = resume(old, old.survey())
    handle = RecallHandle(
        topic=TOPIC, broker_name=BROKER, deliver_ms=START_MS + 10_001, unique_id="recalled"
    )

    assert harness.ask(RecallMessage(topic=TOPIC, recall_handle=handle.encode())).code == 0
    advance_clock(harness, 10_001)
    assert bodies(harness) == [b"kept"]


def test_a_message_with_the_longest_properties_is_delivered_intact(old) -> None:
    padding = "x" * (props.PROPERTIES_SIZE_MAX - 70)
    old.level("full", 1, padding=padding)
    harness = resume(old, old.survey(levels_ms=(2000,)))

    advance_clock(harness, 2000)
    (record,) = stored(harness)
    assert (record.body, record.property("padding")) == (b"full", padding)


def test_a_delayed_message_for_a_topic_without_queues_is_imported(old) -> None:
    old.queue_count = 0
    old.level("waiting", 5)

    assert old.survey().labels == ["waiting"]


def test_messages_that_cannot_be_imported_are_reported(old) -> None:
    old.level("deleted", 5, REAL_TOPIC="gone")
    old.half("deleted", REAL_TOPIC="gone")
    malformed = old.timer("no queue", 1000, REAL_QID="x")
    old.send("{", REVIVE_TOPIC, TAGS="ck")
    outcome = old.survey()

    assert outcome.labels == []
    deleted, checkpoint, timer = outcome.summary.notes
    assert "'gone'" in deleted
    assert "2 in total" in deleted
    assert REVIVE_TOPIC in checkpoint
    assert f"position {malformed.physical_offset}" in timer


@pytest.mark.parametrize(
    "name, text",
    [
        ("delayOffset", '{"offsetTable":[1]}'),
        ("consumerOrderInfo", '{"table":{"a@b":{0:{"o":1}}}}'),
    ],
)
def test_a_checkpoint_file_with_an_unknown_format_is_refused(old, name, text) -> None:
    old.write(f"config/{name}.json", text.encode())

    with pytest.raises(UnreadableStore, match=name):
        old.survey()


# --- transactions ---------------------------------------------------------------------------------


def test_a_transaction_is_pending_once_unless_any_copy_has_a_verdict(old) -> None:
    labels = ("abandoned", "op of 4", "op of 5", "second op of 5", "late commit", "undecided")
    halves = {label: old.half(label) for label in labels}
    old.offsets[CHECKING_GROUP, names.HALF_TOPIC, 0] = len(halves)
    copies = {label: old.check(halves[label]) for label in labels[1:]}
    old.check(copies["undecided"])
    old.op("1")
    old.op(f"{copies['op of 5'].queue_offset},3,")
    old.commit(halves["late commit"])
    delayed = old.half("delayed commit")
    old.append(delayed, topic=names.SCHEDULE_TOPIC, prepared_offset=delayed.physical_offset)
    old.now_ms += 1
    old.half("op of 4")  # A Java message keeps its id when it is sent again.
    outcome = old.survey()

    assert outcome.labels == ["undecided", "delayed commit", "op of 4"]
    assert outcome.summary.transactions == 2


@pytest.mark.parametrize("is_committed", [True, False])
def test_the_commit_of_the_first_record_in_the_log_is_recognised(old, is_committed) -> None:
    first = old.half("first")
    old.append(old.send("retry of another commit"), sys_flag=TRANSACTION_COMMIT)
    if is_committed:
        old.commit(first)

    assert old.survey().labels == ([] if is_committed else ["first"])


def test_transactions_of_the_rocksdb_variant_end_by_position(old) -> None:
    ended = old.half("rolled back", ROCKSDB_HALF_TOPIC)
    old.half("undecided", ROCKSDB_HALF_TOPIC)
    old.send("op", ROCKSDB_OP_TOPIC, TAGS="d", TRANS_OFFSET=ended.physical_offset)
    old.op("1")  # This offset refers to the other half topic.

    assert old.survey().labels == ["undecided"]


async def test_an_undecided_transaction_is_checked_with_its_group_and_committed_once(old) -> None:
    old.check(old.half("pay", TAGS="a"))
    checker = CheckBackHarness(resume(old, old.survey()))
    stranger, producer = checker.producer("p0", group="others"), checker.producer()

    assert await checker.after(6) == 1
    (check,) = producer.told
    assert (stranger.told, check.transaction_id) == ([], "pay")
    assert decode_record(producer.told_bodies[0]).property("TRANSACTION_CHECK_TIMES") == "1"
    for _ in range(2):
        verdict = EndTransaction(
            producer_group="payers",
            tran_state_table_offset=check.tran_state_table_offset,
            commit_log_offset=check.commit_log_offset,
            commit_or_rollback=COMMIT,
            msg_id=check.msg_id,
            transaction_id=check.transaction_id,
        )
        assert checker.harness.ask(verdict).code == 0
    assert [(record.body, record.property("TAGS")) for record in stored(checker.harness)] == [
        (b"pay", "a")
    ]


# --- pops -----------------------------------------------------------------------------------------


def test_only_unacknowledged_pops_are_redelivered_when_their_invisible_time_ends(old) -> None:
    old.fill(9)
    checkpoint = old.pop([0, 1, 2, 3, 4, 5, 7], bm=0b1)
    old.ack(checkpoint, 2, 5)
    old.ack(checkpoint, 7)
    old.now_ms += 1000
    old.pop([3], 2 * MINUTE_MS)  # A changed invisible time also acknowledges the old handle.
    old.ack(checkpoint, 3)
    old.pop([0], c="deleted-group")
    old.offsets[QUEUE] = 8
    outcome = old.survey()
    harness = resume(old, outcome)

    def consume_after(ms: int) -> list[bytes]:
        harness.advance(ms)
        popped = harness.pop()
        assert not any(map(harness.ack, popped.handles))
        return popped.bodies

    assert outcome.summary.pops == 3
    assert consume_after(MINUTE_MS - 1001) == [b"8"]
    assert consume_after(1) == [b"1", b"4"]
    assert consume_after(MINUTE_MS + 1000) == [b"3"]
    assert harness.machine.offsets.get(*QUEUE) == 9


@pytest.mark.parametrize("saved_offset, in_flight", [(None, [2]), (0, [])])
def test_the_revive_topic_is_pending_after_its_offset_unless_a_retry_exists(
    old, saved_offset, in_flight
) -> None:
    messages = old.fill(3)
    old.index(messages)
    checkpoint = old.pop([0, 1, 2])
    ack = old.ack(checkpoint, 0)
    old.now_ms += MINUTE_MS
    old.deliver(checkpoint)
    old.deliver(ack)
    old.append(messages[1], topic="%RETRY%shop_orders", reconsume_times=1)
    old.append(messages[2], topic="%RETRY%other_orders", reconsume_times=1)
    old.offsets[QUEUE] = 3
    if saved_offset is not None:
        old.offsets[REVIVE_GROUP, REVIVE_TOPIC, 1] = saved_offset

    assert old.survey().in_flight(GROUP) == in_flight


@pytest.mark.parametrize(
    "is_killed, idle_ms, saved_offset, expected",
    [(True, 0, 2, 6), (True, 0, None, 6), (True, UNSAVED_MS + 1, 2, None), (False, 0, 2, None)],
    ids=["killed", "never saved", "reset long before the kill", "stopped"],
)
def test_recent_pops_advance_an_offset_that_a_kill_left_unsaved(
    old, is_killed, idle_ms, saved_offset, expected
) -> None:
    old.fill(9)
    for offsets in ([0, 1], [4, 5], [2, 3], [7, 8]):  # The pop of offset 6 was only in memory.
        old.ack(old.pop(offsets), *offsets)
    old.now_ms += idle_ms
    old.save_timers()
    if is_killed:
        old.write("abort", b"")
    if saved_offset is not None:
        old.offsets[QUEUE] = saved_offset

    assert old.survey().summary.offsets.get(QUEUE) == expected


def test_pops_of_a_deleted_topic_do_not_advance_the_offset_of_its_successor(old) -> None:
    old.ack(old.pop([0, 1]), 0, 1)
    old.index(old.fill(2))
    old.write("abort", b"")

    assert old.survey().summary.offsets == {}


def test_a_queue_with_too_many_unacknowledged_messages_loses_none(old, monkeypatch) -> None:
    monkeypatch.setattr(pop_commands, "IN_FLIGHT_MAX", 65)
    monkeypatch.setattr(pop_commands, "TIMED_CHECKPOINTS_MAX", 3)
    old.fill(140)
    for first in range(0, 140, 20):
        old.pop(range(first, first + 20, 2), MINUTE_MS + first)
    old.offsets[QUEUE] = 140
    outcome = old.survey()
    harness = resume(old, outcome)

    assert "from offset 130 to 139" in outcome.summary.notes[0]
    harness.advance(0)
    received = [int(body) for _ in range(4) for body in harness.pop().bodies]
    assert sorted(received) == [*range(0, 130, 2), *range(130, 140)]


def test_a_pop_retry_from_apache_names_its_topic_when_it_fails_again(old) -> None:
    name = names.legacy_pop_retry_topic_name(GROUP, TOPIC)
    retry = old.send("retry", name, **{props.FIRST_POP_TIME: START_MS})
    harness = resume(old, old.survey())
    create(harness, name, queues=1)
    harness.ledger.apply(encode_put_messages(START_MS, [(name, 0, 0, encode_for_client(retry))]))

    assert harness.pop().bodies == [b"retry"]
    harness.advance(MINUTE_MS)
    assert [record.property(props.RETRY_TOPIC) for record in harness.pop().records] == [TOPIC]


def test_unacknowledged_pops_are_read_from_rocksdb(old) -> None:
    old.fill(4)
    old.offsets[QUEUE] = 4
    fields = {"groupId": GROUP, "topicId": TOPIC, "queueId": 0, "popTime": 1, "invisibleTime": 1}
    rows = {bytes([9 - n]): json.dumps(fields | {"offset": n}).encode() for n in (0, 2)}
    old.write_rocksdb("kvStore", "popState", rows)

    assert old.survey().in_flight(GROUP) == [0, 2]


def test_an_ordered_consumer_continues_with_its_unacknowledged_messages(old) -> None:
    old.fill(7)
    old.offsets[QUEUE] = 2
    table = b'{"table":{"orders@shop":{0:{"cm":13,"i":60000,"o":[1,1,2,3,4],"oc":{2:1}}}}}'
    old.write("config/consumerOrderInfo.json", table)
    harness = resume(old, old.survey())

    popped = harness.pop(order=True)
    assert popped.bodies == [b"2", b"5"]
    assert not any(map(harness.ack, popped.handles))
    assert harness.pop(order=True).bodies == [b"6"]
