"""Tests of pops whose timestamp is four days in the future.

Such a pop expires one invisible time after the clock is corrected.
"""

import pytest

from tests.broker.pop.pop_harness import INVISIBLE_MS, PopHarness

FOUR_DAYS_MS = 4 * 86_400_000


def bodies_after(harness, ms, **how):
    harness.advance(ms)
    harness.broker.parts.future_pops.current.start_due()
    harness.end_iteration()
    harness.advance(0)
    return [record.body for record in harness.pop(**how).records]


def popped_in_the_future(tmp_path, **how):
    harness = PopHarness(tmp_path).populate()
    harness.send(b"a")
    harness.now_ms += FOUR_DAYS_MS
    (handle,) = harness.pop(**how).handles
    harness.now_ms -= FOUR_DAYS_MS
    harness.broker.parts.future_pops.current.role_changed()
    return harness, handle


@pytest.mark.parametrize("order", [False, True])
def test_the_message_is_redelivered_after_its_invisible_time(tmp_path, order):
    harness, _handle = popped_in_the_future(tmp_path, order=order)

    assert bodies_after(harness, INVISIBLE_MS - 1, order=order) == []
    assert bodies_after(harness, 1, order=order) == [b"a"]


@pytest.mark.parametrize("order", [False, True])
def test_an_invisible_time_changed_after_the_clock_correction_applies(tmp_path, order):
    harness, handle = popped_in_the_future(tmp_path, order=order)
    harness.change(handle, 2 * INVISIBLE_MS)

    assert bodies_after(harness, 2 * INVISIBLE_MS - 1, order=order) == []
    assert bodies_after(harness, 1, order=order) == [b"a"]
