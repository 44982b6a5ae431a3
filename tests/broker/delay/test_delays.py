"""Tests of delayed messages: delay levels, delivery times, delivery and recall."""

from base64 import b64encode

import pytest
import trio

from dledger_py.broker.delay.deliveries import BYTES_MAX, PAUSE_MS, REST_MS
from dledger_py.broker.delay.requested_delays import decode_handle
from dledger_py.broker.errors import MessagesTrimmed, TooBusy
from dledger_py.broker.leadership.scheduler import IN_FLIGHT_MAX, SLEEP_MAX_S
from dledger_py.broker.settings.config import BrokerConfig
from dledger_py.broker.settings.delay_levels import parse_levels
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.delays import encode_move
from dledger_py.broker.state.commands.log import TrimLog
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic as DropTopic
from dledger_py.broker.state.moves import Move
from dledger_py.broker.state.names import SCHEDULE_TOPIC, TIMER_TOPIC
from dledger_py.broker.state.timer_wheel import LEVELS_MS, WHEEL_QUEUES, queue_for_time
from dledger_py.ledger.errors import Indefinite, NotLeader
from dledger_py.remoting.commands.json_bodies import parse
from dledger_py.remoting.commands.progress import GetDelayOffsets
from dledger_py.remoting.commands.recall_handles import RecallHandle
from dledger_py.remoting.commands.send import RecallMessage, SendMessage
from dledger_py.remoting.commands.topics import DeleteTopic
from dledger_py.remoting.retry_policies import DEFAULT_POLICY
from dledger_py.remoting.wire.message import BatchItem, encode_batch_body, tags_code
from dledger_py.remoting.wire.properties import decode as properties_of
from dledger_py.remoting.wire.properties import encode as properties_text
from tests.broker.delay.delay_harness import advance_clock, bodies, create, start_due, stored
from tests.broker.harness import BROKER, BrokerHarness, FakeLedger, header

HOUR_MS = 3_600_000


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    create(harness, "orders")
    return harness


def send(harness: BrokerHarness, body: bytes = b"x", topic: str = "orders", **properties):
    return harness.ask(sending(body, topic, **properties), body, code=310)


def sending(body: bytes = b"x", topic: str = "orders", **properties) -> SendMessage:
    return SendMessage(
        topic=topic,
        queue_id=0 if topic.startswith("%") else 1,
        producer_group="pg",
        default_topic="TBW102",
        properties=properties_text({"UNIQ_KEY": f"U{body[:4].decode()}", **properties}),
    )


@pytest.mark.parametrize(
    "delays_ms, body_bytes, rest_ms",
    [
        ([900], 1, 0),
        ([1, 900], 1, REST_MS),
        ([1, 1], BYTES_MAX, 0),
        (range(1, 500, 50), 1, 0),
    ],
    ids=["nothing due", "one due", "a full move", "more due queues than moves"],
)
def test_the_leader_rests_after_a_move_unless_it_is_behind(
    harness, delays_ms, body_bytes, rest_ms
) -> None:
    for delay_ms in delays_ms:
        send(harness, b"x" * body_bytes, TIMER_DELAY_MS=str(delay_ms))
    harness.now_ms += 500

    harness.deliveries.start_due()

    assert rest_ms / 1000 == harness.deliveries.rest_s()


async def test_messages_that_become_due_during_a_rest_share_a_move(harness, autojump_clock) -> None:
    for delay_ms in range(1, 11):
        send(harness, TIMER_DELAY_MS=str(delay_ms))
    entries = harness.ledger.entries

    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.deliveries.work)
        for _ in range(2 * REST_MS):
            harness.now_ms += 1
            await trio.sleep(0.001)
            harness.ledger.complete()
        nursery.cancel_scope.cancel()

    assert (10, 2) == (len(bodies(harness)), harness.ledger.entries - entries)


@pytest.mark.parametrize("level", [1, 3, 18])
def test_each_delay_level_delays_by_its_configured_time(harness, level) -> None:
    answer = send(harness, DELAY=str(level), TAGS="TagA")
    advance_clock(harness, LEVELS_MS[level - 1] - 1)
    before = bodies(harness)
    advance_clock(harness, 1)
    (record,) = stored(harness)

    assert (1, 0) == (int(answer.fields["queueId"]), int(answer.fields["queueOffset"]))
    assert [] == before
    assert (b"x", 1, "orders", harness.now_ms) == (
        record.body,
        record.queue_id,
        record.topic,
        record.store_timestamp_ms,
    )
    assert {"UNIQ_KEY": "Ux", "TAGS": "TagA", "REAL_TOPIC": "orders", "REAL_QID": "1"}.items() <= (
        properties_of(record.properties).items()
    )
    unit = harness.queues.range("orders", 1, 0, 1).data
    assert tags_code("TagA") == int.from_bytes(unit[-8:], "big", signed=True)


