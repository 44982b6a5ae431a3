"""Tests of which recalls the move table keeps, and for how long."""

import pytest

from dledger_py.broker.state import moves, recalls
from dledger_py.broker.state.feature_level import HIGHEST, FeatureLevel
from dledger_py.broker.state.moves import Move, Moves
from dledger_py.broker.state.recalls import RETENTION_MS, Recalls

LEVEL = FeatureLevel(HIGHEST)
HOUR_MS = 3_600_000


@pytest.fixture
def table(monkeypatch) -> Moves:
    monkeypatch.setattr(moves, "RECALLS_MAX", 2)
    return Moves()


def move_of(table: Moves, deliver_ms: int, first_offset: int) -> Move:
    return Move(
        stamped_ms=0,
        topic="later",
        queue_id=0,
        first_offset=first_offset,
        next_offset=first_offset + 1,
        soonest_ms=deliver_ms,
        latest_ms=deliver_ms,
        recalls_seen=table.recalls_count,
    )


def delivered(table: Moves, deliver_ms: int) -> None:
    move = move_of(table, deliver_ms, table.cursor("later", 0))
    assert table.admits(move)
    if table.advance(move):
        table.recall_hashes_by_minute.forget(table.delivered_up_to_ms)


@pytest.mark.parametrize("first_offset, admitted", [(0, False), (1, True), (2, True)])
def test_a_move_is_admitted_only_for_waiting_messages(table, first_offset, admitted) -> None:
    delivered(table, HOUR_MS)

    assert admitted is table.admits(move_of(table, HOUR_MS, first_offset))


def test_a_move_that_has_not_seen_the_newest_recall_is_declined(table) -> None:
    table.recall("orders", "a", HOUR_MS, LEVEL)
    move = move_of(table, HOUR_MS, 0)
    table.recall("orders", "b", HOUR_MS, LEVEL)

    assert not table.admits(move)
    assert table.admits(move_of(table, HOUR_MS, 0))


def test_a_group_at_feature_level_1_keeps_few_recalls(table) -> None:
    answers = [
        table.recall("orders", name, 10 * HOUR_MS, FeatureLevel(1)) for name in ("a", "b", "c", "b")
    ]

    assert [None, None, "too many recalls (at most 2 can be stored at a time)", None] == answers
    assert table.recalled("orders", "a", 10 * HOUR_MS)
    assert not table.recalled("orders", "c", 10 * HOUR_MS)


def test_a_recall_applies_to_only_one_delivery_time(table) -> None:
    table.recall("orders", "a", 1 * HOUR_MS, LEVEL)
    before = table.recalled("orders", "a", 2 * HOUR_MS)
    table.recall("orders", "a", 2 * HOUR_MS, LEVEL)

    assert not before
    assert all(table.recalled("orders", "a", hours * HOUR_MS) for hours in (1, 2))


def test_at_feature_level_1_recalls_are_freed_an_hour_after_their_time(table) -> None:
    table.recall("orders", "a", 1 * HOUR_MS, FeatureLevel(1))
    table.recall("orders", "b", 1 * HOUR_MS + 1, FeatureLevel(1))
    delivered(table, RETENTION_MS + HOUR_MS - 1)
    too_early = table.recall("orders", "c", 9 * HOUR_MS, FeatureLevel(1))
    delivered(table, RETENTION_MS + HOUR_MS)

    assert too_early is not None
    assert table.recall("orders", "c", 9 * HOUR_MS, FeatureLevel(1)) is None
    assert ["b", "c"] == [name for _number, _topic, name, _ms in table.legacy_recalls()]


def test_a_delivered_message_cannot_be_recalled(table) -> None:
    delivered(table, 2 * HOUR_MS)
    delivered(table, 1 * HOUR_MS)
    delivered(table, 0)

    assert "already been delivered" in (table.recall("orders", "a", 2 * HOUR_MS, LEVEL) or "")


@pytest.mark.parametrize("bound", ["RECALLS_MAX", "MINUTES_MAX"])
def test_the_number_of_recalls_is_bounded(monkeypatch, bound) -> None:
    monkeypatch.setattr(recalls, bound, 2)
    table = Moves()
    answers = [table.recall("orders", "u", hour * HOUR_MS, LEVEL) for hour in (2, 3, 4, 2)]

    assert [True, True, False, True] == [answer is None for answer in answers]
    assert "at most 2" in answers[2]
    assert [True, False] == [table.recalled("orders", "u", hour * HOUR_MS) for hour in (3, 4)]


def test_a_recall_is_freed_an_hour_after_its_time(monkeypatch) -> None:
    monkeypatch.setattr(recalls, "RECALLS_MAX", 1)
    table = Moves()
    table.recall("orders", "a", HOUR_MS, LEVEL)
    delivered(table, 2 * HOUR_MS)
    too_early = table.recall("orders", "b", 9 * HOUR_MS, LEVEL)
    delivered(table, 2 * HOUR_MS + 60_000)

    assert too_early is not None
    assert table.recall("orders", "b", 9 * HOUR_MS, LEVEL) is None


def test_half_a_million_recalls_use_little_memory() -> None:
    table = Recalls()
    for number in range(500_000):
        assert table.add("orders", f"U{number}", HOUR_MS + 7 * number, number + 1, LEVEL) is None
    size = sum(len(keys) * keys.itemsize for _minute, _latest, keys in table.rows())

    assert (500_000, 4_000_000) == (table.count, size)
    assert ("orders", "U77", HOUR_MS + 539) in table
    assert ("orders", "U77", HOUR_MS + 540) not in table
