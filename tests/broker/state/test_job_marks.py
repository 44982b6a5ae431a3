"""Tests of purges and of the marks of dead letters in the replicated state."""

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.state import dead_letter_marks, purges
from dledger_py.broker.state.change_times import BACKLOG_SKIP, subscription_name
from dledger_py.broker.state.codec import decode_command, encode_command
from dledger_py.broker.state.commands.delays import encode_move
from dledger_py.broker.state.commands.jobs import MarkDeadLetters, PurgeMessages
from dledger_py.broker.state.commands.log import RaiseFeatureLevel
from dledger_py.broker.state.commands.pops import Pop, PopMessages
from dledger_py.broker.state.commands.topics_and_groups import DeleteTopic, EnsureGroups, PutTopic
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.lease_requests import LeaseRequest
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.replies import Declined, Done, Reason
from dledger_py.broker.state.snapshot import encode_snapshot, restore_snapshot
from dledger_py.ledger.machine import LOSS_COMMAND, AppliedPoint
from dledger_py.remoting.commands.offset_ranges import contains, outside
from tests.broker.state.contents import state_digest
from tests.broker.state.example_commands import MOVE, machine_of

DEAD = "%DLQ%g"
PURGE = PurgeMessages(stamped_ms=9, group="g", topic="t", pull_retries=True, scheduled=True)
MARK = MarkDeadLetters(stamped_ms=9, topic=DEAD, queue_id=0, ranges=(), discard=False)


def state(level=8, *more):
    """Return a state with twelve messages in each of three topics."""
    topics = ("t", DEAD, MOVE.topic)
    commands = [
        RaiseFeatureLevel(stamped_ms=1, level=level),
        EnsureGroups(stamped_ms=1, groups=(GroupConfig(name="g"),)),
        *(PutTopic(stamped_ms=1, name=name) for name in topics),
    ]
    messages = [(name, MOVE.queue_id * (name == MOVE.topic), 0, b"x") for name in topics] * 12
    return machine_of([*map(encode_command, commands), encode_put_messages(2, messages), *more])


@given(st.lists(st.tuples(st.integers(-1, 14), st.integers(-1, 14), st.booleans()), max_size=6))
def test_the_marks_equal_sets_of_offsets(changes):
    tables, handled, discarded = state(), set(), set()
    for first, end, discard in changes:
        offsets = set(range(first, end)) & set(range(12))
        reply = evolve(MARK, ranges=((first, end),), discard=discard).apply(tables, 0).reply
        assert Done(changed=not offsets <= (discarded if discard else handled)) == reply
        handled |= offsets
        discarded |= offsets if discard else set()
    marks = tables.dead_letter_marks.get(DEAD, 0)
    assert handled == {offset for offset in range(15) if contains(marks.handled, offset)}
    kept = {offset for part in outside(marks.discarded, (0, 15)) for offset in range(*part)}
    assert discarded == set(range(15)) - kept


@pytest.mark.parametrize("limit", ["RANGES_MAX", "QUEUE_RANGES_MAX"])
def test_a_full_table_of_marks_accepts_only_what_does_not_enlarge_it(monkeypatch, limit):
    monkeypatch.setattr(dead_letter_marks, limit, 2)
    tables = state()
    ranges = [(0, 1), (2, 3), (4, 5), (1, 2), (4, 5)]
    replies = [evolve(MARK, ranges=(one,)).apply(tables, 0).reply for one in ranges]
    assert [2] == [number for number, reply in enumerate(replies) if isinstance(reply, Declined)]


def test_a_purge_declines_a_move_that_was_proposed_before_it():
    tables = state()
    PURGE.apply(tables, 10**6)
    assert isinstance(decode_command(encode_move(MOVE, [])).apply(tables, 0).reply, Declined)


def test_a_purge_after_a_loss_counts_as_skipping_the_backlog():
    tables = state(8, LOSS_COMMAND, encode_command(PURGE))
    assert 9 == tables.change_times.get(BACKLOG_SKIP, subscription_name("g", "t"))


def test_purges_are_limited_and_end_with_their_topic(monkeypatch):
    tables = state(8, encode_command(PURGE))
    DeleteTopic(stamped_ms=10, name="t").apply(tables, 10**6)
    assert [] == tables.purges.rows()
    monkeypatch.setattr(purges, "PURGES_MAX", 0)
    before = state_digest(tables)
    assert isinstance(evolve(PURGE, topic=DEAD).apply(tables, 10**7).reply, Declined)
    assert before == state_digest(tables)


@pytest.mark.parametrize("command", [PURGE, evolve(MARK, ranges=((0, 1),))])
def test_the_commands_do_nothing_below_level_8(command):
    assert state_digest(state(7)) == state_digest(state(7, encode_command(command)))


def ordered_pop(stamped_ms, offset):
    request = LeaseRequest(
        topic="t", queue_id=0, first_offset=offset, next_offset=offset + 1, runs=((offset, 1),)
    )
    pop = Pop(group="g", invisible_ms=100, ordered=True, attempt_id="a", lease_requests=(request,))
    return PopMessages(stamped_ms=stamped_ms, pops=(pop,))


def test_a_purged_lease_blocks_its_queue_until_it_expires_and_is_never_delivered_again():
    later = encode_put_messages(10, [("t", 0, 0, b"x")])
    purged = state(8, *map(encode_command, (ordered_pop(5, 0), PURGE)), later)
    tables, _at = restore_snapshot(
        encode_snapshot(purged, AppliedPoint(index=1, term=1, position=1))
    )
    assert 12 == tables.offsets.get("g", "t", 0)
    pops = [ordered_pop(*row) for row in [(11, 0), (11, 12), (105, 0), (105, 0), (105, 12)]]
    outcomes = [pop.apply(tables, 0).reply.outcomes[0][0] for pop in pops]
    assert [*[Reason.OUTDATED] * 4, (0,)] == outcomes
    assert 1 == tables.pops.count
