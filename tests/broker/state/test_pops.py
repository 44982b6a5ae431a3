"""Tests that popped messages are never in flight twice, lost, or redelivered after an ack."""

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dledger_py.broker.state import pops
from dledger_py.broker.state.codec import encode_command
from dledger_py.broker.state.commands.offsets import ResetOffsets
from dledger_py.broker.state.commands.pops import (
    AcknowledgeMessages,
    DueMessages,
    Pop,
    PopMessages,
    ReturnWithErrors,
    encode_redelivery,
    next_pop_offset,
)
from dledger_py.broker.state.commands.topics_and_groups import EnsureGroups, EnsureTopics
from dledger_py.broker.state.feature_level import LAST_ERRORS
from dledger_py.broker.state.groups import GroupConfig
from dledger_py.broker.state.lease_requests import LeaseRequest, offsets_to_runs, runs_to_offsets
from dledger_py.broker.state.machine import ReplicatedState
from dledger_py.broker.state.put_messages import encode_put_messages
from dledger_py.broker.state.replies import Completed, Done, Popped, Reason
from dledger_py.broker.state.topics import TopicConfig
from tests.broker.state.example_commands import Entry

KEY = ("shop", "orders", 0)
MESSAGES = 40


def machine_with(messages: int = MESSAGES) -> ReplicatedState:
    machine = ReplicatedState()
    topics = tuple(TopicConfig(name=name) for name in ("orders", "again"))
    for payload in (
        encode_command(EnsureTopics(stamped_ms=1, topics=topics)),
        encode_command(EnsureGroups(stamped_ms=1, groups=(GroupConfig(name="shop"),))),
        encode_put_messages(1, [("orders", 0, 0, b"x")] * messages),
    ):
        machine.apply(Entry(0, payload))
    return machine


def pop(
    machine: ReplicatedState, first: int, count: int, *, at_ms: int = 1, ordered: bool = False
) -> object:
    lease_request = LeaseRequest(
        topic="orders",
        queue_id=0,
        first_offset=first,
        next_offset=first + count,
        runs=((first, count),) if count else (),
    )
    request = Pop(
        group="shop",
        invisible_ms=10,
        ordered=ordered,
        attempt_id="",
        lease_requests=(lease_request,),
    )
    reply = machine.apply(
        Entry(0, encode_command(PopMessages(stamped_ms=at_ms, pops=(request,))))
    ).reply
    assert isinstance(reply, Popped)
    return reply.outcomes[0][0]


def complete(
    machine: ReplicatedState, *, at_ms: int = 2, acks: tuple = (), changes: tuple = ()
) -> Completed:
    command = AcknowledgeMessages(stamped_ms=at_ms, acks=acks, changes=changes)
    reply = machine.apply(Entry(0, encode_command(command))).reply
    assert isinstance(reply, Completed)
    return reply


def release_with_error(machine: ReplicatedState, at_ms: int, change: tuple, error: bytes) -> int:
    """Release a message after a change that fails, and check that its row refers to its error."""
    command = ReturnWithErrors(
        stamped_ms=at_ms,
        errors=b"other" + error,
        sizes=(5, len(error)),
        has_failed=False,
        changes=((*KEY, -1, -1, -1, 0), change),
    )
    payload = encode_command(command)
    _refused, pop_ms = machine.apply(Entry(0, payload)).reply.changed
    position, size = machine.pops.get(KEY).checkpoints[change[5], pop_ms].error
    assert error == payload[position : position + size]
    return pop_ms


steps = st.lists(
    st.one_of(
        st.tuples(st.just("pop"), st.integers(1, 5), st.integers(0, 2)),
        st.tuples(st.just("ack"), st.integers(0, 99), st.booleans()),
        st.tuples(st.just("change"), st.integers(0, 99), st.integers(0, 30)),
        st.tuples(st.just("wait"), st.integers(0, 12), st.none()),
        st.tuples(st.just("redeliver"), st.none(), st.none()),
    ),
    max_size=40,
)