def test_delivered_and_moved_messages_are_counted(harness) -> None:
    send(harness, b"1", DELAY="1")
    send(harness, b"2", TIMER_DELAY_MS="25000")
    advance_clock(harness, 1000)
    at_first = (harness.deliveries.delivered, harness.deliveries.rescheduled)
    advance_clock(harness, 24_000)

    assert (1, 0) == at_first
    assert (2, 1) == (harness.deliveries.delivered, harness.deliveries.rescheduled)


def test_a_delay_level_above_the_maximum_uses_the_last_level(harness) -> None:
    send(harness, DELAY="99")
    advance_clock(harness, LEVELS_MS[-1])

    (record,) = stored(harness)
    assert "18" == properties_of(record.properties)["DELAY"]


@pytest.mark.parametrize("level", ["0", "-1", "", "soon", "1.5"])
def test_an_invalid_delay_level_causes_no_delay(harness, level) -> None:
    send(harness, DELAY=level)

    assert [b"x"] == bodies(harness)


DELAYS = {
    "a moment": 60,
    "within the first ring": 19_999,
    "into the second": 20_000,
    "a slot of the second": 12_800 * 100,
    "into the third": 51 * 60_000,
    "hours": 7 * HOUR_MS + 1234,
    "days": 5 * 24 * HOUR_MS + 77,
}


@pytest.mark.parametrize("delay_ms", DELAYS.values(), ids=DELAYS.keys())
def test_delivery_times_are_exact_to_the_millisecond(
    harness, delay_ms, monkeypatch, exhaustive
) -> None:
    if not exhaustive:  # Simulating five days in one-second steps takes four seconds.
        monkeypatch.setattr("dledger_py.broker.leadership.scheduler.SLEEP_MAX_S", 60.0)
    send(harness, TIMER_DELIVER_MS=str(harness.now_ms + delay_ms))
    advance_clock(harness, delay_ms - 1)
    before = bodies(harness)
    advance_clock(harness, 1)

    assert [] == before
    assert [b"x"] == bodies(harness)


@pytest.mark.parametrize(
    "properties, delay_ms",
    [
        ({"TIMER_DELAY_SEC": "3"}, 3000),
        ({"TIMER_DELAY_MS": "30"}, 30),
        ({"TIMER_DELAY_SEC": "1", "TIMER_DELAY_MS": "30"}, 1000),
        ({"DELAY": "1", "TIMER_DELAY_MS": "30"}, 1000),
        ({"DELAY": "0", "TIMER_DELAY_MS": "30"}, 30),
    ],
)
def test_the_first_delay_property_with_a_value_takes_precedence(
    harness, properties, delay_ms
) -> None:
    send(harness, **properties)
    advance_clock(harness, delay_ms - 1)
    before = bodies(harness)
    advance_clock(harness, 1)

    assert ([], [b"x"]) == (before, bodies(harness))


@pytest.mark.parametrize("text", ["0", "-5", "1699999999999", "1700000000000"])
def test_a_delivery_time_in_the_past_delivers_immediately(harness, text) -> None:
    send(harness, TIMER_DELIVER_MS=text)

    assert [b"x"] == bodies(harness)


@pytest.mark.parametrize("text", ["soon", "1e3", "9" * 18, "9" * 40, " 1"])
def test_an_invalid_delivery_time_is_rejected(harness, text) -> None:
    answer = send(harness, TIMER_DELIVER_MS=text)

    assert 13 == answer.code
    assert "TIMER_DELIVER_MS" in answer.remark
    assert 0 == harness.machine.queues.messages_total


def test_a_batch_with_a_delayed_message_is_rejected(harness) -> None:
    item = BatchItem(0, b"x", properties_text({"DELAY": "3"}).encode())
    request = SendMessage(topic="orders", queue_id=1, producer_group="pg", batch=True)
    answer = harness.ask(request, encode_batch_body([item]), code=320)

    assert (13, True) == (answer.code, "batch" in answer.remark)


def test_many_delayed_messages_keep_their_order_and_are_delivered_once(harness) -> None:
    delays = [900, 50, 25_000, 50, 1_000_000, 900, 20_500]
    for number, delay_ms in enumerate(delays):
        send(harness, b"%d" % number, TIMER_DELAY_MS=str(delay_ms))
    advance_clock(harness, 2_000_000)

    due = sorted(range(len(delays)), key=lambda number: (delays[number], number))
    assert [b"%d" % number for number in due] == bodies(harness)


def test_a_slot_that_needs_several_entries_is_delivered_before_the_next(harness) -> None:
    for number in range(3):
        send(harness, b"%d" % number * 100_000, TIMER_DELAY_MS="50")
    send(harness, b"3", TIMER_DELAY_MS="100")
    harness.now_ms += 100
    advance_clock(harness)

    assert [b"0", b"1", b"2", b"3"] == [
        record.body[:1] for offset in range(4) for record in stored(harness, offset=offset)[:1]
    ]


