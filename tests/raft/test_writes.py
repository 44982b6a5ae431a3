"""Tests for tracking durability by write number, and for messages that wait for a write."""

from dledger_py.raft.types import AppendAccepted, NodeId, VoteGranted
from dledger_py.raft.writes import HELD_MESSAGES_MAX, HeldMessages, Writes

LEADER = NodeId("n1")


def acknowledged(match: int, round: int) -> AppendAccepted:
    return AppendAccepted(term=1, match=match, round=round)


def test_late_write_does_not_mark_replacement_entries_as_durable() -> None:
    writes = Writes(durable_index=4)
    writes.issue(last_index=6, now=0)
    writes.truncate(first=5)
    writes.issue(last_index=5, now=0)
    writes.finish(1)

    assert 4 == writes.durable_index
    writes.finish(2)
    assert 5 == writes.durable_index


def test_a_truncation_below_the_durable_end_lowers_it() -> None:
    writes = Writes(durable_index=9)
    writes.truncate(first=3)

    assert 2 == writes.durable_index


def test_finishing_a_write_finishes_all_before_it() -> None:
    writes = Writes(durable_index=0)
    for index in (1, 2, 3):
        writes.issue(last_index=index, now=index)
    assert 4 == writes.waiting_ticks(now=5)
    writes.finish(2)

    assert (2, 2, 1) == (writes.durable_index, writes.durable_write, len(writes))
    assert 2 == writes.waiting_ticks(now=5)


def test_acknowledgements_that_become_durable_together_are_merged() -> None:
    held = HeldMessages()
    held.add(1, LEADER, acknowledged(1, 1))
    held.add(2, LEADER, acknowledged(3, 2))
    held.add(2, LEADER, acknowledged(2, 3))
    held.add(3, LEADER, acknowledged(4, 4))

    assert [(LEADER, acknowledged(3, 3))] == held.pop_ready(2)
    assert [(LEADER, acknowledged(4, 4))] == held.pop_ready(3)


def test_repeated_messages_are_queued_only_once() -> None:
    held = HeldMessages()
    for round in range(100):
        held.add(1, LEADER, acknowledged(5, round))
    for _ in range(100):
        held.add(1, NodeId("n2"), VoteGranted(term=1))

    assert 2 == len(held)


def test_messages_waiting_for_a_hung_disk_are_bounded() -> None:
    held = HeldMessages()
    for number in range(2 * HELD_MESSAGES_MAX):
        held.add(number, LEADER, VoteGranted(term=number))

    assert HELD_MESSAGES_MAX == len(held)