@given(steps)
def test_every_message_is_held_by_one_consumer_until_acknowledged_or_moved(plan: list) -> None:
    machine = machine_with()
    machine.feature_level.number = LAST_ERRORS
    now = 10
    held_by: dict[int, tuple[int, int]] = {}
    outdated: list[tuple[int, tuple[int, int]]] = []
    acked: set[int] = set()
    moved: Counter[int] = Counter()
    passed = 0
    for verb, number, more in plan:
        if verb == "wait":
            now += number
        elif verb == "pop":
            first = next_pop_offset(machine, KEY) or 0
            taken = range(first + more, min(first + more + number, MESSAGES))
            if not taken:
                continue
            lease_request = LeaseRequest(
                topic="orders",
                queue_id=0,
                first_offset=first,
                next_offset=taken[-1] + 1,
                runs=offsets_to_runs(taken),
            )
            request = Pop(
                group="shop",
                invisible_ms=10,
                ordered=False,
                attempt_id="",
                lease_requests=(lease_request,),
            )
            command = PopMessages(stamped_ms=now, pops=(request,))
            assert (
                Popped(outcomes=(((),),)) == machine.apply(Entry(0, encode_command(command))).reply
            )
            assert not held_by.keys() & set(taken)
            assert not acked & set(taken)
            held_by |= dict.fromkeys(taken, (taken[0], now))
            passed += more
        elif verb in ("ack", "change") and held_by:
            offset = sorted(held_by)[number % len(held_by)]
            handle = held_by[offset]
            if verb == "ack":
                if more and outdated:
                    offset_then, old_handle = outdated[number % len(outdated)]
                    row = (*KEY, *old_handle, ((offset_then, 1),))
                    assert 0 == complete(machine, at_ms=now, acks=(row,)).acked
                    continue
                assert (
                    1 == complete(machine, at_ms=now, acks=((*KEY, *handle, ((offset, 1),)),)).acked
                )
                outdated.append((offset, handle))
                acked.add(offset)
                del held_by[offset]
            else:
                row = (*KEY, *handle, offset, more)
                if number % 2:
                    stamp = release_with_error(machine, now, row, b"e" * 10 * number)
                else:
                    (stamp,) = complete(machine, at_ms=now, changes=(row,)).changed
                assert isinstance(stamp, int)
                outdated.append((offset, handle))
                held_by[offset] = (offset, stamp)
        elif verb == "redeliver":
            queue = machine.pops.get(KEY)
            due = list(queue.due(now)) if queue else []
            if not due:
                continue
            redelivery = DueMessages(
                stamped_ms=now,
                group="shop",
                topic="orders",
                queue_id=0,
                checkpoints=tuple((*handle, checkpoint.pending) for handle, checkpoint in due),
            )
            moved_offsets = [offset for _, checkpoint in due for offset in checkpoint.in_flight()]
            payload = encode_redelivery(redelivery, [("again", 0, 0, b"x")] * len(moved_offsets))
            assert Done(changed=True) == machine.apply(Entry(0, payload)).reply
            moved.update(moved_offsets)
            outdated += [(offset, held_by.pop(offset)) for offset in moved_offsets]
        check_derived_fields(machine, held_by)

    frontier = next_pop_offset(machine, KEY) or 0
    assert frontier == len(acked) + len(held_by) + moved.total() + passed
    assert all(count == 1 for count in moved.values())
    assert moved.total() == machine.queues.next_offset("again", 0)
    assert not acked & moved.keys()


def check_derived_fields(machine: ReplicatedState, held_by: dict[int, tuple[int, int]]) -> None:
    """Check that derived fields match the checkpoints."""
    queue = machine.pops.get(KEY)
    if queue is None:
        assert not held_by
        assert 0 == machine.pops.count
        return
    handles_by_offset = {
        o: h for h, checkpoint in queue.checkpoints.items() for o in checkpoint.in_flight()
    }
    assert held_by == handles_by_offset
    assert len(handles_by_offset) == queue.in_flight
    assert len(queue.checkpoints) == machine.pops.count
    assert min(handles_by_offset) == queue.progress == machine.offsets.get(*KEY)
    assert min(checkpoint.until_ms for checkpoint in queue.checkpoints.values()) == queue.due_ms