def test_a_slot_whose_entry_commits_slowly_is_delivered_before_the_next(harness) -> None:
    for number, after_ms in enumerate((50, 60, 100)):
        send(harness, b"%d" % number, TIMER_DELAY_MS=str(after_ms))
    harness.now_ms += 50
    harness.deliveries.start_due()
    harness.now_ms += 50
    advance_clock(harness)

    assert [b"0", b"1", b"2"] == bodies(harness)


def test_a_slot_that_is_being_read_is_delivered_before_the_next(harness) -> None:
    for number, after_ms in enumerate((50, 100)):
        send(harness, b"%d" % number, TIMER_DELAY_MS=str(after_ms))
    harness.now_ms += 50
    harness.ledger.cached = False
    harness.deliveries.start_due()
    harness.now_ms += 50
    harness.ledger.cached = True
    start_due(harness)
    meanwhile = bodies(harness)
    harness.cold_reads.run()
    advance_clock(harness)

    assert [] == meanwhile
    assert [b"0", b"1"] == bodies(harness)


def test_the_task_sleeps_while_slots_wait_for_an_entry(harness) -> None:
    for number, after_ms in enumerate((50, 60, 100)):
        send(harness, b"%d" % number, TIMER_DELAY_MS=str(after_ms))
    harness.now_ms += 50
    harness.deliveries.start_due()
    harness.now_ms += 50
    harness.deliveries.start_due()

    assert (1, SLEEP_MAX_S) == (len(harness.ledger.proposed), harness.deliveries.sleep_s())


@pytest.mark.parametrize(
    "slow, other",
    [
        (("TIMER_DELAY_MS", "1000", "1010"), ("DELAY", "1")),
        (("DELAY", "1", "1"), ("TIMER_DELAY_MS", "1050")),
    ],
    ids=["a level for a slot", "a slot for a level"],
)
def test_levels_and_timed_messages_do_not_wait_for_each_other(harness, slow, other) -> None:
    key, first, second = slow
    send(harness, b"1", **{key: first})
    harness.now_ms += 10
    send(harness, b"2", **{key: second})
    harness.now_ms += 50
    send(harness, b"3", **{other[0]: other[1]})
    harness.now_ms += 940
    harness.deliveries.start_due()
    before = len(harness.ledger.proposed)
    harness.now_ms += 150
    harness.deliveries.start_due()

    assert (1, 2) == (before, len(harness.ledger.proposed))


def test_delay_levels_do_not_wait_for_each_other(harness) -> None:
    send(harness, b"1", DELAY="2")
    harness.now_ms += 4500
    send(harness, b"2", DELAY="2")
    send(harness, b"3", DELAY="1")
    harness.now_ms += 500
    harness.deliveries.start_due()
    moving, harness.ledger.proposed = harness.ledger.proposed, []
    harness.now_ms += 5000
    advance_clock(harness)
    meanwhile = bodies(harness)
    harness.ledger.proposed = moving
    advance_clock(harness)

    assert ([b"3"], [b"3", b"1", b"2"]) == (meanwhile, bodies(harness))


def test_a_large_slot_is_moved_in_several_entries(harness) -> None:
    for number in range(3):
        send(harness, b"%d" % number * 100_000, TIMER_DELAY_MS="50")
    harness.now_ms += 50
    entries = harness.ledger.entries
    advance_clock(harness)

    assert 2 == harness.ledger.entries - entries
    assert 3 == harness.machine.queues.next_offset("orders", 1)
    assert [b"0", b"1"] == [body[:1] for body in bodies(harness)]  # Only two fit in one response.


def test_a_message_above_the_entry_size_target_is_moved_alone(harness) -> None:
    send(harness, b"1" * (BYTES_MAX + 1), DELAY="1")
    send(harness, b"2", DELAY="1")
    advance_clock(harness, 1000)

    assert 2 == harness.machine.queues.next_offset("orders", 1)


def test_each_message_in_a_waiting_queue_has_its_own_delivery_time(harness) -> None:
    send(harness, b"1", DELAY="1")
    harness.now_ms += 500
    send(harness, b"2", DELAY="1")
    advance_clock(harness, 999)
    before = bodies(harness)
    advance_clock(harness, 1)

    assert ([b"1"], [b"1", b"2"]) == (before, bodies(harness))


def test_the_number_of_moves_in_flight_is_limited(harness) -> None:
    for number in range(IN_FLIGHT_MAX + 2):
        send(harness, b"%d" % number, TIMER_DELAY_MS=str(1000 + 50 * number))
    harness.now_ms += 2000
    harness.deliveries.start_due()
    in_flight, pause_s = len(harness.ledger.proposed), harness.deliveries.sleep_s()
    advance_clock(harness)

    assert (IN_FLIGHT_MAX, SLEEP_MAX_S) == (in_flight, pause_s)
    assert IN_FLIGHT_MAX + 2 == len(bodies(harness))


