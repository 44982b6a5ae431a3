"""Tests what a time limit and the end of the drain do to a running handler."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar

import anyio
import pytest

from dledger_py.client.sync import Message, connect
from dledger_py.worker import Worker, cancellation
from dledger_py.worker.abandoned import abandoned_threads, watch_executors
from tests.polling import PATIENCE_S, block_until
from tests.worker.programs import open_programs


@pytest.fixture(params=["time limit", "drain"])
def cancel(request, rocketmq, rocketmq_worker, monkeypatch):
    """Return a function that runs an async function in a handler until that has been cancelled."""
    monkeypatch.setattr(cancellation, "CLEAN_UP_S", PATIENCE_S)

    def run(function, backend="asyncio", reason="time limit"):
        app, started = Worker(drain_timeout_s=0.05), threading.Event()
        timeout_s = 0.05 if request.param == "time limit" else None

        @app.handler("Orders", group="billing", attempts=1, timeout_s=timeout_s)
        async def bill(body: bytes):
            started.set()
            await function()

        with rocketmq_worker(app, backend=backend) as worker:
            worker.client.send("Orders", "a")
            block_until(started.is_set)
            if timeout_s:
                assert reason in rocketmq.assert_dead_letter("billing").dead_letter_reason
                return
        successor, attempts = Worker(), []

        @successor.handler("Orders", group="billing")
        def record(message: Message):
            attempts.append(message.delivery_attempt)

        with rocketmq_worker(successor) as worker:
            rocketmq.clock.advance(seconds=2)
            worker.wait_idle()
        assert [1] == attempts

    return run


async def keep_busy():
    while True:
        await asyncio.to_thread(int)


async def outlast_in_a_shield():
    """Stay in a shield, as `anyio.to_thread.run_sync` does, until long after the cancellation."""
    with anyio.move_on_after(0.2, shield=True):
        await anyio.sleep_forever()
    await anyio.sleep_forever()


async def wait_for_anyio_tasks():
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(anyio.sleep_forever)


async def wait_beside_anyio_tasks():
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(anyio.sleep_forever)
        await anyio.sleep_forever()


@pytest.mark.parametrize(
    "work",
    [
        anyio.sleep_forever,
        keep_busy,
        outlast_in_a_shield,
        wait_for_anyio_tasks,
        wait_beside_anyio_tasks,
    ],
)
@pytest.mark.parametrize("start", [lambda call: call, asyncio.gather], ids=["inline", "in a task"])
def test_clean_up_code_can_await(cancel, work, start):
    events = []

    async def use_database():
        events.append("begin")
        try:
            await work()
            events.append("commit")
        finally:
            for _ in range(3):
                await asyncio.to_thread(int)
            events.append("roll back")

    cancel(lambda: start(use_database()))
    assert ["begin", "roll back"] == events


def test_a_handler_that_ignores_the_cancellation_is_cancelled_again(cancel, monkeypatch):
    monkeypatch.setattr(cancellation, "CLEAN_UP_S", 0.01)

    async def ignore():
        try:
            await anyio.sleep_forever()
        except asyncio.CancelledError:
            await anyio.sleep_forever()

    cancel(ignore)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_swallowed_cancellation_does_not_acknowledge_the_message(cancel, backend):
    async def swallow():
        with suppress(anyio.get_cancelled_exc_class()):
            await anyio.sleep_forever()

    cancel(swallow, backend)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_failed_clean_up_is_logged_and_costs_no_attempt_in_a_drain(cancel, backend, caplog):
    async def fail():
        try:
            await anyio.sleep_forever()
        finally:
            raise OSError("no rollback")

    cancel(fail, backend, reason="no rollback")
    assert "OSError: no rollback" in caplog.text


async def cancel_own_task():
    asyncio.current_task().cancel()
    await anyio.sleep_forever()


async def await_a_cancelled_task_after_a_failed_group():
    with suppress(ExceptionGroup):  # Before Python 3.13, this leaves `Task.cancelling` at 1.
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(asyncio.to_thread(int, "x"))
    await asyncio.create_task(cancel_own_task())


@pytest.mark.parametrize("work", [cancel_own_task, await_a_cancelled_task_after_a_failed_group])
@pytest.mark.parametrize("is_plain", [False, True])
def test_a_cancellation_by_the_application_fails_one_call(
    rocketmq, rocketmq_worker, work, is_plain
):
    app, done = Worker(), threading.Event()

    async def bill(order: str):
        if order == "a":
            await work()
        done.set()

    def decorated(order: str):
        return bill(order)

    app.handler("Orders", group="billing", attempts=1, concurrency=1)(
        decorated if is_plain else bill
    )
    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "a")
        assert "CancelledError" in rocketmq.assert_dead_letter("billing").dead_letter_reason
        worker.client.send("Orders", "b")
        block_until(done.is_set)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_each_call_has_its_own_context_variables(rocketmq_worker, backend):
    app, tenant, seen = Worker(), ContextVar("tenant"), []

    @app.on_startup
    async def start():
        tenant.set("default")

    @app.handler("Orders", group="billing", concurrency=1)
    async def bill(order: str):
        seen.append(tenant.get())
        tenant.set(order)

    with rocketmq_worker(app, backend=backend) as worker:
        worker.client.send_batch("Orders", ["a", "b"])
        worker.wait_idle()
    assert ["default", "default"] == seen


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_call_from_a_thread_has_the_context_of_that_thread(rocketmq_worker, backend):
    app, tenant, seen = Worker(), ContextVar("tenant", default=None), []

    async def record():
        seen.append(tenant.get())

    def work():
        tenant.set("a")
        anyio.from_thread.run(record)

    @app.handler("Orders", group="billing")
    async def bill(order: str):
        await anyio.to_thread.run_sync(work)

    with rocketmq_worker(app, backend=backend) as worker:
        worker.client.send("Orders", "a")
        worker.wait_idle()
    assert ["a"] == seen


def test_a_group_that_ends_without_a_stop_fails_the_worker(rocketmq):
    app = Worker()

    @app.handler("Orders", group="billing")
    async def bill(order: str):
        next(task for task in asyncio.all_tasks() if task.get_name() == "billing handler").cancel()

    async def run():
        async with asyncio.timeout(PATIENCE_S), app.running(rocketmq.address) as running:
            await running.client.send("Orders", "a")
            await running.wait()

    rocketmq.create_topic("Orders")
    with pytest.raises(RuntimeError, match="consumer group billing"):
        asyncio.run(run())


def test_a_shield_of_anyio_is_respected(cancel):
    shields = []

    async def commit():
        with anyio.move_on_after(0.2, shield=True) as shield:
            await anyio.sleep_forever()
        shields.append(shield)
        await anyio.sleep_forever()

    cancel(commit)
    assert shields


SHOP_WITH_THREADS = """
import asyncio, threading
from dledger_py.worker import Worker