@given(st.sets(st.integers(0, 60), min_size=1))
def test_runs_encode_exactly_their_offsets(offsets: set[int]) -> None:
    runs = offsets_to_runs(sorted(offsets))

    assert sorted(offsets) == list(runs_to_offsets(runs))
    assert all(sum(run) < following for run, (following, _) in pairwise(runs))


def test_the_heaps_are_bounded_by_the_messages_in_flight() -> None:
    """A message whose invisible time is changed repeatedly leaves no stale entries."""
    machine = machine_with()
    pop(machine, 0, 2)
    handle = (0, 1)
    for number in range(500):
        row = (*KEY, *handle, 0, 1000 - number)
        (stamp,) = complete(machine, at_ms=2 + number, changes=(row,)).changed
        handle = (0, stamp)

    queue = machine.pops.get(KEY)
    assert len(queue._by_time) < 2 * pops.STALE_MAX > len(queue._by_lowest)
    assert 2 == queue.in_flight


def test_messages_in_flight_per_queue_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(pops, "IN_FLIGHT_MAX", 3)
    machine = machine_with()
    assert () == pop(machine, 0, 2)
    assert Reason.TABLE_FULL is pop(machine, 2, 2)
    assert () == pop(machine, 2, 1)
    complete(machine, acks=((*KEY, 0, 1, ((0, 2),)),))

    assert () == pop(machine, 3, 2)


@pytest.mark.parametrize("ordered", [False, True])
def test_pop_checkpoints_are_bounded(monkeypatch, ordered) -> None:
    monkeypatch.setattr(pops, "CHECKPOINTS_MAX", 1)
    machine = machine_with()
    assert () == pop(machine, 0, 2)
    assert Reason.TABLE_FULL is pop(machine, 2, 1)
    (declined,) = complete(machine, changes=((*KEY, 0, 1, 0, 5),)).changed
    assert Reason.TABLE_FULL is declined
    complete(machine, acks=((*KEY, 0, 1, ((0, 1),)),))
    (changed,) = complete(machine, changes=((*KEY, 0, 1, 1, 5),)).changed
    complete(machine, acks=((*KEY, 1, changed, ((1, 1),)),))

    assert 0 == machine.pops.count
    assert not isinstance(pop(machine, 2, 1, ordered=ordered), Reason)
    machine.apply(
        Entry(
            0,
            encode_command(
                ResetOffsets(stamped_ms=3, group="shop", topic="orders", queues=((0, 0),))
            ),
        )
    )
    assert 0 == machine.pops.count


def test_a_pop_or_acknowledgement_cannot_exceed_the_capacity_of_a_checkpoint() -> None:
    machine = machine_with(messages=100)
    assert Reason.INVALID_SETTING is pop(machine, 0, pops.MESSAGES_MAX + 1)
    assert () == pop(machine, 0, pops.MESSAGES_MAX)
    many = ((0, 2**62),), ((0, 2**62), (0, -(2**62)))

    assert [0, 0] == [complete(machine, acks=((*KEY, 0, 1, runs),)).acked for runs in many]


@given(st.sets(st.integers(0, 40), min_size=1), st.sets(st.integers(-5, 45)), st.integers(0, 2**41))
def test_the_bits_of_runs_are_those_of_their_offsets(popped, acked, pending) -> None:
    offsets = runs_to_offsets(offsets_to_runs(sorted(popped)))
    checkpoint = pops.Checkpoint(offsets, pending % 2 ** len(offsets), 0)

    assert sum(map(checkpoint.bit, acked)) == checkpoint.bits(offsets_to_runs(sorted(acked)))