def test_messages_after_a_move_in_flight_wait_for_it(harness) -> None:
    send(harness, b"1", DELAY="1")
    harness.now_ms += 1000
    harness.deliveries.start_due()
    moving, harness.ledger.proposed = harness.ledger.proposed, []
    send(harness, b"2", DELAY="1")
    harness.deliveries.start_due()
    meanwhile, harness.ledger.proposed = harness.ledger.proposed, moving
    advance_clock(harness, 1000)

    assert [] == meanwhile
    assert [b"1", b"2"] == bodies(harness)


def test_a_new_leader_continues_deliveries(harness) -> None:
    for number in range(3):
        send(harness, b"%d" % number, DELAY="1")
    harness.now_ms += 1000
    harness.deliveries.start_due()
    harness.leadership.leads = False
    harness.ledger.refuse(NotLeader(None))
    start_due(harness)
    meanwhile = bodies(harness)
    harness.leadership.leads = True
    harness.deliveries.role_changed()
    advance_clock(harness)

    assert [] == meanwhile
    assert [b"0", b"1", b"2"] == bodies(harness)


def test_a_move_with_unknown_outcome_is_not_repeated_if_it_was_applied(harness) -> None:
    send(harness, DELAY="1")
    harness.now_ms += 1000
    harness.deliveries.start_due()
    ((payload, complete),) = harness.ledger.proposed
    harness.ledger.proposed.clear()
    harness.ledger.apply(payload)
    complete(Indefinite("unknown outcome"))
    harness.now_ms += PAUSE_MS
    start_due(harness)

    assert [b"x"] == bodies(harness)


def test_a_move_with_unknown_outcome_is_checked_after_a_pause(harness) -> None:
    send(harness, DELAY="1")
    harness.now_ms += 1000
    harness.deliveries.start_due()
    harness.ledger.refuse(Indefinite("unknown outcome"))
    pause_s = harness.deliveries.sleep_s()
    harness.now_ms += PAUSE_MS - 1
    harness.deliveries.start_due()
    immediate = list(harness.ledger.proposed)
    advance_clock(harness, 1)

    assert (PAUSE_MS / 1000, []) == (pause_s, immediate)
    assert [b"x"] == bodies(harness)


def test_a_retry_pause_is_not_extended_when_the_clock_is_set_back(harness) -> None:
    send(harness, b"1", DELAY="1")
    harness.now_ms += 1000
    harness.deliveries.start_due()
    harness.ledger.refuse(Indefinite("unknown outcome"))
    harness.now_ms -= HOUR_MS
    send(harness, b"2", TIMER_DELAY_MS="50")
    advance_clock(harness, 50)

    assert [b"2"] == bodies(harness)


def lose_leadership(harness: BrokerHarness) -> None:
    harness.leadership.leads = False
    harness.deliveries.role_changed()


def regain_leadership(harness: BrokerHarness) -> None:
    harness.leadership.leads = True
    harness.deliveries.role_changed()


def moved_by_another(harness: BrokerHarness) -> None:
    """Simulate another leader moving the first message of delay level 1."""
    moved = Move(
        stamped_ms=harness.now_ms,
        topic=SCHEDULE_TOPIC,
        queue_id=0,
        first_offset=0,
        next_offset=1,
        soonest_ms=0,
        latest_ms=0,
        recalls_seen=0,
    )
    harness.ledger.apply(encode_move(moved, ()))


def test_a_reelected_leader_restarts_delivery_from_the_current_state(harness) -> None:
    send(harness, b"1", DELAY="1")
    lose_leadership(harness)
    moved_by_another(harness)
    regain_leadership(harness)
    send(harness, b"2", DELAY="1")
    advance_clock(harness, 1000)

    assert [b"2"] == bodies(harness)


def test_a_reelected_leader_moves_a_queue_only_once(harness) -> None:
    send(harness, DELAY="1")
    lose_leadership(harness)
    regain_leadership(harness)
    harness.now_ms += 1000
    harness.deliveries.start_due()

    assert 1 == len(harness.ledger.proposed)


def test_a_move_from_an_earlier_term_may_be_committed_late(harness) -> None:
    send(harness, b"1", DELAY="1")
    harness.now_ms += 500
    send(harness, b"2", DELAY="1")
    harness.now_ms += 500
    harness.deliveries.start_due()
    lose_leadership(harness)
    regain_leadership(harness)
    harness.ledger.complete()
    advance_clock(harness, 499)
    before = bodies(harness)
    advance_clock(harness, 1)

    assert ([b"1"], [b"1", b"2"]) == (before, bodies(harness))


def test_a_cold_read_may_finish_after_leadership_is_lost(harness) -> None:
    send(harness, b"1", DELAY="1")
    harness.now_ms += 1000
    harness.ledger.cached = False
    harness.deliveries.start_due()
    lose_leadership(harness)
    harness.cold_reads.run()
    harness.ledger.cached = True
    moved_by_another(harness)
    regain_leadership(harness)
    send(harness, b"2", DELAY="1")
    advance_clock(harness, 1000)

    assert [b"2"] == bodies(harness)