app, may_write, never = Worker(), threading.Event(), threading.Event()

@app.handler("Orders", group="billing", ordered=True, attempts=1, timeout_s=2)
async def bill(order: str):
    if order == "old":
        asyncio.get_running_loop().run_in_executor(None, never.wait)
        try:
            async with asyncio.timeout({own_limit_s}):
                await asyncio.to_thread(lambda: may_write.wait() and print("wrote", order))
        finally:
            print("abandoned old")
    else:
        print("wrote", order)
        may_write.set()
"""


@pytest.mark.e2e
@pytest.mark.parametrize("own_limit_s", [None, 1])
def test_a_key_waits_only_for_the_thread_that_its_call_awaited(rocketmq, tmp_path, own_limit_s):
    with open_programs(rocketmq, tmp_path) as start, connect(rocketmq.address) as mq:
        (tmp_path / "shop.py").write_text(SHOP_WITH_THREADS.format(own_limit_s=own_limit_s))
        for order in ("old", "new"):
            mq.send("Orders", order, group="key")
        program = start()
        program.expect(r"abandoned (old)")
        mq.send("Orders", "other", group="other key")
        assert ["other", "old", "new"] == [program.expect(r"wrote (\w+)", n) for n in (1, 2, 3)]


@pytest.mark.parametrize("executor", ["default", "replaced", "explicit", "in a child task"])
def test_a_key_waits_for_a_thread_in_the_loop_of_an_application(rocketmq, executor):
    app, written, may_write = Worker(), [], threading.Event()
    pool = ThreadPoolExecutor()

    def write(order):
        if order == "old":
            may_write.wait(PATIENCE_S)
        written.append(order)

    @app.handler("Orders", group="billing", ordered=True, attempts=1, timeout_s=0.5)
    async def bill(order: str):
        if executor == "explicit":
            await asyncio.get_running_loop().run_in_executor(pool, write, order)
        elif executor == "in a child task":
            await asyncio.gather(asyncio.to_thread(write, order))
        else:
            await asyncio.to_thread(write, order)

    async def run():
        async with app.running(rocketmq.address) as running:
            if executor == "replaced":
                asyncio.get_running_loop().set_default_executor(pool)

            def is_overdue():
                return any(handler.overdue for handler in running.statistics().handlers.values())

            for order in ("old", "new"):
                await running.client.send("Orders", order, group="key")
            await asyncio.to_thread(block_until, lambda: written or is_overdue())
            may_write.set()
            await asyncio.to_thread(block_until, lambda: len(written) == 2)

    rocketmq.create_topic("Orders")
    with pool:
        asyncio.run(run())
    assert ["old", "new"] == written


def test_a_key_waits_for_a_thread_of_an_async_function_behind_a_plain_decorator(rocketmq_worker):
    app, written, started, may_write = Worker(), [], threading.Event(), threading.Event()

    def write_late():
        started.set()
        may_write.wait(PATIENCE_S)
        written.append("old")

    async def give_up():
        work = asyncio.get_running_loop().run_in_executor(None, write_late)
        await asyncio.to_thread(started.wait)
        await asyncio.wait_for(work, 0)

    @app.handler("Orders", group="billing", ordered=True, attempts=1)
    def bill(order: str):
        return give_up() if order == "old" else written.append(order)

    with rocketmq_worker(app, backend="asyncio") as worker:
        for order in ("old", "new"):
            worker.client.send("Orders", order, group="key")
        block_until(
            lambda: written or any(h.overdue for h in worker.statistics().handlers.values())
        )
        may_write.set()
        block_until(lambda: len(written) == 2)
    assert ["old", "new"] == written


def test_a_key_does_not_wait_for_work_that_was_cancelled_before_it_started():
    may_return, calls = threading.Event(), []

    async def run():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        watch_executors()
        other = loop.run_in_executor(executor=None, func=may_return.wait)
        abandoned_threads.set(threads := set())
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.to_thread(calls.append, "late")
        may_return.set()
        assert not threads
        assert await other

    asyncio.run(run())
    assert [] == calls
