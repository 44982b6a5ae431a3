"""Tests when the thread of a `Background` takes a step."""

import math
import os
import time
from queue import SimpleQueue
from threading import Event, get_ident

import pytest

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


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("step_ends", [True, False])
def test_a_fork_waits_for_the_step_in_progress_but_not_forever(monkeypatch, step_ends):
    monkeypatch.setattr(background, "FORK_WAIT_S", PATIENCE_S if step_ends else 0.01)
    monkeypatch.setattr(background, "IDLE_S", 0)
    forking_thread, is_stepping, has_forked = get_ident(), Event(), Event()

    def step():
        is_stepping.set()
        block_until(
            lambda: (
                has_forked.is_set() or (step_ends and forking_thread in background._held_for_fork)
            )
        )
        is_stepping.clear()
        return math.inf

    thread = background.Background("test", step)
    thread.wake()
    assert is_stepping.wait(PATIENCE_S)
    if not (child := os.fork()):
        os._exit(is_stepping.is_set())
    has_forked.set()

    assert (not step_ends) == os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    thread.wake()
    block_until(lambda: not thread._is_running)
