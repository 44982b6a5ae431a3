"""Tests that a flood of timers delays only its own lane of the timing wheel."""

import pytest

from dledger_py.broker.delay import deliveries, lanes
from dledger_py.broker.leadership.scheduler import IN_FLIGHT_MAX
from dledger_py.broker.state.names import TIMER_TOPIC
from dledger_py.broker.state.timer_wheel import (
    COMMON_LANE,
    WHEEL_QUEUES,
    earliest_delivery_ms,
    lane_of_queue,
    lane_of_topic,
    queue_for_time,
)
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.wire.properties import encode
from tests.broker.delay.delay_harness import advance_clock, bodies, create
from tests.broker.harness import BrokerHarness


@pytest.fixture
def harness(tmp_path, monkeypatch) -> BrokerHarness:
    monkeypatch.setattr(deliveries, "MESSAGES_MAX", 1)
    harness = BrokerHarness(tmp_path)
    create(harness, "orders")
    create(harness, "bills")
    return harness


def send(harness: BrokerHarness, topic: str, number: int, delay_ms: int) -> None:
    properties = encode({"UNIQ_KEY": f"U{number}", "TIMER_DELAY_MS": str(delay_ms)})
    request = SendMessage(topic=topic, queue_id=1, producer_group="pg", properties=properties)
    assert 0 == harness.ask(request, b"%d" % number, code=310).code


def send_without_lanes(harness: BrokerHarness, topic: str, number: int, delay_ms: int) -> None:
    """Store a timer where it waited below feature level 7."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(lanes, "lane_of_topic", lambda _topic: COMMON_LANE)
        send(harness, topic, number, delay_ms)


def used_lanes(harness: BrokerHarness) -> set[int | None]:
    return {lane_of_queue(TIMER_TOPIC, n) for n in harness.machine.queues.queue_ids(TIMER_TOPIC)}


@pytest.mark.parametrize(
    "flood_ms, other_ms",
    [
        ([1000] * 10, 1000),
        ([1000] * 10, 1100),
        ([60_000] * 10, 60_000),
        (range(50, 50 * 3 * IN_FLIGHT_MAX, 50), 2000),
    ],
    ids=["the same slot", "a later slot", "an outer ring", "more slots than moves"],
)
def test_a_flood_does_not_delay_another_topics_timer(harness, flood_ms, other_ms) -> None:
    for number, delay_ms in enumerate(flood_ms):
        send(harness, "orders", number, delay_ms)
    send(harness, "bills", 99, other_ms)
    harness.now_ms += other_ms
    harness.deliveries.start_due()
    harness.ledger.complete()
    after_one_round = bodies(harness, "bills"), len(bodies(harness)) < len(flood_ms)
    advance_clock(harness)

    assert ([b"99"], True) == after_one_round
    assert [b"%d" % number for number in range(len(flood_ms))] == bodies(harness)


def test_the_leader_does_not_rest_while_a_flood_is_being_moved(harness, monkeypatch) -> None:
    monkeypatch.setattr(deliveries, "MESSAGES_MAX", 2)
    for number in range(3):
        send(harness, "orders", number, 50)
    send(harness, "bills", 99, 100)
    for _ in range(2):
        harness.now_ms += 50
        harness.deliveries.start_due()

    assert (2, 0) == (len(harness.ledger.proposed), harness.deliveries.rest_s())


@pytest.mark.parametrize("old_parity", [0, 1])
def test_timers_from_before_the_upgrade_stay_in_order_with_new_ones(harness, old_parity) -> None:
    """Each slot needs two moves, and the slots alternate between the two lanes."""
    for sender, parity in ((send_without_lanes, old_parity), (send, 1 - old_parity)):
        for number in range(12):
            if number // 2 % 2 == parity:
                sender(harness, "orders", number, 100 + number // 2 * 50)
    harness.now_ms += 1000
    advance_clock(harness)

    assert {COMMON_LANE, lane_of_topic("orders")} == used_lanes(harness)
    assert [b"%d" % number for number in range(12)] == bodies(harness)


def test_an_old_timer_changes_to_its_lane_when_it_leaves_an_outer_ring(harness) -> None:
    send_without_lanes(harness, "orders", 1, 60_000)
    before = used_lanes(harness)
    advance_clock(harness, 60_000)

    assert ({COMMON_LANE}, {COMMON_LANE, lane_of_topic("orders")}) == (before, used_lanes(harness))
    assert [b"1"] == bodies(harness)


def test_the_lanes_of_topics_never_change_and_retries_have_their_own() -> None:
    assert (7, 1) == (lane_of_topic("orders"), lane_of_topic("bills"))
    assert set(range(1, 9)) == {lane_of_topic(f"t{n}") for n in range(100)}
    assert set(range(9, 13)) == {lane_of_topic(f"%RETRY%g{n}+t") for n in range(100)}


@pytest.mark.parametrize("ahead_ms", [1000, 60_000, 7_200_000])
def test_a_slot_has_the_same_times_in_every_lane(ahead_ms) -> None:
    now_ms = 1_700_000_000_000
    common, other = (queue_for_time(now_ms + ahead_ms, now_ms, lane) for lane in (COMMON_LANE, 3))

    assert common._replace(queue_id=common.queue_id + 3 * WHEEL_QUEUES) == other
    assert earliest_delivery_ms(common.queue_id, now_ms) == earliest_delivery_ms(
        other.queue_id, now_ms
    )
