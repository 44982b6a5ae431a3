"""Tests when the thread of a `Background` takes a step."""

import math
import time
from queue import SimpleQueue

from dledger_py.tasks.table import background
from tests.polling import PATIENCE_S, block_until


def test_a_sleeping_thread_is_woken_only_for_work_that_is_due_earlier(monkeypatch):
    monkeypatch.setattr(background, "IDLE_S", 3600)
    steps, waits_s = SimpleQueue(), iter([3600, math.inf])
    thread = background.Background("test", lambda: steps.put(None) or next(waits_s))
    thread.wake()
    steps.get(timeout=PATIENCE_S)
    block_until(lambda: thread._next_step_s < math.inf)
    thread.wake(time.monotonic() + 7200)
    assert (False, True) == (thread._woken.is_set(), steps.empty())
    monkeypatch.setattr(background, "IDLE_S", 0)
    thread.wake(time.monotonic() + 60)
    steps.get(timeout=PATIENCE_S)
