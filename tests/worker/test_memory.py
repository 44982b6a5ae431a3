"""Tests that a failed call frees its local variables without the garbage collector."""

import gc
import logging
import weakref
from contextlib import suppress
from contextvars import copy_context

import anyio
import pytest

from dledger_py.client import ClientError, connect, sync
from dledger_py.worker import Reject, Retry, Worker
from tests.polling import block_until


class Large:
    """Stands for a large local variable."""


def raise_chained(large):
    try:
        raise_error(large)
    except OSError as error:
        raise Retry("it failed") from error


def raise_error(large):
    raise OSError("it failed")


def raise_from_variable(large):
    error = OSError("it failed")
    raise error


def raise_group(large):
    errors = []
    try:
        raise_error(large)
    except OSError as error:
        errors.append(error)
    raise ExceptionGroup("it failed", errors)


def raise_reject(large):
    raise Reject("it failed")


def raise_grouped_reject(large):
    group = ExceptionGroup("it failed", [Reject()])
    raise group


FAILURES = {
    function.__name__: function
    for function in (
        *(raise_error, raise_chained, raise_from_variable),
        *(raise_group, raise_reject, raise_grouped_reject),
    )
}


@pytest.fixture
def alive():
    """Return a weak set, and keep the collector and pytest's log records out of the test."""
    logging.disable()
    gc.disable()
    yield weakref.WeakSet()
    gc.enable()
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("is_surrounded", [False, True])
def test_a_failed_call_is_freed_before_the_next_one(rocketmq_worker, alive, backend, is_surrounded):
    app, kept = Worker(), []
    names = [*FAILURES, "time limit", "last"]
    options = {"concurrency": 1, "attempts": 1}
    previous = {}

    def start(kind, name):
        if kind in previous and previous[kind][1]() is not None:
            kept.append((kind, previous[kind][0]))
        alive.add(large := Large())
        previous[kind] = (name, weakref.ref(large))
        FAILURES.get(name, id)(large)
        return large

    @app.handler("Orders", group="plain", **options)
    def plain(name: str):
        start("plain", name)

    @app.handler("Orders", group="batch", batch=1, **options)
    def batch(names: list[str]):
        start("batch", names[0])

    @app.handler("Orders", group="async", timeout_s=0.05, **options)
    async def limited(name: str):
        _large = start("async", name)
        if name == "time limit":
            await anyio.sleep_forever()

    def around():
        yield

    async def around_async():
        yield

    for generator in (around, around_async) if is_surrounded else ():
        app.around_calls(generator)
    app._create_context = copy_context  # Django does this.
    with rocketmq_worker(app, backend=backend) as worker:
        worker.client.send_batch("Orders", names)
        worker.wait_idle()
        assert [] == kept
        block_until(lambda: not alive)


@pytest.mark.parametrize("kind", ["consumer", "pop_consumer"])
def test_a_failed_block_of_a_consumer_is_freed(rocketmq, alive, kind):
    def fail():
        alive.add(large := Large())
        raise_from_variable(large)

    async def consume():
        async with (
            connect(rocketmq.address) as mq,
            getattr(mq, kind)("async", "Orders", from_="first") as messages,
        ):
            async with (await anext(messages)).ack_on_success():
                fail()
            assert not alive

    with sync.connect(rocketmq.address) as mq:
        mq.send("Orders", "a")
        with getattr(mq, kind)("plain", "Orders", from_="first") as messages:
            with next(iter(messages)).ack_on_success():
                fail()
            assert not alive
    anyio.run(consume)


FAILING_CALLS = {
    "missing topic": lambda mq: mq.queues("Missing"),
    "missing queue": lambda mq: mq.pull("Orders", 99, 0),
    "rejected request": lambda mq: mq.reset_offset("missing", "Orders", "first"),
    "refused send": lambda mq: mq.send("Orders", "a", priority=1),
}


def test_a_caller_that_catches_a_client_error_is_freed(rocketmq, alive):
    def catch(mq, call):
        alive.add(_large := Large())
        with suppress(ClientError):
            call(mq)
            pytest.fail("the call has succeeded")

    async def catch_async(mq, call):
        alive.add(_large := Large())
        with suppress(ClientError):
            await call(mq)

    async def call_async():
        async with connect(rocketmq.address) as mq:
            for name, call in FAILING_CALLS.items():
                await catch_async(mq, call)
                assert not alive, name

    rocketmq.create_topic("Orders")
    with sync.connect(rocketmq.address) as mq:
        for call in FAILING_CALLS.values():
            catch(mq, call)
            block_until(lambda: not alive)  # The loop's thread may still be finishing the call.
    anyio.run(call_async)