def test_a_follower_sleeps_even_when_messages_are_due(harness) -> None:
    send(harness, b"1", DELAY="1")
    harness.put(sending(b"2", DELAY="2"), b"2", code=310)
    harness.batch.propose()
    lose_leadership(harness)
    harness.ledger.complete()
    harness.now_ms += 9000

    assert SLEEP_MAX_S == harness.deliveries.sleep_s()


def test_a_follower_delivers_nothing(harness) -> None:
    send(harness, DELAY="1")
    harness.leadership.leads = False
    harness.now_ms += 5000
    harness.deliveries.start_due()
    harness.deliveries.role_changed()
    harness.deliveries.start_due()

    assert [] == harness.ledger.proposed


def test_setting_the_clock_back_postpones_delivery(harness) -> None:
    send(harness, DELAY="1")
    harness.now_ms -= HOUR_MS
    advance_clock(harness, HOUR_MS)
    before = bodies(harness)
    advance_clock(harness, 1000)

    assert ([], [b"x"]) == (before, bodies(harness))


def test_a_cold_read_does_not_block_the_event_loop(harness) -> None:
    send(harness, DELAY="1")
    harness.now_ms += 1000
    harness.ledger.cached = False
    harness.deliveries.start_due()
    waiting = list(harness.ledger.proposed)
    harness.cold_reads.run()
    harness.ledger.cached = True
    harness.ledger.complete()

    assert [] == waiting
    assert [b"x"] == bodies(harness)


def test_a_cold_read_that_timed_out_in_the_queue_is_retried(harness) -> None:
    send(harness, DELAY="1")
    harness.now_ms += 1000
    harness.ledger.cached = False
    harness.deliveries.start_due()
    harness.cold_reads.fail(TooBusy())
    harness.ledger.cached = True
    advance_clock(harness, PAUSE_MS)

    assert [b"x"] == bodies(harness)


def test_a_trimmed_delayed_message_does_not_block_others(harness, monkeypatch) -> None:
    send(harness, b"1", DELAY="1")

    def gone(*_args: object, **_how: object) -> None:
        raise MessagesTrimmed

    with monkeypatch.context() as without:
        without.setattr(FakeLedger, "read_bytes", gone)
        advance_clock(harness, 1000)
    assert 0 == harness.deliveries.dropped  # It might be in the archive.
    trim = TrimLog(stamped_ms=harness.now_ms, index=0, position=0, queues=((SCHEDULE_TOPIC, 0, 1),))
    harness.ledger.apply(encode_command(trim))
    send(harness, b"2", DELAY="1")
    advance_clock(harness, 1000)

    assert [b"2"] == bodies(harness)


async def test_a_new_delayed_message_wakes_the_task(harness, autojump_clock) -> None:
    began_ms, began = harness.now_ms, trio.current_time()

    def now_ms() -> int:
        return began_ms + round((trio.current_time() - began) * 1000)

    harness.context.now_ms = now_ms
    async with trio.open_nursery() as nursery:
        nursery.start_soon(harness.deliveries.work)
        await trio.sleep(0.1)
        harness.now_ms = now_ms()
        send(harness, TIMER_DELAY_MS="50")
        await trio.sleep(0.06)
        due = len(harness.ledger.proposed)
        nursery.cancel_scope.cancel()

    assert 1 == due


def test_a_delayed_message_for_a_deleted_topic_is_dropped_and_the_next_delivered(harness) -> None:
    create(harness, "bills")
    send(harness, b"1", topic="bills", DELAY="1")
    send(harness, b"2", DELAY="1")
    harness.ask(DeleteTopic(topic="bills"))
    advance_clock(harness, 1000)

    assert [b"2"] == bodies(harness)
    assert 1 == harness.deliveries.dropped


def test_a_topic_may_be_deleted_between_reading_and_moving_a_message(harness) -> None:
    send(harness, DELAY="1")
    harness.now_ms += 1000
    harness.deliveries.start_due()
    harness.ledger.apply(encode_command(DropTopic(stamped_ms=1, name="orders")))
    harness.ledger.complete()
    advance_clock(harness)

    assert 1 == harness.machine.moves.cursor(SCHEDULE_TOPIC, 0)


def test_a_delayed_message_for_a_removed_queue_goes_to_another_queue(harness) -> None:
    send(harness, DELAY="1")
    send(harness, DELAY="1")
    harness.now_ms += 1000
    harness.deliveries.start_due()
    proposed, harness.ledger.proposed = harness.ledger.proposed, []
    create(harness, "orders", queues=1)
    harness.ledger.proposed = proposed
    start_due(harness)

    assert [b"x", b"x"] == bodies(harness, queue_id=0)


