"""Tests of the traffic statistics for the last minute, hour and day."""

import pytest

from dledger_py.broker.statistics import histories
from dledger_py.broker.statistics.histories import TrafficHistories, TrafficHistory, TrafficWindows
from dledger_py.broker.statistics.rates import Rates
from dledger_py.remoting.commands.json_bodies import parse
from dledger_py.remoting.commands.operations import ViewStatistic
from dledger_py.remoting.commands.send import SendMessage
from dledger_py.remoting.commands.topics import CreateTopic, DeleteTopic
from tests.broker.harness import CLUSTER, BrokerHarness

DAY_S = 86_400
START_S = 10 * DAY_S


@pytest.mark.parametrize(
    "later_s, passed",
    [
        (0, TrafficWindows(minute=3, hour=3, day=3)),
        (59, TrafficWindows(minute=3, hour=3, day=3)),
        (60, TrafficWindows(minute=0, hour=3, day=3)),
        (3599, TrafficWindows(minute=0, hour=3, day=3)),
        (3600, TrafficWindows(minute=0, hour=0, day=3)),
        (DAY_S - 1, TrafficWindows(minute=0, hour=0, day=3)),
        (DAY_S, TrafficWindows()),
    ],
)
def test_traffic_ages_out_of_each_window(later_s, passed) -> None:
    history = TrafficHistory()
    history.add(1, START_S)
    history.add(2, START_S)

    assert passed == history.recent(START_S + later_s)


def test_expired_slots_are_dropped() -> None:
    history = TrafficHistory()
    for second in range(0, 3 * DAY_S, 10):
        history.add(1, START_S + second)

    assert [6, 6, 24] == [len(counts) for counts in history._counts]
    assert TrafficWindows(minute=6, hour=360, day=8640) == history.recent(START_S + 3 * DAY_S - 10)


def test_a_history_that_is_idle_for_a_day_is_removed_within_an_hour() -> None:
    table: TrafficHistories[str] = TrafficHistories()
    table.add("old", 1, START_S)
    table.add("new", 1, START_S + DAY_S)
    list(table.sweep_steps(START_S + DAY_S))

    assert ["new"] == list(table._by_key)


def test_the_number_of_histories_is_limited(monkeypatch) -> None:
    monkeypatch.setattr(histories, "HISTORIES_MAX", 2)
    table: TrafficHistories[str] = TrafficHistories()
    for name in ("a", "b", "c", "a"):
        table.add(name, 1, START_S)

    assert ["a", "b"] == list(table._by_key)
    assert TrafficWindows(minute=2, hour=2, day=2) == table.recent("a", START_S)


def test_one_topic_cannot_use_up_the_histories(monkeypatch) -> None:
    monkeypatch.setattr(histories, "HISTORIES_MAX", 4)
    rates = Rates()
    table = rates.delivered_by_group.histories
    for key in [("A", f"g{number}") for number in range(5)] + [("B", "g0")]:
        table.add(key, 1, START_S)
    assert list("AAAAB") == [topic for topic, _group in table._by_key]
    assert {"traffic_histories": {"topic A": 1}} == rates.limits.counts

    table.forget(1, "g0")
    list(table.sweep_steps(START_S + 2 * DAY_S))
    for number in range(5):
        table.add(("A", f"g{number}"), 1, START_S + 2 * DAY_S)
    assert 4 == len(list(table._by_key))


def test_a_dropped_meter_is_still_recorded_in_the_history() -> None:
    rates = Rates()
    for second in range(30):
        if second == 1:
            rates.stored("orders", 5, 500)
        list(rates.sample_steps(START_S + second))

    assert "orders" not in rates.put_by_topic.meters
    assert TrafficWindows(minute=5, hour=5, day=5) == rates.put_by_topic.recent("orders")
    assert TrafficWindows(minute=500, hour=500, day=500) == rates.put_bytes_by_topic.recent(
        "orders"
    )


