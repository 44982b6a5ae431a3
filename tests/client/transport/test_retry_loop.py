"""Tests the loop that repeats a failed call."""

import pytest
import trio

from dledger_py.retries import Retries


def failing(times):
    """Return an attempt that records its start in *times*, and fails after a second."""

    async def attempt():
        times.append(trio.current_time())
        await trio.sleep(1)
        raise KeyError(len(times))

    return attempt


@pytest.mark.parametrize(
    "limit", [{"for_s": 4.5}, {"retries_max": 2}, {"when": lambda error: error.args != (3,)}]
)
async def test_each_limit_raises_the_error_of_a_completed_attempt(autojump_clock, limit):
    times = []

    with pytest.raises(KeyError, match="3"):
        await Retries(KeyError, pause_s=1, **limit).run(failing(times))

    assert [0, 2, 4] == times


async def test_the_callers_attempt_counts_and_a_cancellation_keeps_the_error(autojump_clock):
    times, retries = [], Retries(KeyError, pause_s=lambda failures: 10 * failures)

    with trio.move_on_after(31.5):
        await retries.run_after(KeyError(0), failing(times))

    assert [10, 31] == times
    assert (1,) == retries.last_error.args