@pytest.mark.parametrize("delay", [{"DELAY": "1"}, {"TIMER_DELAY_SEC": "30"}])
def test_a_delayed_message_waits_while_its_topic_has_no_queues(harness, delay) -> None:
    send(harness, **delay)
    create(harness, "orders", queues=0)
    for step_ms in (29_000, 1000, HOUR_MS):
        advance_clock(harness, step_ms)
    create(harness, "orders", queues=1)
    advance_clock(harness, 600_000)

    assert [b"x"] == bodies(harness, queue_id=0)
    assert (1, 0) == (harness.deliveries.delivered, harness.deliveries.dropped)


def test_foreign_messages_in_a_waiting_topic_are_dropped(harness) -> None:
    assert 16 == send(harness, topic=TIMER_TOPIC).code
    assert 16 == send(harness, topic=SCHEDULE_TOPIC).code


def test_properties_of_an_earlier_delay_are_ignored(harness) -> None:
    send(harness, DELAY="1", REAL_TOPIC="bills", REAL_QID="9", TIMER_OUT_MS="99999999999999")
    advance_clock(harness, 1000)

    (record,) = stored(harness)
    assert ("orders", 1) == (record.topic, record.queue_id)
    assert "TIMER_OUT_MS" not in properties_of(record.properties)


def test_a_retry_uses_its_delay_level_instead_of_its_original_delivery_time(harness) -> None:
    retry = "%RETRY%shop"
    send(harness, b"1", topic=retry, DELAY="0", TIMER_DELAY_SEC="3600")
    send(harness, b"2", topic=retry, DELAY="3", TIMER_DELAY_SEC="3600")
    immediate = bodies(harness, retry, 0)
    advance_clock(harness, 10_000)

    assert [b"1"] == immediate
    assert [b"1", b"2"] == bodies(harness, retry, 0)


# --- recalls ---


def handle_of(answer) -> str:
    return answer.fields["recallHandle"]


def recall(harness: BrokerHarness, handle: str, topic: str = "orders"):
    return harness.ask(RecallMessage(topic=topic, recall_handle=handle))


def test_a_recalled_message_is_not_delivered(harness) -> None:
    kept = send(harness, b"1", TIMER_DELAY_SEC="60")
    recalled = send(harness, b"2", TIMER_DELAY_SEC="60")
    answer = recall(harness, handle_of(recalled))
    advance_clock(harness, 61_000)

    assert RecallHandle(
        topic="orders", broker_name=BROKER, deliver_ms=1_700_000_060_000, unique_id="U1"
    ) == decode_handle(handle_of(kept))
    assert (0, "U2") == (answer.code, header(RecallMessage, answer).msg_id)
    assert [b"1"] == bodies(harness)


def test_a_timed_message_records_the_start_and_end_of_its_delay(harness) -> None:
    began_ms = harness.now_ms
    send(harness, b"timed", TIMER_DELAY_MS="700")
    send(harness, b"by level", DELAY="1")
    advance_clock(harness, 1_000)
    timed, by_level = (properties_of(record.properties) for record in stored(harness))

    assert began_ms <= int(timed["TIMER_ENQUEUE_MS"]) < began_ms + 700
    assert began_ms + 700 <= int(timed["TIMER_DEQUEUE_MS"]) <= harness.now_ms
    assert not [key for key in by_level if key.startswith("TIMER")]


def test_extra_fields_in_a_recall_handle_from_a_newer_release_are_ignored() -> None:
    words = "v1 orders broker-a 1700000060000 U1"
    handle, longer = (b64encode(text.encode()).decode() for text in (words, f"{words} and more"))

    assert decode_handle(handle) == decode_handle(longer)


def test_a_message_in_flight_can_be_recalled(harness) -> None:
    handle = handle_of(send(harness, TIMER_DELAY_MS="50"))
    harness.now_ms += 50
    harness.deliveries.start_due()
    moving, harness.ledger.proposed = harness.ledger.proposed, []
    harness.now_ms -= 1
    answer = recall(harness, handle)
    harness.ledger.proposed = moving
    harness.now_ms += 1
    start_due(harness)

    assert 0 == answer.code
    assert [] == bodies(harness)
    assert (0, 1) == (harness.deliveries.delivered, harness.deliveries.dropped)


@pytest.mark.parametrize("index, left", [(0, [b"2"]), (1, [b"1"])])
def test_each_message_in_a_move_in_flight_can_be_recalled(harness, index, left) -> None:
    start_ms = harness.now_ms
    handles = [
        handle_of(send(harness, body, TIMER_DELIVER_MS=str(start_ms + after_ms)))
        for body, after_ms in ((b"1", 10), (b"2", 40))
    ]
    harness.now_ms += 50
    harness.deliveries.start_due()
    moving, harness.ledger.proposed = harness.ledger.proposed, []
    harness.now_ms = start_ms
    answer = recall(harness, handles[index])
    harness.ledger.proposed = moving
    harness.now_ms += 50
    advance_clock(harness)

    assert (1, 0) == (len(moving), answer.code)
    assert left == bodies(harness)


