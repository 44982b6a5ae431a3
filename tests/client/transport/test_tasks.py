"""Tests of errors and cancellation in the client's background tasks."""

import asyncio
import sys
from types import ModuleType

import anyio
import pytest

from dledger_py.client import open_tasks
from dledger_py.client.transport.pending_call import running_backend
from tests.client.fake_servers import on_both_loops


async def fail():
    raise LookupError("in the background")


async def run_until_cancelled(events):
    events.append("started")
    try:
        await anyio.sleep_forever()
    finally:
        with anyio.CancelScope(shield=True):
            await anyio.lowlevel.checkpoint()
        events.append("task ended")


@on_both_loops
async def test_an_error_in_a_task_cancels_the_block_and_is_raised():
    with pytest.RaisesGroup(LookupError, LookupError):
        async with open_tasks() as tasks:
            tasks.start_soon(fail)
            tasks.start_soon(fail)
            await anyio.sleep_forever()
    await anyio.lowlevel.checkpoint()  # No cancellation is left over.


@on_both_loops
async def test_an_error_in_the_block_is_not_wrapped():
    events = []

    async def block():
        async with open_tasks() as tasks:
            tasks.start_soon(run_until_cancelled, events)
            await anyio.wait_all_tasks_blocked()
            raise KeyError

    with pytest.raises(KeyError):
        await block()
    assert ["started", "task ended"] == events


@on_both_loops
async def test_an_outer_cancellation_reaches_the_tasks_after_the_block():
    events = []
    with anyio.CancelScope() as outer:
        async with open_tasks() as tasks:
            tasks.start_soon(run_until_cancelled, events)
            await anyio.wait_all_tasks_blocked()
            outer.cancel()
            try:
                await anyio.sleep_forever()
            finally:
                with anyio.CancelScope(shield=True):
                    await anyio.wait_all_tasks_blocked()
                events.append("block ended")
    assert outer.cancelled_caught
    assert ["started", "block ended", "task ended"] == events


def test_an_error_in_a_task_does_not_count_as_a_cancellation_under_asyncio():
    async def main():
        with pytest.RaisesGroup(LookupError):
            async with open_tasks() as tasks:
                tasks.start_soon(fail)
                await anyio.sleep_forever()
        assert 0 == asyncio.current_task().cancelling()

    asyncio.run(main())


def test_a_cancelled_exit_waits_for_the_tasks_and_stays_cancelled_under_asyncio():
    events = []

    async def cancel_during_exit(owner):
        try:
            await anyio.sleep_forever()
        finally:
            owner.cancel()
            with anyio.CancelScope(shield=True):
                await anyio.wait_all_tasks_blocked()
            events.append("task ended")

    async def main():
        try:
            async with open_tasks() as tasks:
                tasks.start_soon(cancel_during_exit, asyncio.current_task())
                await anyio.wait_all_tasks_blocked()
        finally:
            events.append("exited")

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    assert ["task ended", "exited"] == events


def test_another_asyncio_task_can_exit_the_block_and_receives_the_errors(caplog):
    events = []

    async def use(tasks):
        tasks.start_soon(run_until_cancelled, events)
        tasks.start_soon(fail, name="heartbeats")
        await anyio.wait_all_tasks_blocked()

    with asyncio.Runner() as runner:  # Each call of `run` creates a task, as in pytest-asyncio.
        manager = open_tasks()
        runner.run(use(runner.run(manager.__aenter__())))
        assert "background task 'heartbeats' failed" in caplog.text
        assert ["started"] == events
        with pytest.RaisesGroup(LookupError):
            runner.run(manager.__aexit__(None, None, None))
        assert ["started", "task ended"] == events


def test_asyncio_is_recognised_while_another_thread_imports_trio(monkeypatch):
    async def start():
        async with open_tasks():
            return running_backend().__name__

    monkeypatch.setitem(sys.modules, "trio", ModuleType("trio"))
    assert asyncio.run(start()).endswith("asyncio")
