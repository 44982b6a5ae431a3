"""Tests for the Raft ticker, using a virtual clock."""

import trio
import trio.testing

from dledger_py.actors import Child, Supervisor
from dledger_py.ledger.consensus.ticker import RaftTicker


async def test_ticks_are_regular_and_missed_ticks_are_not_replayed(mock_clock):
    times = []
    ticker = RaftTicker(
        0.02, lambda: times.append(trio.current_time()), stall_s=0.1, stalled=lambda: None
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("test", (Child("ticker", lambda: ticker),)).serve)
        start = trio.current_time()
        for _ in range(5):
            mock_clock.jump(0.02)
            await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(3.0)
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(0.02)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert 7 == len(times)
    assert 1 == ticker.stalls
    assert 0.1 < times[4] - start + 0.001 < 0.12


async def test_missed_ticks_are_reported_before_the_next_tick_and_on_demand(mock_clock):
    seen = []
    ticker = RaftTicker(
        0.02, lambda: seen.append("tick"), stall_s=0.1, stalled=lambda: seen.append("stalled")
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("test", (Child("ticker", lambda: ticker),)).serve)
        # If the delay is less than one tick, the next tick comes sooner.
        for late_s in (0.02, 0.035, 0.02):
            mock_clock.jump(late_s)
            ticker.check()
            await trio.testing.wait_all_tasks_blocked()

        assert ["tick"] * 3 == seen
        mock_clock.jump(0.05)
        ticker.check()
        assert ["tick"] * 3 + ["stalled"] == seen
        await trio.testing.wait_all_tasks_blocked()
        assert ["tick"] * 3 + ["stalled", "stalled", "tick"] == seen
        assert 0 == ticker.stalls
        nursery.cancel_scope.cancel()


async def test_a_freeze_is_known_before_the_next_tick_and_remembered_after_it(mock_clock):
    ticker = RaftTicker(0.02, lambda: None, stall_s=0.1, stalled=lambda: None)
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("test", (Child("ticker", lambda: ticker),)).serve)
        mock_clock.jump(0.5)
        await trio.testing.wait_all_tasks_blocked()
        assert ticker.frozen_until < 0

        mock_clock.jump(2)
        assert 2.5 == ticker.frozen_until
        await trio.testing.wait_all_tasks_blocked()
        mock_clock.jump(0.02)
        assert 2.5 == ticker.frozen_until
        nursery.cancel_scope.cancel()


async def test_a_stall_of_an_idle_member_is_reported_and_only_one_sleep_is_replayed(mock_clock):
    seen = []
    ticker = RaftTicker(
        0.02,
        lambda: seen.append(1 + ticker.take_deferred()),
        stall_s=0.1,
        stalled=lambda: seen.append("stalled"),
        idle_ticks=lambda: 50,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(Supervisor("test", (Child("ticker", lambda: ticker),)).serve)
        for seconds in (0.021, 0.05, 0.05, 1.53):
            assert ticker.frozen_until < 0
            mock_clock.jump(seconds)
            await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()

    assert [1, 5, "stalled", 5] == seen
    assert (11, 1) == (ticker.ticks, ticker.stalls)
    assert trio.current_time() == ticker.frozen_until
