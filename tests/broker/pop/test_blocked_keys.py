"""Message groups that wait for a retry do not make the messages of other groups more expensive."""

from random import Random

import pytest
from attrs import asdict, evolve

from dledger_py.broker.pop import keyed_selection
from dledger_py.broker.state.commands.pops import (
    ExpirePops,
    FailMessages,
    HandleChange,
    RenewPops,
)
from dledger_py.broker.state.handles import PopHandle
from dledger_py.broker.state.ordered_pops import OrderedQueue
from dledger_py.broker.state.pop_resets import reset_pops
from dledger_py.remoting.commands.pop import PopMessage
from tests.broker.line_counts import counted_lines
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, pop, waiting

QUEUE = (GROUP, "orders", 0)
KEYED = {"order": True, "by_message_group": True}
HOUR_MS = 3_600_000


@pytest.fixture
def harness(tmp_path, monkeypatch):
    monkeypatch.setattr(keyed_selection, "KEY_SHARE", 2)
    return OrderingHarness(tmp_path).populate()


def pop_of(handle):
    return PopHandle(*QUEUE, handle.first_offset, handle.pop_ms)


def fail(harness, handles, delay_ms=HOUR_MS):
    changes = tuple(HandleChange(*pop_of(handle), handle.offset, delay_ms) for handle in handles)
    harness.apply(FailMessages(stamped_ms=harness.now_ms, changes=changes))


def block_keys(harness, numbers):
    """Fail the first messages of new keys, and leave the third message of each deferred."""
    harness.send_keyed(" ".join(chr(0x100 + number) for number in [*numbers] * 3))
    while handles := harness.pop_keyed().handles:
        fail(harness, handles)


def consume_healthy_key(harness):
    harness.advance(1)
    harness.send_keyed("a0 a1 a2")
    for expected in ([b"a0", b"a1"], [b"a2"]):
        got = harness.pop_keyed()
        assert expected == got.bodies
        for handle in got.handles:
            harness.ack(handle)


def check_as_a_follower(harness):
    assert not harness.handler_of(PopMessage).pop_queues.available(pop(**KEYED))


def look_up_a_handle(harness):
    pops = (PopHandle(*QUEUE, 0, 1),)
    harness.apply(RenewPops(stamped_ms=harness.now_ms, invisible_ms=1, pops=pops))
    harness.apply(ExpirePops(stamped_ms=harness.now_ms, pops=pops))


@pytest.mark.parametrize("work", [consume_healthy_key, check_as_a_follower, look_up_a_handle])
def test_work_does_not_grow_with_the_blocked_keys(harness, work):
    totals = []
    for numbers in (range(2), range(2, 100)):
        block_keys(harness, numbers)
        work(harness)
        with counted_lines() as lines:
            work(harness)
        totals.append(lines.total())

    assert totals[1] < totals[0] + 50, lines.most_common(5)


def test_an_idle_pop_starts_no_selection_in_a_queue_of_blocked_keys(harness):
    block_keys(harness, range(2))
    with counted_lines() as lines:
        assert [] == harness.pop_keyed().bodies

    assert lines["selection.PopSelection.select"]
    assert not lines["keyed_selection.KeyedSelection.select"]


def test_a_waiting_pop_wakes_for_the_earliest_retry(harness):
    harness.send_keyed("a0 b0 c0")
    for handle, delay_ms in zip(harness.pop_keyed().handles, (9_000, 2_000, 5_000), strict=True):
        fail(harness, [handle], delay_ms)
    response = waiting(harness, **KEYED)
    harness.advance(1_999)
    assert response() is None
    harness.advance(1)

    assert b"b0" in bytes(response().body)


def test_a_key_is_free_if_it_was_admitted_without_being_popped():
    order = OrderedQueue()
    order.indexes()
    order.admit(0, key=7)

    assert [7] == order.indexes().unblock_ms.keys_up_to(0)


def test_indexes_that_nobody_reads_do_not_collect_finished_keys():
    order = OrderedQueue()
    order.admit(0, key=0)
    indexes = order.indexes()
    for offset in range(1, 100):
        order.admit(offset, key=offset)
        order.remove(offset)

    assert len(indexes.outdated) <= 2


def change_randomly(harness, random, handles):
    now_ms, handle = harness.now_ms, random.choice(handles[-6:])
    match random.randrange(16):
        case 0 | 1 | 2:
            harness.send_keyed(" ".join(random.choices("abcdef", k=3)))
        case 3 | 4 | 5 | 6:
            handles += harness.pop_keyed(3, attempt_id=random.choice("vwxyz")).handles
        case 7 | 8:
            harness.ack(handle)
        case 9:
            fail(harness, [handle], random.randrange(INVISIBLE_MS))
        case 10:
            pops = (pop_of(handle),)
            harness.apply(RenewPops(stamped_ms=now_ms, invisible_ms=INVISIBLE_MS, pops=pops))
        case 11:
            harness.apply(ExpirePops(stamped_ms=now_ms, pops=(pop_of(handle),)))
        case 12:
            harness.advance(INVISIBLE_MS)
            handles += harness.pop(order=True, max_msg_nums=2).handles
        case 13:
            harness.trim("orders", handle.offset)
        case 14 if random.random() < 0.2:
            reset_pops(harness.machine, QUEUE, handle.offset, now_ms, keeps_later=True)
    harness.advance(1)


@pytest.mark.parametrize("seed", range(3))
def test_updated_indexes_equal_rebuilt_ones(harness, seed):
    harness.send_keyed("a b c")
    random, handles = Random(seed), harness.pop_keyed().handles
    for _ in range(200):
        change_randomly(harness, random, handles)
        if queue := harness.machine.pops.get(QUEUE):
            assert asdict(evolve(queue.order).indexes()) == asdict(queue.order.indexes())
            assert sorted(queue.order.held) == list(queue.order.held)
