"""Tests the hooks that surround each call of a handler."""

import threading
from contextlib import contextmanager

import pytest

from dledger_py.client import Message as AsyncMessage
from dledger_py.client.sync import Client, Message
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


def needs_the_body(order: str):
    yield


def needs_an_async_message(message: AsyncMessage):
    yield


@pytest.mark.parametrize(
    ("function", "error"),
    [
        (print, "must yield once"),
        (contextmanager(lambda: (yield)), "must yield once"),
        (needs_an_argument, "must be annotated as Message"),
        (needs_the_body, "must be annotated as Message"),
        (needs_an_async_message, "wrong Message class"),
    ],
)
def test_an_unsuitable_function_is_refused(function, error):
    with pytest.raises(TypeError, match=error):
        Worker().around_calls(function)


def test_a_generator_receives_the_message_and_skips_hooks_and_timers(rocketmq, rocketmq_worker):
    app, seen = Worker(), []
    app.on_startup(lambda: None)

    @app.around_calls
    def plain(label: str = "plain", *, message: Message, mq: Client):
        seen.append((label, type(message), type(mq), message.tag))
        yield

    @app.around_calls
    async def in_loop(messages: list[AsyncMessage]):
        seen.append([message.tag for message in messages])
        yield

    @app.handler("Orders", group="billing")
    def bill(order: str): ...

    @app.handler("Orders", group="archive", batch=2, batch_wait_s=0.001, tags="old")
    async def archive(orders: list[str]): ...

    @app.periodic("report", every="1h")
    async def report(): ...

    with rocketmq_worker(app) as worker:
        worker.client.send("Orders", "o-1", tag="old")
        rocketmq.clock.advance(hours=1)

    assert [("plain", Message, Client, "old"), ["old"], ["tick"]] == sorted(seen, key=repr)


def test_a_generator_for_one_message_cannot_surround_a_batch():
    app = Worker()

    @app.around_calls
    def set_tenant(message: Message):
        yield

    @app.handler("Orders", group="archive", batch=2)
    def archive(orders: list[str]): ...

    with pytest.raises(TypeError, match=r"set_tenant.* cannot surround handler archive.*list\["):
        app.running()
