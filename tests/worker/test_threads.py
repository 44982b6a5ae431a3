"""Tests the threads that run plain handlers."""

import sys
import threading
from contextvars import ContextVar

import anyio
import anyio.from_thread
import anyio.to_thread
import pytest

from dledger_py.worker import threads as threads_module
from dledger_py.worker.threads import open_threads

WAIT_S = 10

variable = ContextVar("variable", default="unset")


def with_threads(test):
    """Run an async test with a `Threads` object, on each event loop."""

    async def limited(monkeypatch):
        with anyio.fail_after(WAIT_S):
            async with open_threads() as threads:
                await test(threads, monkeypatch)

    @pytest.mark.parametrize("backend", ["asyncio", "trio"])
    def run(backend, monkeypatch):
        anyio.run(limited, monkeypatch, backend=backend)

    return run


@with_threads
async def test_calls_that_are_queued_together_do_not_wait_for_each_other(threads, monkeypatch):
    barrier = threading.Barrier(50, timeout=WAIT_S)
    for _ in range(2):  # The second round wakes idle threads.
        async with anyio.create_task_group() as tasks:
            for _ in range(barrier.parties):
                tasks.start_soon(threads.run, barrier.wait)


@with_threads
async def test_a_slow_call_does_not_delay_the_result_of_the_previous_one(threads, monkeypatch):
    release, both_queued = threading.Event(), threading.Event()
    async with anyio.create_task_group() as tasks:

        async def queue_slow_call():
            both_queued.set()
            assert await threads.run(release.wait, WAIT_S)

        tasks.start_soon(queue_slow_call)
        assert await threads.run(both_queued.wait, WAIT_S)
        release.set()


@with_threads
async def test_consecutive_calls_share_a_thread_but_not_a_context(threads, monkeypatch):
    def replace_variable():
        value = variable.get()
        variable.set("changed")
        return value, threading.get_ident()

    variable.set("from the task")
    results = {await threads.run(replace_variable) for _ in range(100)}
    assert ["from the task"] == [value for value, _thread in results]


@with_threads
async def test_a_call_may_use_the_event_loop_or_run_its_own(threads, monkeypatch):
    loop_thread = await threads.run(anyio.from_thread.run_sync, threading.get_ident)
    assert threading.get_ident() == loop_thread
    await threads.run(anyio.run, anyio.sleep, 0)


@with_threads
async def test_a_call_is_not_lost_when_an_idle_thread_leaves(threads, monkeypatch):
    monkeypatch.setattr(threads_module, "IDLE_S", 0)
    assert [*range(200)] == [await threads.run(abs, number) for number in range(200)]


@with_threads
async def test_a_cancelled_call_that_has_not_started_is_skipped(threads, monkeypatch):
    calls, may_start, run_sync = [], anyio.Event(), anyio.to_thread.run_sync

    async def start_later(*arguments, **keywords):
        await may_start.wait()
        await run_sync(*arguments, **keywords)

    monkeypatch.setattr(anyio.to_thread, "run_sync", start_later)
    with anyio.move_on_after(0):
        await threads.run(calls.append, "cancelled")
    may_start.set()
    await threads.run(calls.append, "next")
    assert ["next"] == calls


@with_threads
async def test_a_thread_that_cannot_start_fails_only_one_call(threads, monkeypatch):
    async def refuse(*_arguments, **_keywords):
        monkeypatch.undo()
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(anyio.to_thread, "run_sync", refuse)
    with pytest.raises(RuntimeError, match="new thread"):
        await threads.run(int)
    with pytest.raises(SystemExit):
        await threads.run(sys.exit)
