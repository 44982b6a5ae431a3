"""The queue locks and the ordered leases of one consumer group exclude each other."""

import pytest

from dledger_py.broker.state.commands import locks
from dledger_py.broker.state.commands.pops import RenewPops
from dledger_py.broker.state.handles import PopHandle
from dledger_py.broker.state.locks import LEASE_MS
from dledger_py.remoting.commands.locks import UnlockQueues
from tests.broker.consume.lock_requests import body, lock
from tests.broker.pop.ordering_harness import OrderingHarness
from tests.broker.pop.pop_harness import GROUP, INVISIBLE_MS, PopResult, pop, waiting


@pytest.fixture
def harness(tmp_path):
    harness = OrderingHarness(tmp_path).populate()
    harness.send_keyed("a1 a2")
    return harness


@pytest.fixture(params=[False, True], ids=["queue", "message_group"])
def how(request):
    return {"order": True, "by_message_group": request.param, "max_msg_nums": 1}


@pytest.mark.parametrize("ending", ["ack", "release", "expiry"])
def test_a_lock_waits_for_an_ordered_lease(harness, how, ending):
    (running,) = harness.pop(**how).handles
    assert [1] == lock(harness, "push", 0, 1)
    if ending == "expiry":
        harness.advance(INVISIBLE_MS)
    else:
        harness.ack(running) if ending == "ack" else harness.change(running, 9000, suspend=True)
    assert [0] == lock(harness, "push", 0)


def test_an_ordered_pop_waits_for_the_unlock_and_follows_the_last_commit(harness, how):
    lock(harness, "push", 0)
    answer = waiting(harness, **how)
    harness.commits.add(GROUP, "orders", 0, 1)  # A one-way commit waits in a batch.
    harness.ask(UnlockQueues(), body("push", 0))
    assert [b"a2"] == PopResult(answer()).bodies


def test_an_ordered_pop_waits_until_a_lock_expires(harness, how):
    lock(harness, "push", 0)
    harness.advance(LEASE_MS)
    answer = waiting(harness, **how)
    harness.advance(1)
    assert [b"a1"] == PopResult(answer()).bodies


def lock_at(harness, stamped_ms):
    queues = (("orders", 0),)
    harness.apply(locks.LockQueues(stamped_ms=stamped_ms, group=GROUP, owner="push", queues=queues))


def test_a_lock_declines_a_pop_that_it_has_overtaken(harness, how):
    harness.put(pop(**how))
    lock_at(harness, harness.now_ms)
    harness.end_iteration()
    assert 0 == harness.machine.pops.count


def test_a_lock_from_a_fast_clock_blocks_pops_for_one_period(harness, how):
    lock_at(harness, harness.now_ms + 100 * LEASE_MS)
    assert [] == harness.pop(**how).bodies
    harness.advance(LEASE_MS + 1)
    assert [b"a1"] == harness.pop(**how).bodies


def test_an_expired_lease_cannot_be_renewed_in_a_locked_queue(harness, how):
    (expired,) = harness.pop(**how).handles
    harness.advance(INVISIBLE_MS)
    lock(harness, "push", 0)
    assert 0 != harness.change(expired, INVISIBLE_MS, retry=False).code
    handle = PopHandle(GROUP, "orders", 0, expired.first_offset, expired.pop_ms)
    harness.apply(RenewPops(stamped_ms=harness.now_ms, invisible_ms=1000, pops=(handle,)))
    assert not harness.machine.pops.get(handle.group_queue).order.has_lease(harness.now_ms)


@pytest.mark.parametrize("level, order", [(8, False), (7, True)])
def test_unordered_pops_and_older_feature_levels_ignore_locks(harness, level, order):
    harness.machine.feature_level.number = level
    lock(harness, "push", 0)
    assert 0 == harness.change(harness.pop(order=order).handles[0], INVISIBLE_MS, retry=False).code
    harness.ask(UnlockQueues(), body("push", 0))
    assert [0] == lock(harness, "push", 0)
