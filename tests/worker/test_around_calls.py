"""Tests the hooks that surround each call of a handler."""

import threading
from contextlib import contextmanager

import pytest

from dledger_py.client.sync import Message
from dledger_py.worker import Worker


def test_a_plain_generator_surrounds_plain_calls_in_their_thread(rocketmq, rocketmq_worker):
    app, events = Worker(), []

    def record(event):
        events.append((event, threading.get_ident()))

    @app.on_startup
    def start():
        record("start")

    @app.handler("Orders", group="billing", attempts=1)
    def bill(message: Message, *, order: str):
        record(order)
        raise KeyError(message.tag)

    @app.around_calls
    @app.around_calls
    def around():
        record("before")
        try:
            yield
        except KeyError as error:
            record(repr(error))
            raise

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1", tag="paid")
        letter = rocketmq.assert_dead_letter("billing")
        assert "KeyError: 'paid'" == letter.dead_letter_reason
        assert "test_around_calls.py" in letter.dead_letter_traceback

    names, threads = zip(*events, strict=True)
    assert ("before", "start", "before", "o-1", "KeyError('paid')") == names
    assert 1 == len(set(threads[2:]))


def test_async_generators_surround_async_calls_in_order(rocketmq, rocketmq_worker):
    app, events = Worker(), []

    @app.around_calls
    def plain():
        events.append("plain")
        yield

    for name in ("outer", "inner"):

        async def around(name=name):
            events.append(f"enter {name}")
            yield
            events.append(f"leave {name}")

        app.around_calls(around)

    @app.handler("Orders", group="billing")
    async def bill(order: str):
        events.append(order)

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1")
        worker.wait_idle()
    assert ["enter outer", "enter inner", "o-1", "leave inner", "leave outer"] == events


def needs_an_argument(client):
    yield


@pytest.mark.parametrize("function", [print, needs_an_argument, contextmanager(lambda: (yield))])
def test_an_unsuitable_function_is_refused(function):
    with pytest.raises(TypeError, match="must yield once and need no arguments"):
        Worker().around_calls(function)