@pytest.mark.parametrize("recall_is_applied", ["before", "while reading", "after"])
@pytest.mark.parametrize("minute_ends_ms", [-200, 50], ids=["same minute", "next minute"])
def test_a_move_that_a_recall_invalidates_is_not_overtaken_by_the_next_slot(
    harness, minute_ends_ms, recall_is_applied
) -> None:
    """The recall precedes the first move in the log, and the next slot is due in the meantime."""
    harness.now_ms = start_ms = (harness.now_ms // 60_000 + 2) * 60_000 - minute_ends_ms - 100
    send(harness, b"1", TIMER_DELIVER_MS=str(start_ms + 100))
    send(harness, b"2", TIMER_DELIVER_MS=str(start_ms + 200))
    handle = handle_of(send(harness, b"3", TIMER_DELIVER_MS=str(start_ms + 100)))
    harness.now_ms = start_ms + 100
    harness.deliveries.start_due()

    def apply_recall(when: str) -> None:
        if when == recall_is_applied:
            moving, harness.ledger.proposed = harness.ledger.proposed, []
            harness.now_ms = start_ms
            assert 0 == recall(harness, handle).code
            harness.ledger.proposed = moving
        harness.now_ms = start_ms + 200

    apply_recall("before")
    harness.ledger.cached = False
    harness.deliveries.start_due()
    harness.ledger.cached = True
    apply_recall("while reading")
    harness.cold_reads.run()
    apply_recall("after")
    harness.ledger.complete()
    advance_clock(harness, 100)

    assert [b"1", b"2"] == bodies(harness)


@pytest.mark.parametrize("delay_s", [1, 60, 7200], ids=["ring 0", "ring 1", "ring 2"])
def test_a_recall_outlasts_a_backlog_after_a_long_outage(harness, delay_s) -> None:
    """The recalled message needs a third move, and a much later message is delivered before it."""
    create(harness, "bills")
    for body in (b"1" * BYTES_MAX, b"2" * BYTES_MAX):
        send(harness, body, TIMER_DELAY_SEC=str(delay_s))
    assert 0 == recall(harness, handle_of(send(harness, b"3", TIMER_DELAY_SEC=str(delay_s)))).code
    send(harness, b"4", "bills", TIMER_DELAY_SEC=str(5 * 3600))
    harness.now_ms += 6 * HOUR_MS
    advance_clock(harness)
    send(harness, b"5", "bills", TIMER_DELAY_SEC="1")
    advance_clock(harness, 1000)

    assert 2 == harness.machine.queues.next_offset("orders", 1)
    assert [b"4", b"5"] == bodies(harness, "bills")
    assert 0 == harness.machine.moves.recall_hashes_by_minute.count


def test_a_message_that_was_delivered_cannot_be_recalled(harness) -> None:
    handle = handle_of(send(harness, TIMER_DELAY_MS="50"))
    advance_clock(harness, 50)
    late = recall(harness, handle)
    harness.now_ms -= 40
    by_another_clock = recall(harness, handle)

    assert [(604, True)] * 2 == [
        (answer.code, "too late" in answer.remark) for answer in (late, by_another_clock)
    ]


@pytest.mark.parametrize(
    "handle, code",
    [
        ("", 604),
        ("%%%", 604),
        ("AAAA", 604),
        ("x" * 5000, 604),
        ("djEgYSBiIGMgZA==", 604),  # v1 a b c d
        ("djIgYSBiIDEgZA==", 604),  # v2 a b 1 d
    ],
)
def test_a_forged_handle_is_rejected(harness, handle, code) -> None:
    assert code == recall(harness, handle).code


@pytest.mark.parametrize(
    "fields, topic, code",
    [
        ({"topic": "bills"}, "orders", 604),
        ({"broker_name": "broker-z"}, "orders", 604),
        ({"deliver_ms": 5}, "orders", 604),
        ({"deliver_ms": 10**18 - 1}, "orders", 604),
        ({"topic": "nowhere"}, "nowhere", 17),
    ],
)
def test_a_recall_handle_for_another_topic_or_broker_is_rejected(
    harness, fields, topic, code
) -> None:
    defaults = {
        "topic": "orders",
        "broker_name": BROKER,
        "deliver_ms": harness.now_ms + 1000,
        "unique_id": "U1",
    }
    handle = RecallHandle(**defaults | fields).encode()

    assert code == recall(harness, handle, topic).code


def test_only_messages_with_their_own_delivery_time_can_be_recalled(harness) -> None:
    recall(harness, handle_of(send(harness, b"1", TIMER_DELAY_SEC="60")))
    send(harness, b"1", DELAY="1")
    advance_clock(harness, 61_000)

    assert [b"1"] == bodies(harness)


def test_a_recall_applies_to_only_one_delivery_time(harness) -> None:
    """A client that resends a message keeps the same message id."""
    first, again, other = (
        handle_of(send(harness, b"1", TIMER_DELAY_SEC=seconds)) for seconds in ("60", "70", "80")
    )
    codes = [recall(harness, handle).code for handle in (first, other)]
    advance_clock(harness, 61_000)
    advance_clock(harness, 20_000)

    assert [0, 0] == codes
    assert [b"1"] == bodies(harness)
    assert str(decode_handle(again).deliver_ms) == stored(harness)[0].property("TIMER_OUT_MS")


def test_delay_levels_follow_the_settings(harness) -> None:
    harness.change_settings(delay_levels="7s 5s 1m")
    send(harness, b"first", DELAY="1")
    send(harness, b"second", DELAY="2")
    send(harness, b"beyond", DELAY="9")
    seen = {}
    for second in range(61):
        seen |= {body: second for body in bodies(harness) if body not in seen}
        advance_clock(harness, 1000)

    assert {b"second": 5, b"first": 7, b"beyond": 60} == seen
    # The offset is listed under its level, as with the default levels.
    assert {"2": 1} == parse(harness.ask(GetDelayOffsets()).body)["offsetTable"]


@pytest.mark.parametrize("text", ["", "1", "1s,2s", "0s", "1.5s", "400d", "s", "1s " * 101])
def test_invalid_delay_levels_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="delay_levels"):
        BrokerConfig(delay_levels=text)