def test_topics_may_be_added_and_removed_between_sampling_steps() -> None:
    rates = Rates()
    for topic in ("a", "b", "c"):
        rates.stored(topic, 1, 10)
    steps = rates.sample_steps(START_S)
    next(steps)
    rates.forget_topic("b")
    rates.stored("d", 1, 10)
    list(steps)

    assert ["a", "c", "d"] == list(rates.put_by_topic.meters)
    assert rates.put_by_topic.recent("b") is None
    assert TrafficWindows(minute=1, hour=1, day=1) == rates.put_by_topic.recent("c")


def test_a_new_day_records_the_totals_as_its_baseline() -> None:
    rates = Rates()
    for day, put in ((1, 5), (1, 2), (2, 4), (3, 0)):
        rates.set_date((2026, 12, day))
        rates.put.total += put

    assert (7, 11) == (rates.stored_baselines.yesterday, rates.stored_baselines.today)
    assert (0, 0) == (rates.delivered_baselines.yesterday, rates.delivered_baselines.today)


# --- requests from admin tools ---


@pytest.fixture
def harness(tmp_path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    harness.ask(CreateTopic(topic="orders", read_queue_nums=1, write_queue_nums=1, perm=6))
    for _ in range(6):
        harness.ask(SendMessage(producer_group="p", topic="orders", queue_id=0), b"x")
    harness.rates.count_delivered("orders", "shop", 3, 300)
    harness.rates.count_delivered("orders", "audit", 1, 100)
    harness.rates.sent_back_by_group.of(("orders", "shop")).total += 2
    list(harness.rates.sample_steps(START_S))
    return harness


def view(name: str, key: str) -> ViewStatistic:
    return ViewStatistic(stats_name=name, stats_key=key)


@pytest.mark.parametrize(
    "name, key, count",
    [
        ("TOPIC_PUT_NUMS", "orders", 6),
        ("TOPIC_PUT_SIZE", "orders", 6),
        ("GROUP_GET_NUMS", "orders@shop", 3),
        ("GROUP_GET_SIZE", "orders@shop", 300),
        ("SNDBCK_PUT_NUMS", "orders@shop", 2),
        ("BROKER_PUT_NUMS", CLUSTER, 6),
        ("BROKER_GET_NUMS", CLUSTER, 4),
    ],
)
def test_a_statistic_is_returned_by_name_and_key(harness, name, key, count) -> None:
    found = parse(harness.ask(view(name, key)).body)

    assert {
        "statsMinute": {"avgpt": 0.0, "sum": count, "tps": count / 60},
        "statsHour": {"avgpt": 0.0, "sum": count, "tps": count / 3600},
        "statsDay": {"avgpt": 0.0, "sum": count, "tps": count / 86400},
    } == found


@pytest.mark.parametrize(
    "name, key",
    [
        ("TOPIC_PUT_NUMS", "none"),
        ("GROUP_GET_NUMS", "orders"),
        ("GROUP_GET_NUMS", "orders@none"),
        ("BROKER_PUT_NUMS", "OtherCluster"),
        ("BROKER_GET_NUMS", "OtherCluster"),
        ("SNDBCK_PUT_NUMS", "orders@audit"),
        ("GROUP_GET_FALL_SIZE", "orders@shop"),
    ],
)
def test_an_unknown_statistic_is_an_error(harness, name, key) -> None:
    assert 1 == harness.ask(view(name, key)).code


def test_statistics_of_a_deleted_topic_are_removed(harness) -> None:
    harness.ask(DeleteTopic(topic="orders"))
    harness.rates.forget_topic("orders")

    assert 1 == harness.ask(view("TOPIC_PUT_NUMS", "orders")).code
    assert 1 == harness.ask(view("GROUP_GET_NUMS", "orders@shop")).code


def test_statistics_of_a_deleted_group_are_removed(harness) -> None:
    before = harness.ask(view("GROUP_GET_NUMS", "orders@shop")).code
    harness.rates.forget_group("shop")

    assert (0, 1) == (before, harness.ask(view("GROUP_GET_NUMS", "orders@shop")).code)
    assert 0 == harness.ask(view("TOPIC_PUT_NUMS", "orders")).code
