"""Tests of the detection of a frozen event loop."""

import pytest
import trio

from dledger_py.runtime.freezes import FREEZE_S, FreezeWatch


@pytest.fixture
async def watch(nursery, mock_clock):
    watch = FreezeWatch(trio.current_time)
    nursery.start_soon(watch.run)
    await trio.testing.wait_all_tasks_blocked()
    return watch


async def test_a_freeze_is_reported_once_and_before_the_timer_runs(watch, mock_clock):
    mock_clock.jump(FREEZE_S)
    watch.check()
    assert 1 == watch.count
    await trio.testing.wait_all_tasks_blocked()
    assert 1 == watch.count


async def test_neither_an_idle_nor_a_busy_loop_is_frozen(watch, mock_clock):
    for _ in range(10):
        mock_clock.jump(1)
        await trio.testing.wait_all_tasks_blocked()
    for _ in range(10):  # The timer does not get to run.
        mock_clock.jump(1)
        watch.check()
    assert 0 == watch.count