def test_the_default_delay_levels_match_rocketmq() -> None:
    assert LEVELS_MS == BrokerConfig().delay_levels_ms == DEFAULT_POLICY.delays_ms
    assert (1000, 120_000, 10_800_000, 345_600_000) == parse_levels("1s 2m  3h 4d")


def test_messages_with_a_delay_level_have_no_recall_handle(harness) -> None:
    assert "recallHandle" not in send(harness, DELAY="3").fields


def test_a_follower_forwards_a_recall(harness) -> None:
    harness.leadership.leads = False

    assert recall(harness, "x") is None
    assert [370] == [frame.code for frame in harness.leadership.relayed]


# --- the timer wheel ---


@pytest.mark.parametrize("ahead_ms", [1, 49, 50, 19_999, 20_000, 3_059_999, 3_060_000, 10**9])
@pytest.mark.parametrize("now_ms", [1_700_000_000_000, 1_700_000_012_799, 1_700_001_799_999])
def test_the_timer_wheel_delivers_on_time(ahead_ms, now_ms) -> None:
    """A message arrives on time however long its delay is.

    It waits at most half a day in any one queue, and is never moved twice in quick succession.
    """
    deliver_ms, places = now_ms + ahead_ms, 0
    while now_ms < deliver_ms:
        waiting = queue_for_time(deliver_ms, now_ms)
        assert now_ms < waiting.due_ms <= min(deliver_ms, now_ms + 12 * HOUR_MS)
        assert 0 <= waiting.queue_id < WHEEL_QUEUES
        assert waiting.due_ms == deliver_ms or deliver_ms - waiting.due_ms >= 2_000
        now_ms = waiting.due_ms
        places += 1

    assert now_ms == deliver_ms
    assert places <= 4 + ahead_ms // (11 * HOUR_MS)


@pytest.mark.parametrize(
    "ahead_ms, slot_ms, queues",
    [
        (20, 50, range(512)),
        (30_000, 12_800, range(512, 768)),
        (2 * HOUR_MS, HOUR_MS // 2, range(768, WHEEL_QUEUES)),
    ],
)
def test_each_ring_of_the_timer_wheel_has_its_own_queues(ahead_ms, slot_ms, queues) -> None:
    """A message that is due early must not be queued after one that is due late."""
    start_ms = 1_700_000_000_000
    moments = [start_ms + slot_ms * number for number in range(len(queues))]

    assert set(queues) == {queue_for_time(now_ms + ahead_ms, now_ms).queue_id for now_ms in moments}


def test_operators_can_see_the_delivery_progress_of_each_level(harness) -> None:
    for level in ("1", "1", "3"):
        send(harness, DELAY=level)
    before = parse(harness.ask(GetDelayOffsets()).body)["offsetTable"]
    advance_clock(harness, 1000)

    assert {} == before
    assert {"1": 2} == parse(harness.ask(GetDelayOffsets()).body)["offsetTable"]


def test_a_message_with_a_future_timestamp_does_not_block_its_queue(harness) -> None:
    harness.now_ms += 96 * HOUR_MS
    send(harness, b"from the future", DELAY="3")
    harness.now_ms -= 96 * HOUR_MS
    harness.deliveries.role_changed()
    send(harness, b"next", DELAY="3")
    advance_clock(harness, LEVELS_MS[2] - 1)
    before = bodies(harness)
    advance_clock(harness, 1)

    assert ([], [b"from the future", b"next"]) == (before, bodies(harness))
